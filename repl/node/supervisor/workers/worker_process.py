"""The supervisor's handle on one volume's worker process: starts, watches and restarts it.

`WorkerProcess` owns the process, its channel, the requests in flight and the last status that the
worker pushed. A worker that exits is restarted with exponential backoff. One that sends nothing for
`silent_s` is killed and then restarted. Decisions about the volume are left to the worker.

The supervisor's thread must never block on a worker. Requests have deadlines, messages are queued
without blocking, and the `Launcher` reports the process's exit. SIGKILL also ends a stopped one.

Status, results and errors may quote a peer or a client, so their text is escaped here. The messages
are listed in `docs/internals/supervisor.md`.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import json
import os
import socket
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Any, Final, cast

from repl.api.commands import MetadataDump, Promote, Status
from repl.api.declaration import Command
from repl.api.placeholders import (
    error_status,
    stopped_volume,
    stuck_volume,
    unanswered_volume,
    unknown_volume,
)
from repl.api.problems import problem_status
from repl.api.schema import ProblemStatus, ThrottleStatus, VolumeStatus
from repl.core.model.failover import (
    PacemakerRequest,
    PacemakerView,
    RegisterRequest,
    RegisterResult,
)
from repl.core.model.fitness import DISK_STUCK, Ailment
from repl.core.rest import REST_TICK_S
from repl.messages import errors
from repl.messages.errors import Refused, ReplError, TimedOut
from repl.messages.events import event
from repl.messages.sanitize import escaped_strings
from repl.messages.steps import Advice, Step
from repl.node import arming_memory
from repl.node.clock import volume_now_s
from repl.node.ipc import Channel, Message, channel_pair
from repl.node.logs import logger
from repl.node.supervisor.workers.launcher import Child, Launcher
from repl.node.tasks import Tasks, set_within
from repl.node.worker_settings import WorkerSettings, WorkerVolume
from repl.node.writeback_watch import WritebackWatch

#: The number of liveness checks per `silent_s`. Silence is measured in checks rather than elapsed
#: time, so that a supervisor that was itself paused for an hour does not kill healthy workers.
WATCH_STEPS: Final = 5
#: After this many checks without a message, status shows the worker as silent. After `WATCH_STEPS`
#: it is killed.
SHOWN_SILENT_STEPS: Final = 1
STATUS_TIMEOUT_S: Final = 1.0
#: How long a command waits for a worker that is slow or is being started.
READY_WAIT_S: Final = 10.0
#: How long a worker that closed its channel gets to print the reason and exit.
CHANNEL_GRACE_S: Final = 2.0
#: How often the worker is sent the ailments. That is how it knows that the supervisor runs.
AILMENTS_INTERVAL_S: Final = 0.9
#: How seldom an idle, healthy worker may send its status. It sends a change at once.
QUIET_S: Final = 1.5
#: A resting worker asks the arbiter at each tick. One that has sent nothing for longer may hang.
RESTING_SILENT_S: Final = REST_TICK_S + 0.5
START_S_MAX: Final = 600.0
_NOT_REPORTED: Final = "the worker has not reported yet"
_NO_RESPONSE: Final = "the volume's worker process does not respond; it is restarted automatically"

#: The peer and the filesystem of a backing. Volumes that share both need only one sentinel.
Group = tuple[str, int]
#: Starts a request to the arbiter, and calls back with its result. The flag says that it may wait.
ServeRegister = Callable[[RegisterRequest, Callable[[RegisterResult], object], bool], None]
ServePacemaker = Callable[[PacemakerRequest, Callable[[PacemakerView], object]], None]


@dataclass(frozen=True, slots=True)
class WorkerTimes:
    """The timeouts and restart delays for a worker, in seconds."""

    silent_s: float = 10.0
    #: The time until the first message. Starting Python and reading large bitmaps is slow on a busy
    #: machine. Each start that exceeds it doubles it, or an overloaded node would never come up.
    start_s: float = 30.0
    stop_s: float = 15.0
    #: The time for a process to end after SIGKILL. If it takes longer, it is stuck in I/O.
    kill_s: float = 5.0
    backoff_first_s: float = 0.1
    backoff_max_s: float = 5.0
    #: If a worker ran this long, the restart delay is reset to `backoff_first_s`.
    backoff_reset_s: float = 10.0


class WorkerState(enum.Enum):
    """The lifecycle state of a worker. Status shows the value."""

    STOPPED = "stopped"
    STARTING = "starting"
    RUNNING = "running"
    SILENT = "silent"
    RESTARTING = "restarting"
    STOPPING = "stopping"


TRANSITIONS: Final[Mapping[WorkerState, frozenset[WorkerState]]] = {
    WorkerState.STOPPED: frozenset({WorkerState.STARTING}),
    WorkerState.STARTING: frozenset(
        {WorkerState.RUNNING, WorkerState.RESTARTING, WorkerState.STOPPING}
    ),
    WorkerState.RUNNING: frozenset(
        {WorkerState.SILENT, WorkerState.RESTARTING, WorkerState.STOPPING}
    ),
    WorkerState.SILENT: frozenset(
        {WorkerState.RUNNING, WorkerState.RESTARTING, WorkerState.STOPPING}
    ),
    WorkerState.RESTARTING: frozenset({WorkerState.STARTING, WorkerState.STOPPING}),
    WorkerState.STOPPING: frozenset({WorkerState.STOPPED}),
}


@dataclass(slots=True)
class _Run:
    """One process, from its start to its end."""

    process: Child
    channel: Channel
    exited: asyncio.Event = field(default_factory=asyncio.Event)
    #: Wakes `_watch` when the process has exited, its channel has broken, or a stop is requested.
    attention: asyncio.Event = field(default_factory=asyncio.Event)
    heard: bool = False
    #: True once the worker has pushed a status. Only then is it sent requests.
    up: bool = False
    heard_since_check: bool = False
    #: Whether the worker takes the message `reconfigure`. One of an older release would exit.
    takes_settings: bool = False
    #: The same for the message `holder`.
    takes_holder_tls: bool = False
    #: A reload has changed the settings, and the worker has not been sent them.
    has_old_settings: bool = False
    #: When it was last sent the message `ailments`; None unless it takes that message.
    told_s: float | None = None


class WorkerProcess:
    """The supervision of one volume's worker. Use it only on the event loop's thread."""

    def __init__(
        self,
        settings: WorkerSettings,
        launcher: Launcher,
        times: WorkerTimes,
        on_event: Callable[[Message], None],
    ) -> None:
        self.name = settings.volume.name
        self.state = WorkerState.STOPPED
        self.starts = 0
        #: The volume is being deleted. Only a local device is admitted.
        self.is_closing = False
        #: Release 0.3 has let a device in before the creation ended. That device may reconnect.
        self.has_earlier_device = False
        self._settings = settings
        self._launcher = launcher
        self._end_turn: Callable[[], None] = lambda: None
        self._times = times
        self._start_limit_s = self._times.start_s
        self._on_event = on_event
        self._last_volume = unknown_volume(
            self.name, settings.volume.size_bytes, settings.peer_names
        )
        self._problem: ReplError | None = self._silent_error(
            "its worker process has not started yet"
        )
        self._run: _Run | None = None
        self._supervision = Tasks()
        self._stop_asked = asyncio.Event()
        self._numbers = count(1)
        self._pending: dict[int, asyncio.Future[Message]] = {}
        #: The pending requests whose result is the volume's status.
        self._status_requests: set[int] = set()
        #: Set for an instant at each change. It wakes its waiters in order, so commands reach the
        #: worker as they arrived. A promotion must not run after the demotion meant to undo it.
        self._change = asyncio.Event()
        self._writeback_watch = WritebackWatch()
        self._arming_fds: tuple[int, ...] = ()
        self._ailments: list[Ailment] = []
        #: The operations for which the volume's I/O limits are suspended.
        self._limit_suspensions: set[Hashable] = set()
        #: While the volume is stopped and the daemon is not: the error for its commands.
        self.why_stopped: ReplError | None = None
        #: The supervisor sets one of these if the node has an arbiter.
        self.serve_register: ServeRegister | None = None
        self.serve_pacemaker: ServePacemaker | None = None
        #: Called with the text of each notice from the peer's supervisor.
        self.on_notice: Callable[[str], None] = lambda _text: None
        #: Called whenever `last_volume` may have changed.
        self.on_status: Callable[[], None] = lambda: None
        #: Returns whether something needs a status every 0.5 s, even from an idle worker.
        self.is_followed: Callable[[], bool] = lambda: False
        #: Who gave the last `Promote` that was granted during a hold. Its reader clears it.
        self.promoted_by = ""
        #: Further functions that are called like `on_status`.
        self.watchers: list[Callable[[], None]] = []
        #: Whether a primary asks for its role again after a clean stop, even without clients.
        self.resumes_after_stop = False
        #: As the worker last reported: its group, if its peer and its disks are sound.
        self.group: Group | None = None
        self.peer_silent_s = 0.0
        #: When it last sent a message, and when it joined that group.
        self.heard_s = self.grouped_s = 0.0
        self.is_resting = self.may_rest = False
        self._log = logger("worker").bind(volume=self.name)

    # State that a restarted worker inherits.

    def remember_throttle(self, throttle: ThrottleStatus) -> None:
        """Keep the resync pause and rate limit that an operator has set."""
        self._inherit(replace(self._settings.volume, resync_order=throttle))

    def remember_disconnect(self, cut_by: str) -> None:
        """Keep who disconnected the volume from its peer; "" if it may connect again."""
        if cut_by != self._settings.volume.cut_by:
            self._inherit(replace(self._settings.volume, cut_by=cut_by))

    def _inherit(self, volume: WorkerVolume) -> None:
        self._settings = replace(self._settings, volume=volume)

    @property
    def cut_by(self) -> str:
        """The operator who disconnected the volume from its peer, or "" if it may connect."""
        return self._settings.volume.cut_by or ""

    # New settings.

    def reconfigure(self, settings: WorkerSettings, times: WorkerTimes) -> None:
        """Use these settings from now on. While a worker runs, only live keys may differ.

        The worker is sent equal settings too, because the files that they name may be new.
        """
        before, self._times = self._settings, times
        volume = settings.volume.succeeding(before.volume)
        self._settings = replace(
            settings,
            volume=volume,
            is_switching=before.is_switching,
            path_ranking=before.path_ranking,
            are_limits_suspended=bool(self._limit_suspensions),
        )
        if (run := self._run) is not None:
            run.has_old_settings |= self._settings != before or run.takes_settings or not run.up
            self._send_settings(run)

    def rank_paths(self, ranking: dict[str, list[str]]) -> None:
        """Tell this worker and later ones in which order to dial each peer's addresses."""
        if ranking != self._settings.path_ranking:
            self._settings = replace(self._settings, path_ranking=ranking)
            self.reconfigure(self._settings, self._times)

    def leave_path(self, peer: str, remote: str) -> None:
        """Have the worker replace those of its `connections` that match."""
        if self._run is not None:
            self._run.channel.send({"kind": "leave-path", "peer": peer, "remote": remote})

    def set_switching(self, is_switching: bool) -> None:
        """Keep a move from retiring the peer while this node takes the volume from that peer."""
        self._settings = replace(self._settings, is_switching=is_switching)
        if self._settings.newcomer is not None:
            self.reconfigure(self._settings, self._times)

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
            self.reconfigure(self._settings, self._times)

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
        return run is not None and run.up and run.has_old_settings and not run.takes_settings

    @property
    def takes_holder_tls(self) -> bool:
        """Whether the running worker is of a release that can encrypt for a holder."""
        return self._run is not None and self._run.takes_holder_tls

    def _send_settings(self, run: _Run) -> None:
        if run.has_old_settings and run.takes_settings and self.state is not WorkerState.STOPPING:
            message = self._settings.to_message() | {"kind": "reconfigure"}
            run.has_old_settings = not run.channel.send(message)

    # Fitness.

    def set_ailments(self, ailments: Sequence[Ailment]) -> None:
        """Tell this worker and later ones why the node could not run the volume's services."""
        if list(ailments) != self._ailments:
            self._ailments = list(ailments)
            if self._run is not None and self._run.told_s is not None:
                self._send_ailments(self._run)

    def _send_ailments(self, run: _Run) -> None:
        run.told_s = volume_now_s()
        frames = [ailment.to_frame() for ailment in self._ailments]
        # A worker of an earlier release takes exactly these three texts.
        listed = [[each["code"], each["why"], each["next"]] for each in frames]
        # Each check for silence must find a message.
        quiet_s = min(QUIET_S, 0.75 * self._times.silent_s / WATCH_STEPS)
        is_followed = self.serve_pacemaker is not None or self.is_followed()
        message = {"kind": "ailments", "ailments": listed, "quiet_s": 0 if is_followed else quiet_s}
        run.channel.send(message | {"next_steps": [each.get("next_steps") for each in frames]})

    # Rest. Only a worker that has named its group takes these messages.

    def allow_rest(self, is_allowed: bool) -> None:
        """Tell the worker whether it may rest. One whose status is followed never may."""
        is_allowed = is_allowed and not self.is_followed()
        run, message = self._run, {"kind": "rest", "is_allowed": is_allowed}
        if is_allowed != self.may_rest and run is not None and run.channel.send(message):
            self.may_rest = is_allowed

    def _take_rest_report(self, status: Message) -> None:
        group = (named[0], named[1]) if (named := status.get("group")) else None
        if group != self.group:
            self.group, self.grouped_s = group, self.heard_s
        self.peer_silent_s = status.get("peer_silent_s", 0.0)
        self.is_resting = status.get("is_resting", False)

    def wake(self, silent_s: float) -> None:
        """End the worker's rest, because its peer may have been dead for this long."""
        if self.may_rest and self._run is not None:
            self._run.channel.send({"kind": "rest", "silent_s": silent_s})

    # Starting and stopping.

    def start(self) -> None:
        """Start the worker and keep one running until `stop`. It inherits no arming.

        Raises OSError, with nothing changed.
        """
        assert not self._supervision, "the last stop has ended"
        if self._settings.failover.arbiter_id:
            self._arming_fds = (arming_memory.create(),)
        self._stop_asked.clear()
        self.why_stopped = None
        volume = self._settings.volume
        self._last_volume = unknown_volume(self.name, volume.size_bytes, self._settings.peer_names)
        self._enter_starting()
        name = f"supervise the worker of {self.name}"
        self._supervision.start(self._keep_running(), name, essential=True)

    async def stop(self) -> None:
        """Ask the worker to stop cleanly; kill it when that takes longer than `stop_s`."""
        self._stop_asked.set()
        if self._run is not None:
            self._run.attention.set()
        # If the task has failed, that was reported; the other workers must still be stopped.
        await self._supervision.wait()

    def mark_stopped(self, why: ReplError) -> None:
        """Show the volume as stopped until the next `start`. Its commands then raise `why`."""
        assert self.state is WorkerState.STOPPED and not self._arming_fds
        self.why_stopped, self._problem = why, None
        size_bytes = self._settings.volume.size_bytes
        self._last_volume = stopped_volume(self.name, size_bytes, self._settings.peer_names, why)
        self._wake_waiters()

    @property
    def pid(self) -> int | None:
        return self._run.process.pid if self._run is not None else None

    @property
    def is_responsive(self) -> bool:
        """Whether the worker is running and has sent a message recently."""
        return self.state is WorkerState.RUNNING

    # Status.

    def last_volume(self) -> VolumeStatus:
        """Return the last status that the worker pushed, with a `problem` while it is silent."""
        volume = self._last_volume
        if self._problem is not None:
            volume = unanswered_volume(volume, self._problem)
        return volume | {
            "worker_pid": self.pid,
            "worker_state": self.state.value,
            "worker_starts_total": self.starts,
        }

    @property
    def reported_clients(self) -> list[str]:
        """The first clients in the worker's last report. `last_volume` hides a silent worker's."""
        return self._last_volume["client_names"]

    async def ask_volume(self) -> VolumeStatus:
        """Query the worker's current status. Fall back to `last_volume` if it does not respond.

        Only the first query to a hung worker waits for `STATUS_TIMEOUT_S`. The worker is then
        marked as silent, and is not queried again until it sends a message.
        """
        return await self._query(STATUS_TIMEOUT_S) if self.is_responsive else self.last_volume()

    async def await_volume(self) -> VolumeStatus:
        """Query the status for a decision. Wait up to `READY_WAIT_S` for a slow or silent worker.

        The fallback shows no clients and nothing as served, which is untrue of a slow worker.
        """
        is_alive = self.state in (WorkerState.RUNNING, WorkerState.SILENT)
        return await self._query(READY_WAIT_S) if is_alive else self.last_volume()

    async def _query(self, timeout_s: float) -> VolumeStatus:
        try:
            await self.request(Status.verb, {}, timeout_s)
        except TimedOut as error:
            if self._run is not None and self._run.channel.closed:  # it is ending, not hung
                return unanswered_volume(self.last_volume(), error)
            if self.state is WorkerState.RUNNING:
                self._mark_silent()
        except ReplError as error:
            return self.last_volume() | {"problem": error_status(error)}
        return self.last_volume()

    async def changed(self, timeout_s: float) -> float:
        """Wait until the worker pushes a status or changes state, for at most `timeout_s`.

        Returns the time waited, in seconds.
        """
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        await set_within(self._change, timeout_s)
        return loop.time() - begun_s

    # Messages.

    async def run(self, command: Command, caller_fd: int | None = None) -> Message:
        """Have the worker run a command within its declared time; see `request`."""
        result = await self.request(command.verb, vars(command), command.timeout_s, caller_fd)
        if isinstance(command, Promote):
            is_held = bool(result.get("volume", {}).get("holder"))
            self.promoted_by = command.operator if is_held else ""
        return result

    async def request(
        self, verb: str, args: Message, timeout_s: float, caller_fd: int | None = None
    ) -> Message:
        """Send a request to the worker and return its result.

        Raises the worker's error, WORKER_SILENT, TIMED_OUT or SHUTTING_DOWN. For `caller_fd`, see
        `repl.node.http.server.Backend.run`.
        """
        until_s = volume_now_s() + timeout_s
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        run = await self._ready(min(timeout_s, READY_WAIT_S))
        number = next(self._numbers)
        reply: asyncio.Future[Message] = loop.create_future()
        self._pending[number] = reply
        if verb == Status.verb:
            self._status_requests.add(number)
        try:
            message = {"kind": "request", "id": number, "verb": verb, "args": args}
            # Either process may be paused from here on, and resume after the caller has turned to
            # the other node. Send the caller's socket and deadline, so that the worker can check.
            caller_fds = () if caller_fd is None else (caller_fd,)
            message |= {"until_s": until_s, "needs_caller": bool(caller_fds)}
            if not run.channel.send(message, *caller_fds):
                raise self._silent_error("its worker process accepts no more messages")
            async with asyncio.timeout_at(deadline_s):
                result = await reply
            # The metadata dump has several lines and escapes each one itself.
            # A status was escaped when it arrived.
            is_done = verb in (MetadataDump.verb, Status.verb)
            return result if is_done else dict(escaped_strings(result))
        except TimeoutError:
            if self.state is WorkerState.RUNNING:
                raise TimedOut(
                    f"{self.name} did not finish {verb} within {timeout_s:g} s",
                    "its worker is alive and may still finish it",
                    f"replctl status {self.name}",
                ) from None
            raise self._silent_error(f"its worker did not respond within {timeout_s:g} s") from None
        finally:
            self._pending.pop(number, None)
            self._status_requests.discard(number)

    def pass_socket(self, message: Message, *sockets: socket.socket) -> bool:
        """Send `message` with duplicates of `sockets` to the worker. Return False on failure."""
        run = self._run
        fds = [sock.fileno() for sock in sockets]
        return self.is_responsive and run is not None and run.channel.send(message, *fds)

    async def _ready(self, timeout_s: float) -> _Run:
        """Return the current run once its process can be sent messages."""
        while timeout_s > 0 and self.state in (WorkerState.STARTING, WorkerState.RESTARTING):
            timeout_s -= await self.changed(timeout_s)
        if self.why_stopped is not None:
            raise errors.from_json(self.why_stopped.to_json())
        if self.state in (WorkerState.STOPPING, WorkerState.STOPPED):
            raise Refused(
                f"{self.name} is being stopped",
                "the volume or the daemon is stopping, or the daemon has not started yet",
                f"replctl status {self.name}",
                code="SHUTTING_DOWN",
            )
        if self._run is None or not self._run.up:
            raise self._problem or self._silent_error("its worker process is not running")
        return self._run

    def _on_message(self, run: _Run, message: Message, fds: list[int]) -> None:
        if run is not self._run:
            return
        run.heard_since_check = run.heard = True
        self.heard_s = volume_now_s()
        if self.state is WorkerState.SILENT:
            self._mark_running(run)
        match message:
            case {"kind": "status", "volume": dict(volume)}:
                self._last_volume = _escaped_status(volume)
                if "cut_by" in volume:
                    self.remember_disconnect(volume["cut_by"])
                self._take_rest_report(message)
                run.takes_settings = message.get("takes_settings", False)
                run.takes_holder_tls = message.get("takes_holder_tls", False)
                self._send_settings(run)
                is_due = run.told_s is None or volume_now_s() - run.told_s >= AILMENTS_INTERVAL_S
                if is_due and message.get("takes_ailments"):
                    self._send_ailments(run)
                if self.state is WorkerState.STARTING:
                    self._mark_running(run)
                    pid = run.process.pid
                    self._emit("WORKER_STARTED", "The worker is up.", pid=pid)
                self._wake_waiters()
            case {"kind": "reply", "id": int(number)}:
                self._on_reply(number, message)
            case {"kind": "event", "event": dict(said)}:
                self._on_event(said)
            case {"kind": "register", "core": int(core), "request": dict(request)}:
                assert self.serve_register is not None, "only a worker with an arbiter asks"
                reply = partial(_send_result, run, "register", core)
                self.serve_register(
                    RegisterRequest(**request), reply, bool(message.get("may_wait"))
                )
            case {"kind": "cluster", "core": int(core), "request": dict(request)}:
                assert self.serve_pacemaker is not None, "only a worker under Pacemaker asks"
                reply = partial(_send_result, run, "cluster", core)
                self.serve_pacemaker(PacemakerRequest(**request), reply)
            case {"kind": "notice", "peer": str(), "text": str(text)}:
                self.on_notice(text)
            case {"kind": "witness"}:
                if fds:  # none came if this process is out of descriptors
                    self._writeback_watch.take(fds.pop(0))
            case _:
                self._log.error("The worker sent an unknown message.", message=repr(message))

    def _mark_running(self, run: _Run) -> None:
        run.up = True
        self._end_turn()
        self._problem = None
        self._enter(WorkerState.RUNNING)

    def _on_reply(self, number: int, message: Message) -> None:
        reply = self._pending.pop(number, None)
        if reply is None or reply.done():
            return
        match message:
            case {"ok": True, "result": dict(result)}:
                if number in self._status_requests:
                    # Take it now: by the time its caller resumes, a newer one may have arrived.
                    self._last_volume = _escaped_status(result)
                    reply.set_result(dict(self._last_volume))
                    self._tell_watchers()
                else:
                    reply.set_result(result)
            case {"ok": False, "error": dict(error)}:
                reply.set_exception(errors.from_json(escaped_strings(error)))
            case _:
                reply.set_exception(ReplError(f"{self.name}: its worker's reply has no result"))

    # The process.

    async def _keep_running(self) -> None:
        loop = asyncio.get_running_loop()
        delay_s = self._times.backoff_first_s
        while not self._stop_asked.is_set():
            if self.state is not WorkerState.STARTING:
                self._enter_starting()
            started_s = loop.time()
            ended = await self._run_once()
            # After a stop of the volume there is no watch, until a worker has dealt with the loss.
            if self._writeback_watch.is_open:
                lost_writes = self._writeback_watch.saw_loss()
                self._inherit(replace(self._settings.volume, lost_writes=lost_writes))
            if self._stop_asked.is_set():
                self._log.info("The worker has stopped.", ended=ended)
                break
            if loop.time() - started_s >= self._times.backoff_reset_s:
                delay_s = self._times.backoff_first_s
            self._problem = self._silent_error(f"its worker process {ended}; it is being restarted")
            self._enter(WorkerState.RESTARTING)
            text = f"The worker {ended}; it is being restarted."
            self._emit("WORKER_ENDED", text, ended=ended, delay_s=delay_s)
            await set_within(self._stop_asked, delay_s)
            delay_s = min(2 * delay_s, self._times.backoff_max_s)
        self._writeback_watch.close()
        for fd in self._arming_fds:
            os.close(fd)
        self._arming_fds = ()
        if self.state is not WorkerState.STOPPING:
            self._enter(WorkerState.STOPPING)
        self._problem = self._silent_error("its worker process has stopped")
        self._enter(WorkerState.STOPPED)

    def _enter_starting(self) -> None:
        self._problem = self._silent_error("its worker process is being started", _NOT_REPORTED)
        self._enter(WorkerState.STARTING)

    async def _run_once(self) -> str:
        """Run one worker process until it ends. Return how it ended, as a verb phrase."""
        loop = asyncio.get_running_loop()
        self._end_turn = await self._launcher.take_turn()
        if self._stop_asked.is_set():
            self._end_turn()
            return "was not started"
        try:
            process, ours = self._start_process()
        except OSError as error:
            return f"could not be started: {error.strerror}"
        run = _Run(process, Channel(ours, loop))
        run.channel.on_message = lambda message, fds: self._on_message(run, message, fds)
        run.channel.on_close = lambda _reason: run.attention.set()

        def ended(_how: object) -> None:
            run.exited.set()
            run.attention.set()

        process.ended.add_done_callback(ended)
        self._run = run
        self.starts += 1
        try:
            run.channel.send(self._settings.to_message(), *self._arming_fds)
            return await self._watch(run)
        finally:
            self._run = self.group = None
            self.is_resting = self.may_rest = False
            run.channel.close()
            process.kill()
            self._fail_requests()

    def _start_process(self) -> tuple[Child, socket.socket]:
        """Return a new worker and our end of its channel. Raises OSError, with nothing left."""
        ours, theirs = channel_pair()
        with theirs, contextlib.ExitStack() as undo:
            undo.callback(ours.close)
            process = self._launcher.start(theirs)
            undo.pop_all()
        return process, ours

    async def _watch(self, run: _Run) -> str:
        # Use the short check interval during startup too: a worker may hang just after its first
        # message, and `silent_s` applies from then on.
        silent_steps = 0
        while not run.exited.is_set():
            step_s = self._times.silent_s / WATCH_STEPS
            if self._stop_asked.is_set():
                return await self._stop_run(run)
            if run.channel.closed:
                if await set_within(run.exited, CHANNEL_GRACE_S):
                    break
                await self._end_run(run)
                return "closed its channel without ending, and was killed"
            limit_s = self._times.silent_s if run.heard else self._start_limit_s
            run.heard_since_check = False
            await set_within(run.attention, step_s)
            is_resting = self.is_resting and volume_now_s() - self.heard_s < RESTING_SILENT_S
            silent_steps = 0 if run.heard_since_check or is_resting else silent_steps + 1
            if run.attention.is_set():
                continue
            if silent_steps >= SHOWN_SILENT_STEPS and self.state is WorkerState.RUNNING:
                self._mark_silent()
            if silent_steps * step_s >= limit_s:
                if not run.heard:
                    self._start_limit_s = min(2 * limit_s, START_S_MAX)
                await self._end_run(run)
                return f"sent nothing for {limit_s:g} s and was killed"
        return run.process.ended.result()

    async def _stop_run(self, run: _Run) -> str:
        self._enter(WorkerState.STOPPING)
        run.channel.send({"kind": "stop", "resume": self.resumes_after_stop})
        if not await set_within(run.exited, self._times.stop_s):
            self._log.error("The worker did not stop in time.", waited_s=self._times.stop_s)
        return await self._end_run(run)

    async def _end_run(self, run: _Run) -> str:
        """Kill the process if it has not ended, and wait until the kernel says that it has."""
        if not run.exited.is_set():
            run.process.kill()
        while not await set_within(run.exited, self._times.kill_s):
            self._log.error(
                "SIGKILL does not end the worker: the kernel holds it, most likely in disk I/O.",
                pid=run.process.pid,
            )
            if self._stop_asked.is_set():
                return "was left behind, stuck in the kernel"
            self._mark_stuck()
        return run.process.ended.result()

    def _fail_requests(self) -> None:
        for reply in self._pending.values():
            if not reply.done():
                reply.set_exception(
                    self._silent_error(
                        "its worker process ended; it is unknown whether the command was run"
                    )
                )
        self._pending.clear()

    # Helpers.

    def _enter(self, state: WorkerState) -> None:
        assert state in TRANSITIONS[self.state], f"{self.state} -> {state}"
        self.state = state
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        self._change.set()
        self._change.clear()
        self._tell_watchers()

    def _tell_watchers(self) -> None:
        self.on_status()
        for watcher in self.watchers:
            watcher()

    def _emit(self, code: str, text: str, **fields: Any) -> None:
        self._on_event(event(code, text, fields)._asdict())

    def _mark_silent(self) -> None:
        self._problem = self._silent_error("its worker process does not respond")
        self._enter(WorkerState.SILENT)
        self._emit("WORKER_SILENT", "The worker does not respond.")

    def _mark_stuck(self) -> None:
        node = self._settings.node
        why = f"SIGKILL does not end the worker on {node}: it most likely waits for a disk"
        advice = Advice(
            Step("thaw a frozen filesystem, or look at the disks", "dmesg | tail", node)
        )
        # The peer of a degraded primary lacks acknowledged writes, and may not know it.
        last = self._last_volume
        has_heir = last["role"] == "primary" and any(peer.get("member") for peer in last["peers"])
        if has_heir and self.serve_pacemaker is None:
            advice += Step(
                f"if the status on its peer shows that no node serves, power {node} off, and then",
                f"replctl promote {self.name} --peer-dead {node}",
                where="the peer",
                loses=f"any write that {node} acknowledged alone",
            )
        ailment: ProblemStatus = problem_status(DISK_STUCK, why, advice, node)
        self._last_volume = stuck_volume(self._last_volume, ailment)
        what = f"{self.name}: its worker process does not respond"
        self._problem = TimedOut(what, why, advice, code="WORKER_SILENT")
        self._wake_waiters()

    def _silent_error(self, what: str, why: str = _NO_RESPONSE) -> ReplError:
        advice = f"replctl status {self.name}"
        return TimedOut(f"{self.name}: {what}", why, advice, code="WORKER_SILENT")


def _escaped_status(volume: Message) -> VolumeStatus:
    """Return a status with its text escaped. Finding that it needs none is ten times as fast."""
    text = json.dumps(volume, ensure_ascii=False)
    is_plain = text.isprintable() and "\\" not in text
    return cast(VolumeStatus, volume if is_plain else escaped_strings(volume))


def _send_result(run: _Run, kind: str, core: int, result: RegisterResult | PacemakerView) -> None:
    fields = result._asdict()
    message: Message = {"kind": kind, "core": core, "result": fields}
    if isinstance(result, RegisterResult):
        # A worker of an earlier release takes `result` as it is, and knows the remedy as text.
        fields["remedy"] = str(result.remedy)
        message["remedy_steps"] = result.remedy.to_json()["next_steps"]
    run.channel.send(message)
