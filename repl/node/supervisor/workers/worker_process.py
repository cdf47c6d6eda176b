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
import enum
import json
import os
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, cast

from repl.api.commands import Promote, Status
from repl.api.declaration import Command
from repl.api.placeholders import (
    error_status,
    stopped_volume,
    stuck_volume,
    unanswered_volume,
    unknown_volume,
)
from repl.api.problems import problem_status
from repl.api.schema import VolumeStatus
from repl.core.model.fitness import DISK_STUCK
from repl.messages import errors
from repl.messages.errors import Refused, ReplError, TimedOut
from repl.messages.events import event
from repl.messages.sanitize import escaped_strings
from repl.node import arming_memory
from repl.node.clock import volume_now_s
from repl.node.ipc import Message
from repl.node.logs import logger
from repl.node.supervisor.workers.arbiter_calls import ArbiterCalls
from repl.node.supervisor.workers.gate import ClientGate
from repl.node.supervisor.workers.instructions import Instructions
from repl.node.supervisor.workers.launcher import Launcher
from repl.node.supervisor.workers.requests import PendingRequests
from repl.node.supervisor.workers.rest import Rest
from repl.node.supervisor.workers.run import Run
from repl.node.supervisor.workers.silence import silent_error, stuck_error
from repl.node.tasks import Tasks, set_within
from repl.node.worker_settings import WorkerSettings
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
#: How seldom an idle, healthy worker may send its status. It sends a change at once.
QUIET_S: Final = 1.5
START_S_MAX: Final = 600.0
_NOT_REPORTED: Final = "the worker has not reported yet"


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


@dataclass(frozen=True, slots=True)
class ServiceHooks:
    """How a volume's services follow its worker."""

    #: Called whenever `last_volume` may have changed.
    on_status: Callable[[], None] = lambda: None
    #: Called with the text of each notice from the peer's supervisor.
    on_notice: Callable[[str], None] = lambda _text: None
    #: Returns whether they need a status every 0.5 s, even from an idle worker.
    is_following: Callable[[], bool] = lambda: False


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
        self._log = logger("worker").bind(volume=self.name)

        # The parts that features use directly.
        self.instructions = Instructions(settings, self._quiet_s)
        self.rest = Rest(self.name, lambda: self._services.is_following())
        self.arbiter_calls = ArbiterCalls()
        self.gate = ClientGate()

        # The process.
        self.state = WorkerState.STOPPED
        self.starts = 0
        self._launcher = launcher
        self._times = times
        self._start_limit_s = times.start_s
        self._run: Run | None = None
        self._supervision = Tasks()
        self._stop_asked = asyncio.Event()
        #: Whether a primary asks for its role again after a clean stop, even without clients.
        self._resumes_after_stop = False
        #: These two keep what the next process must know of the last one.
        self._writeback_watch = WritebackWatch()
        self._arming_fds: tuple[int, ...] = ()

        # What is known of the volume.
        self._last_volume = unknown_volume(
            self.name, settings.volume.size_bytes, settings.peer_names
        )
        self._problem: ReplError | None = silent_error(
            self.name, "its worker process has not started yet"
        )
        #: While the volume is stopped and the daemon is not: the error for its commands.
        self.why_stopped: ReplError | None = None
        self._promoted_by = ""
        self._requests = PendingRequests(self.name, self._take_status)

        # Who is told of changes.
        self._on_event = on_event
        self._services = ServiceHooks()
        #: Is given each notice with its sender, also while no services are connected.
        self.on_any_notice: Callable[[str, str], None] = lambda _peer, _text: None
        #: Further functions that are called like `ServiceHooks.on_status`.
        self.watchers: list[Callable[[], None]] = []
        #: Set for an instant at each change. It wakes its waiters in order, so commands reach the
        #: worker as they arrived. A promotion must not run after the demotion meant to undo it.
        self._change = asyncio.Event()

    def reconfigure(self, settings: WorkerSettings, times: WorkerTimes) -> None:
        """Use these settings and times from now on. See `Instructions.reconfigure`."""
        self._times = times
        self.instructions.reconfigure(settings)

    def connect_services(self, hooks: ServiceHooks) -> None:
        self._services = hooks

    def disconnect_services(self, *, resumes_after_stop: bool) -> None:
        """Tell the services nothing more. Say whether a primary is to ask for its role again."""
        self._services = ServiceHooks(is_following=self._services.is_following)
        self._resumes_after_stop = resumes_after_stop

    def _quiet_s(self) -> float:
        """Return how seldom the worker may send its status while it is idle."""
        if self.arbiter_calls.is_pacemaker or self._services.is_following():
            return 0
        # Each check for silence must find a message.
        return min(QUIET_S, 0.75 * self._times.silent_s / WATCH_STEPS)

    # Starting and stopping.

    def start(self) -> None:
        """Start the worker and keep one running until `stop`. It inherits no arming.

        Raises OSError, with nothing changed.
        """
        assert not self._supervision, "the last stop has ended"
        settings = self.instructions.settings
        if settings.failover.arbiter_id:
            self._arming_fds = (arming_memory.create(),)
        self._stop_asked.clear()
        self.why_stopped = None
        self._last_volume = unknown_volume(
            self.name, settings.volume.size_bytes, settings.peer_names
        )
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
        self.why_stopped = why
        self._problem = None
        settings = self.instructions.settings
        size_bytes = settings.volume.size_bytes
        self._last_volume = stopped_volume(self.name, size_bytes, settings.peer_names, why)
        self._wake_waiters()

    @property
    def pid(self) -> int | None:
        return self._run.process.pid if self._run is not None else None

    @property
    def is_responsive(self) -> bool:
        """Whether the worker is running and has sent a message recently."""
        return self.state is WorkerState.RUNNING

    @property
    def takes_holder_tls(self) -> bool:
        """Whether the running worker is of a release that can encrypt for a holder."""
        return self._run is not None and self._run.takes_holder_tls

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

    # Messages to the worker.

    async def run(self, command: Command, caller_fd: int | None = None) -> Message:
        """Have the worker run a command within its declared time; see `request`."""
        result = await self.request(command.verb, vars(command), command.timeout_s, caller_fd)
        if isinstance(command, Promote):
            is_held = bool(result.get("volume", {}).get("holder"))
            self._promoted_by = command.operator if is_held else ""
        return result

    def take_promoter(self) -> str:
        """Return who gave the last `Promote` that was granted during a hold, and forget that."""
        operator = self._promoted_by
        self._promoted_by = ""
        return operator

    async def request(
        self, verb: str, args: Message, timeout_s: float, caller_fd: int | None = None
    ) -> Message:
        """Send a request to the worker and return its result.

        Raises the worker's error, WORKER_SILENT, TIMED_OUT or SHUTTING_DOWN. For `caller_fd`, see
        `repl.node.http.server.Backend.run`.
        """
        until_s = volume_now_s() + timeout_s
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        run = await self._ready(min(timeout_s, READY_WAIT_S))
        try:
            async with asyncio.timeout_at(deadline_s):
                return await self._requests.send(run.channel, verb, args, until_s, caller_fd)
        except TimeoutError:
            if self.state is WorkerState.RUNNING:
                raise TimedOut(
                    f"{self.name} did not finish {verb} within {timeout_s:g} s",
                    "its worker is alive and may still finish it",
                    f"replctl status {self.name}",
                ) from None
            raise silent_error(
                self.name, f"its worker did not respond within {timeout_s:g} s"
            ) from None

    def pass_socket(self, message: Message, *sockets: socket.socket) -> bool:
        """Send `message` with duplicates of `sockets` to the worker. Return False on failure."""
        run = self._run
        fds = [sock.fileno() for sock in sockets]
        return self.is_responsive and run is not None and run.channel.send(message, *fds)

    def leave_path(self, peer: str, remote: str) -> None:
        """Have the worker replace those of its `connections` that match."""
        if self._run is not None:
            self._run.channel.send({"kind": "leave-path", "peer": peer, "remote": remote})

    async def _ready(self, timeout_s: float) -> Run:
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
        if self._run is None or not self._run.is_up:
            raise self._problem or silent_error(self.name, "its worker process is not running")
        return self._run

    # Messages from the worker.

    def _on_message(self, run: Run, message: Message, fds: list[int]) -> None:
        if run is not self._run:
            return
        run.on_heard()
        self.rest.on_heard()
        if self.state is WorkerState.SILENT:
            self._mark_running(run)
        match message:
            case {"kind": "status", "volume": dict(volume)}:
                self._on_status(run, message, volume)
            case {"kind": "reply", "id": int(number)}:
                if self._requests.on_reply(number, message):
                    self._tell_watchers()
            case {"kind": "event", "event": dict(said)}:
                self._on_event(said)
            case {"kind": "register", "core": int(core), "request": dict(request)}:
                may_wait = bool(message.get("may_wait"))
                self.arbiter_calls.ask_register(run.channel, core, request, may_wait)
            case {"kind": "cluster", "core": int(core), "request": dict(request)}:
                self.arbiter_calls.ask_pacemaker(run.channel, core, request)
            case {"kind": "notice", "peer": str(peer), "text": str(text)}:
                self.on_any_notice(peer, text)
                self._services.on_notice(text)
            case {"kind": "witness"}:
                if fds:  # none came if this process is out of descriptors
                    self._writeback_watch.take(fds.pop(0))
            case _:
                self._log.error("The worker sent an unknown message.", message=repr(message))

    def _on_status(self, run: Run, message: Message, volume: Message) -> None:
        self._last_volume = _escaped_status(volume)
        if "cut_by" in volume:
            self.instructions.remember_disconnect(volume["cut_by"])
        run.on_status(message)
        self.rest.on_status(message)
        self.instructions.on_status(run)
        if self.state is WorkerState.STARTING:
            self._mark_running(run)
            self._emit("WORKER_STARTED", "The worker is up.", pid=run.process.pid)
        self._wake_waiters()

    def _take_status(self, volume: Message) -> Message:
        self._last_volume = _escaped_status(volume)
        return dict(self._last_volume)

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
                self.instructions.remember_lost_writes(self._writeback_watch.saw_loss())
            if self._stop_asked.is_set():
                self._log.info("The worker has stopped.", ended=ended)
                break
            if loop.time() - started_s >= self._times.backoff_reset_s:
                delay_s = self._times.backoff_first_s
            self._problem = silent_error(
                self.name, f"its worker process {ended}; it is being restarted"
            )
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
        self._problem = silent_error(self.name, "its worker process has stopped")
        self._enter(WorkerState.STOPPED)

    async def _run_once(self) -> str:
        """Run one worker process until it ends. Return how it ended, as a verb phrase."""
        end_turn = await self._launcher.take_turn()
        if self._stop_asked.is_set():
            end_turn()
            return "was not started"
        try:
            run = Run(self._launcher, end_turn)
        except OSError as error:
            return f"could not be started: {error.strerror}"
        run.channel.on_message = partial(self._on_message, run)
        self._run = run
        self.starts += 1
        try:
            self.rest.on_start(run.channel)
            self.instructions.on_start(run, *self._arming_fds)
            return await self._watch(run)
        finally:
            self._run = None
            self.rest.on_end()
            self.instructions.on_end()
            run.close()
            self._requests.on_end()

    async def _watch(self, run: Run) -> str:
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
            limit_s = self._times.silent_s if run.is_heard else self._start_limit_s
            run.begin_check()
            await set_within(run.attention, step_s)
            is_alive = run.is_heard_since_check or self.rest.explains_silence
            silent_steps = 0 if is_alive else silent_steps + 1
            if run.attention.is_set():
                continue
            if silent_steps >= SHOWN_SILENT_STEPS and self.state is WorkerState.RUNNING:
                self._mark_silent()
            if silent_steps * step_s >= limit_s:
                if not run.is_heard:
                    self._start_limit_s = min(2 * limit_s, START_S_MAX)
                await self._end_run(run)
                return f"sent nothing for {limit_s:g} s and was killed"
        return run.process.ended.result()

    async def _stop_run(self, run: Run) -> str:
        run.mark_stopping()
        self._enter(WorkerState.STOPPING)
        run.channel.send({"kind": "stop", "resume": self._resumes_after_stop})
        if not await set_within(run.exited, self._times.stop_s):
            self._log.error("The worker did not stop in time.", waited_s=self._times.stop_s)
        return await self._end_run(run)

    async def _end_run(self, run: Run) -> str:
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

    # Changes of the state.

    def _enter_starting(self) -> None:
        self._problem = silent_error(
            self.name, "its worker process is being started", _NOT_REPORTED
        )
        self._enter(WorkerState.STARTING)

    def _mark_running(self, run: Run) -> None:
        run.mark_up()
        self._problem = None
        self._enter(WorkerState.RUNNING)

    def _mark_silent(self) -> None:
        self._problem = silent_error(self.name, "its worker process does not respond")
        self._enter(WorkerState.SILENT)
        self._emit("WORKER_SILENT", "The worker does not respond.")

    def _mark_stuck(self) -> None:
        node = self.instructions.settings.node
        error = stuck_error(self._last_volume, node, self.arbiter_calls.is_pacemaker)
        ailment = problem_status(DISK_STUCK, error.why, error.advice, node)
        self._last_volume = stuck_volume(self._last_volume, ailment)
        self._problem = error
        self._wake_waiters()

    def _enter(self, state: WorkerState) -> None:
        assert state in TRANSITIONS[self.state], f"{self.state} -> {state}"
        self.state = state
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        self._change.set()
        self._change.clear()
        self._tell_watchers()

    def _tell_watchers(self) -> None:
        self._services.on_status()
        for watcher in self.watchers:
            watcher()

    def _emit(self, code: str, text: str, **fields: Any) -> None:
        self._on_event(event(code, text, fields)._asdict())


def _escaped_status(volume: Message) -> VolumeStatus:
    """Return a status with its text escaped. Finding that it needs none is ten times as fast."""
    text = json.dumps(volume, ensure_ascii=False)
    is_plain = text.isprintable() and "\\" not in text
    return cast(VolumeStatus, volume if is_plain else escaped_strings(volume))
