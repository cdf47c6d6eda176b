"""Carrying out the core's commits of the metadata, in the commit thread."""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

from nbdserver.disk.queue import DiskQueue
from nbdserver.disk.threads import PolledThread
from repl.core.model.outbox import Commit
from repl.core.model.pins import PinTable
from repl.core.volume import Volume
from repl.disk.replica.open import ReplicaFiles
from repl.link.connection import PeerConnection
from repl.node.worker.datapath.turns import Turns


class Committer:
    """An executor of `Outbox.commit`. `on_fatal` gets the reason if a commit fails."""

    def __init__(
        self,
        volume: Volume,
        turns: Turns,
        files: ReplicaFiles,
        commit_thread: PolledThread,
        disk: DiskQueue,
        peers: dict[str, PeerConnection],
        on_fatal: Callable[[str], None],
    ) -> None:
        self._volume = volume
        self._turns = turns
        self._files = files
        self._commit_thread = commit_thread
        self._disk = disk
        self._peers = peers
        self._on_fatal = on_fatal
        #: The number of the commit that the thread is carrying out, or 0.
        self._running = 0

    def start(self, commit: Commit) -> None:
        """Begin a commit. The core hears of its end in a later turn."""
        is_closing = commit.record is not None and commit.record.clean
        is_idle = is_closing and self._is_idle()
        self._running = commit.number
        self._commit_thread.run(self._files.commit, commit, is_idle, done=self._on_committed)

    def serve_lane(self, spans: list[tuple[int, int]]) -> bool:
        """End a commit that is done, and store the intents for these ranges, without a turn.

        The lane calls it in its run. False means that this has nothing to do, or that it takes a
        turn.
        """
        if not (spans or self._running):
            return False
        access = self._volume.lane
        has_ended = self._end_between_turns()
        if spans and not access.mark_between_turns(spans):
            return False
        if (commit := access.commit_between_turns()) is not None:
            self.start(commit)
        return has_ended or bool(spans)

    def _end_between_turns(self) -> bool:
        thread = self._commit_thread
        if not self._running or thread.pending != 1:
            return False  # the thread has other calls too
        pins = cast("PinTable | None", thread.next_result())
        if pins is None or not self._volume.lane.end_between_turns(self._running, pins):
            return False
        self._running = 0
        thread.drop_result()
        return True

    def _is_idle(self) -> bool:
        """Return whether no write is in flight, and no peer can send one."""
        return self._volume.is_drained and not self._peers and not self._disk.pending

    def _on_committed(self, pins: PinTable | None, error: Exception | None) -> None:
        number = self._running
        self._running = 0
        if self._turns.is_closed:
            return  # called from `DataPath.close`; the core takes no more input
        if error is not None:
            # After a failed commit the metadata on disk is unknown, so the volume must stop.
            self._on_fatal(f"the metadata cannot be written: {error}")
            return
        self._turns.begin()
        self._volume.metadata_done(number, pins)
        self._turns.run()
