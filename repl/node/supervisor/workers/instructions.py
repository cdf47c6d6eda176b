"""What a volume's worker is told, and each later one again: its settings and the ailments."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from repl.api.schema import ThrottleStatus
from repl.core.model.fitness import Ailment
from repl.node.clock import volume_now_s
from repl.node.supervisor.workers.run import Run
from repl.node.worker_settings import WorkerSettings, WorkerVolume

#: How often the worker is sent the ailments. That is how it knows that the supervisor runs.
AILMENTS_INTERVAL_S: Final = 0.9


class Instructions:
    """Keeps them across restarts of the worker, and sends a running one each change.

    quiet_s: returns how seldom an idle worker may send its status.
    """

    def __init__(self, settings: WorkerSettings, quiet_s: Callable[[], float]) -> None:
        self._settings = settings
        self._quiet_s = quiet_s
        self._ailments: list[Ailment] = []
        self._notice = ""
        #: The operations for which the volume's I/O limits are suspended.
        self._limit_suspensions: set[Hashable] = set()
        self._run: Run | None = None
        #: The settings have changed, and the running worker has not been sent them.
        self._are_settings_due = False
        #: When it was last sent the message `ailments`; None unless it takes that message.
        self._ailments_sent_s: float | None = None

    @property
    def settings(self) -> WorkerSettings:
        return self._settings

    # The worker's process.

    def on_start(self, run: Run, *fds: int) -> None:
        """Send a new worker its first message, with these descriptors."""
        self._run = run
        run.channel.send(self._settings.to_message() | {"notice": self._notice}, *fds)

    def on_status(self, run: Run) -> None:
        """Send what is due, now that the worker has said which messages it takes."""
        self._send_settings(run)
        sent_s = self._ailments_sent_s
        is_due = sent_s is None or volume_now_s() - sent_s >= AILMENTS_INTERVAL_S
        if is_due and run.takes_ailments:
            self._send_ailments(run)

    def on_end(self) -> None:
        self._run = None
        self._are_settings_due = False
        self._ailments_sent_s = None

    # State that a restarted worker inherits.

    def remember_throttle(self, throttle: ThrottleStatus) -> None:
        """Keep the resync pause and rate limit that an operator has set."""
        self._inherit(replace(self._settings.volume, resync_order=throttle))

    def remember_disconnect(self, cut_by: str) -> None:
        """Keep who disconnected the volume from its peer; "" if it may connect again."""
        if cut_by != self._settings.volume.cut_by:
            self._inherit(replace(self._settings.volume, cut_by=cut_by))

    def remember_lost_writes(self, lost_writes: bool) -> None:
        """Keep whether the kernel failed to write data of the last worker."""
        self._inherit(replace(self._settings.volume, lost_writes=lost_writes))

    def _inherit(self, volume: WorkerVolume) -> None:
        self._settings = replace(self._settings, volume=volume)

    @property
    def cut_by(self) -> str:
        """The operator who disconnected the volume from its peer, or "" if it may connect."""
        return self._settings.volume.cut_by or ""

    # New settings.

    def reconfigure(self, settings: WorkerSettings) -> None:
        """Use these settings from now on. While a worker runs, only live keys may differ.

        The worker is sent equal settings too, because the files that they name may be new.
        """
        before = self._settings
        volume = settings.volume.succeeding(before.volume)
        self._settings = replace(
            settings,
            volume=volume,
            is_switching=before.is_switching,
            path_ranking=before.path_ranking,
            are_limits_suspended=bool(self._limit_suspensions),
        )
        if (run := self._run) is not None:
            self._are_settings_due |= (
                self._settings != before or run.takes_settings or not run.is_up
            )
            self._send_settings(run)

    def rank_paths(self, ranking: dict[str, list[str]]) -> None:
        """Tell this worker and later ones in which order to dial each peer's addresses."""
        if ranking != self._settings.path_ranking:
            self._settings = replace(self._settings, path_ranking=ranking)
            self.reconfigure(self._settings)

    def set_switching(self, is_switching: bool) -> None:
        """Keep a move from retiring the peer while this node takes the volume from that peer."""
        self._settings = replace(self._settings, is_switching=is_switching)
        if self._settings.newcomer is not None:
            self.reconfigure(self._settings)

    def suspend_limits(self, operation: Hashable, is_running: bool) -> None:
        """Let clients' requests pass the volume's I/O limits for as long as any operation runs.

        Freezing, syncing or unmounting a filesystem writes its page cache out as a client. At the
        limit, that could outlast the operation's timeout.
        """
        if is_running:
            self._limit_suspensions.add(operation)
        else:
            self._limit_suspensions.discard(operation)
        is_suspended = bool(self._limit_suspensions)
        if is_suspended == self._settings.are_limits_suspended:
            return
        before = self._settings
        self._settings = replace(before, are_limits_suspended=is_suspended)
        if self._settings.io_limits != before.io_limits:
            self.reconfigure(self._settings)

    @contextlib.contextmanager
    def limits_suspended(self) -> Iterator[None]:
        """Apply `suspend_limits` to a block."""
        operation = object()
        self.suspend_limits(operation, is_running=True)
        try:
            yield
        finally:
            self.suspend_limits(operation, is_running=False)

    @property
    def has_old_settings(self) -> bool:
        """Whether the running worker is of a release that cannot take the new settings."""
        run = self._run
        return run is not None and run.is_up and self._are_settings_due and not run.takes_settings

    def _send_settings(self, run: Run) -> None:
        if self._are_settings_due and run.takes_settings and not run.is_stopping:
            message = self._settings.to_message() | {"kind": "reconfigure"}
            self._are_settings_due = not run.channel.send(message)

    # Fitness.

    def set_ailments(self, ailments: Sequence[Ailment]) -> None:
        """Tell this worker and later ones why the node could not run the volume's services."""
        if list(ailments) != self._ailments:
            self._ailments = list(ailments)
            self._resend_ailments()

    def set_standing_notice(self, text: str) -> None:
        """Have this worker and later ones send a text to each node ahead of the volume's data."""
        if text != self._notice:
            self._notice = text
            self._resend_ailments()

    def _resend_ailments(self) -> None:
        if self._run is not None and self._ailments_sent_s is not None:
            self._send_ailments(self._run)

    def _send_ailments(self, run: Run) -> None:
        self._ailments_sent_s = volume_now_s()
        frames = [ailment.to_frame() for ailment in self._ailments]
        # A worker of an earlier release takes exactly these three texts.
        listed = [[each["code"], each["why"], each["next"]] for each in frames]
        message = {"kind": "ailments", "ailments": listed, "quiet_s": self._quiet_s()}
        steps = [each.get("next_steps") for each in frames]
        run.channel.send(message | {"next_steps": steps, "notice": self._notice})
