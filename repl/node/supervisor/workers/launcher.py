"""Starting worker processes, and learning of their end. Nothing here blocks the supervisor.

Workers are forked from one loaded interpreter, the forker (`repl/node/worker/forker.py`). They so
share its memory, and start within milliseconds. They outlive the forker, which is replaced at the
next start of a worker. Without pidfds, each worker is a program of its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
from collections.abc import Callable, Sequence
from functools import cache, partial
from itertools import count
from typing import Final, Protocol

from repl.node import signals
from repl.node.ipc import Channel, Message, channel_pair
from repl.node.logs import logger
from repl.system import log_stream, shared_sockets
from repl.system.background import in_thread
from repl.system.spawn import own_environment, own_program

WORKER_COMMAND: Final = own_program("repl.node.worker")
#: How long the forker gets to say how a worker has ended, and to end itself.
FORKER_WAIT_S: Final = 1.0
#: How long it gets for a fork, once it has answered before.
FORK_WAIT_S: Final = 5.0
#: So many workers start at a time. More would take the processors from the supervisor and from the
#: volumes that run. One that is not up after `TURN_S` makes way, because its disk may hang.
STARTS_MAX: Final = 2 * (os.cpu_count() or 1)
TURN_S: Final = 0.5


class Child(Protocol):
    """A process. Its `pid` is None until it exists. `ended` says how it ended, as a verb phrase."""

    pid: int | None
    ended: asyncio.Future[str]

    def kill(self) -> None:
        """Send SIGKILL, unless it has ended."""


class Launcher:
    """Starts the workers of one daemon. Another `command` than ours is never forked."""

    def __init__(self, command: Sequence[str] = WORKER_COMMAND) -> None:
        self._command = tuple(command)
        self._forks = self._command == WORKER_COMMAND and _has_pidfds()
        self._forker: _Forker | None = None
        #: A pipe that nothing is written to. The kernel kills the forked workers when it closes.
        self._lifeline: tuple[int, int] | None = None
        self._turns = asyncio.Semaphore(STARTS_MAX)

    async def take_turn(self) -> Callable[[], None]:
        """Wait until a worker may start. Return a function to call once it is up."""
        await self._turns.acquire()

        @cache  # only the first call counts
        def end_turn() -> None:
            self._turns.release()

        asyncio.get_running_loop().call_later(TURN_S, end_turn)
        return end_turn

    def start(self, channel: socket.socket) -> Child:
        """Start a worker with this end of its channel. Raises OSError, with nothing left behind."""
        if not self._forks:
            return _Program(self._command, {"--channel-fd": channel.fileno()})
        self._lifeline = self._lifeline or os.pipe()
        if self._forker is None or self._forker.is_gone:
            self._forker = _Forker(self._command, self._lifeline[0])
        return self._forker.fork(channel)

    async def close(self) -> None:
        """End the forker. Call it after the workers have stopped."""
        forker, self._forker = self._forker, None
        if forker is not None:
            forker.give_up()
            await asyncio.wait([forker.process.ended], timeout=FORKER_WAIT_S)
        for fd in self._lifeline or ():
            os.close(fd)
        self._lifeline = None


class _Program:
    """A child in our process group, so that killing the group ends it too. Raises OSError."""

    def __init__(self, command: Sequence[str], descriptors: dict[str, int]) -> None:
        environment = own_environment()
        environment.pop("NOTIFY_SOCKET", None)
        options = [word for option, fd in descriptors.items() for word in (option, str(fd))]
        with signals.blocked(signals.IGNORED | signals.STOP):
            self._process = subprocess.Popen(
                [*command, *options],
                stdin=subprocess.DEVNULL,
                stdout=log_stream.for_children(),
                stderr=log_stream.for_children(),
                pass_fds=tuple(descriptors.values()),
                env=environment,
            )
        self.pid: int | None = self._process.pid
        self.ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        try:
            seen = in_thread(partial(_await_exit, self._process.pid), f"wait for {self.pid}")
        except OSError:
            self._process.kill()
            self._process.wait()
            raise
        seen.add_done_callback(lambda _: self.ended.set_result(_how_ended(self._process.wait())))

    def kill(self) -> None:
        self._process.kill()


class _Forker:
    """The forker's process, and the workers about which it still owes an answer."""

    def __init__(self, command: Sequence[str], lifeline_fd: int) -> None:
        ours, theirs = channel_pair()
        with theirs, contextlib.ExitStack() as undo:
            undo.callback(ours.close)
            descriptors = {"--channel-fd": theirs.fileno(), "--lifeline-fd": lifeline_fd}
            self.process = _Program(command, descriptors)
            undo.pop_all()
        loop = asyncio.get_running_loop()
        self._channel = Channel(ours, loop, self._on_message)
        self._numbers = count(1)
        self._is_loaded = False
        self._asked: dict[int, _Forked] = {}
        self.process.ended.add_done_callback(lambda how: self.give_up(how.result()))

    @property
    def is_gone(self) -> bool:
        return self._channel.closed

    def fork(self, channel: socket.socket) -> Child:
        child = _Forked(self)
        if not self.ask(child, {"kind": "fork"}, channel.fileno()):
            raise OSError(0, "the forker accepts no request")
        if self._is_loaded:
            asyncio.get_running_loop().call_later(FORK_WAIT_S, self._expect_started, child)
        return child

    def _expect_started(self, child: _Forked) -> None:
        if child.pid is None and not child.ended.done():
            self.give_up()

    def ask(self, child: _Forked, request: Message, *fds: int) -> bool:
        """Send a request, whose reply goes to `child`. Return False if it was dropped."""
        number = next(self._numbers)
        if is_sent := self._channel.send(request | {"id": number}, *fds):
            self._asked[number] = child
        return is_sent

    def give_up(self, how: str = "was killed") -> None:
        """End the forker. The workers that it has not started yet end as it did."""
        self._channel.close()
        self.process.kill()
        while self._asked:
            child = self._asked.popitem()[1]
            child.end(how if child.pid is None else "has ended")

    def _on_message(self, message: Message, fds: list[int]) -> None:
        child, self._is_loaded = self._asked.pop(message["id"]), True
        if "status" in message:
            child.end(_how_ended(message["status"]))
        elif fds:
            child.begin(message["pid"], fds.pop())
        else:
            # A worker whose pidfd was lost ends when its channel closes.
            child.end(f"could not be started: {message.get('error', 'out of file descriptors')}")


class _Forked:
    """A child of the forker, watched and killed through its pidfd."""

    def __init__(self, forker: _Forker) -> None:
        self._forker = forker
        self._loop = asyncio.get_running_loop()
        self._pidfd: int | None = None
        self.pid: int | None = None
        self.ended: asyncio.Future[str] = self._loop.create_future()

    def begin(self, pid: int, pidfd: int) -> None:
        self.pid, self._pidfd = pid, pidfd
        self._loop.add_reader(pidfd, self._on_exit, pidfd)

    def end(self, how: str) -> None:
        if not self.ended.done():
            self.ended.set_result(how)

    def kill(self) -> None:
        if self.pid is not None and self._pidfd is not None:
            _kill_and_hang_up(self.pid, self._pidfd)
        elif self.pid is None and not self.ended.done():
            self._forker.give_up()  # it hangs

    def _on_exit(self, pidfd: int) -> None:
        self._loop.remove_reader(pidfd)
        os.close(pidfd)
        self._pidfd = None
        if self._forker.ask(self, {"kind": "reap", "pid": self.pid}):
            self._loop.call_later(FORKER_WAIT_S, self._on_no_answer)
        else:
            self.end("has ended")

    def _on_no_answer(self) -> None:
        if not self.ended.done():
            self._forker.give_up()  # or the worker's restart would wait for it


def _kill_and_hang_up(pid: int, pidfd: int) -> None:
    """Send SIGKILL to a worker, and end its connections even if the kernel holds the process."""
    borrowed: list[int] = []
    try:
        # Borrow first: a thread that has begun to exit lends no descriptor.
        borrowed.extend(shared_sockets.borrow(pid))
    except OSError as error:
        _warn_of_clients(pid, error)

    def hang_up() -> None:
        for fd in borrowed:
            shared_sockets.hang_up(fd)

    try:
        # Success also proves that `pid` was still the worker's.
        signal.pidfd_send_signal(pidfd, signal.SIGKILL)
        in_thread(hang_up, f"hang up for {pid}")
    except OSError as error:
        _warn_of_clients(pid, error)
        for fd in borrowed:
            os.close(fd)


def _warn_of_clients(pid: int, error: OSError) -> None:
    """Log why a worker's connections were not ended, unless the worker is ending anyway."""
    if not isinstance(error, FileNotFoundError | ProcessLookupError):
        logger("worker").warning(
            "The worker's clients stay connected until it has ended.", pid=pid, why=error.strerror
        )


def _has_pidfds() -> bool:
    """Return whether pidfds work. Some Python builds, kernels and sandboxes lack them."""
    try:
        os.close(os.pidfd_open(os.getpid()))
    except (AttributeError, OSError):
        return False
    return hasattr(signal, "pidfd_send_signal")


def _await_exit(pid: int) -> None:
    """Block until the child has ended, and leave it to `Popen` to reap it."""
    with contextlib.suppress(ChildProcessError):  # already reaped
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)


def _how_ended(status: int) -> str:
    if status >= 0:
        return f"exited with status {status}"
    with contextlib.suppress(ValueError):
        return f"was ended by {signal.Signals(-status).name}"
    return f"was ended by signal {-status}"
