"""The server of `preloaded.py`: it imports `repld` or `replctl` once, and forks for each start.

Its standard input is a socket. A request has the module, the arguments, the namespaces and the
three standard streams of a new process. The reply is the id of that process.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib
import json
import os
import pkgutil
import runpy
import signal
import socket
import subprocess
import sys
import threading
from typing import NoReturn

from tests.support.preloaded import DAEMON, LIBC, MESSAGE_BYTES_MAX, ROOT

WORKER = "repl.node.worker"


def _load(module: str) -> None:
    """Import what the entry point `module` would import."""
    gc.disable()
    if module == DAEMON:
        sys.modules.setdefault("rich", None)
        for name in ("repl.node.supervisor.daemon", f"{WORKER}.main", "uvloop"):
            importlib.import_module(name)
    else:
        commands = importlib.import_module("repl.cli.commands")
        for found in pkgutil.iter_modules(commands.__path__):
            importlib.import_module(f"{commands.__name__}.{found.name}")
    gc.freeze()
    gc.enable()
    assert threading.active_count() == 1, "a fork would lose the other threads"


def _serve() -> list[str]:
    """Fork for each request until the test ends. Return only in a new process, with its words."""
    with socket.socket(fileno=os.dup(0)) as sock:
        while (received := socket.recv_fds(sock, MESSAGE_BYTES_MAX, 3))[0]:
            (words, namespaces, is_leader), streams = json.loads(received[0]), received[1]
            reading, writing = os.pipe()
            if not (middle := os.fork()):
                os.close(reading)
                _fork_orphan(namespaces, writing)
                if is_leader:
                    os.setsid()
                for number, fd in enumerate(streams):
                    os.dup2(fd, number)
                    os.close(fd)
                os.close(writing)
                return words
            for fd in (writing, *streams):
                os.close(fd)
            # The reply waits until the new process is set up, and is the test's child.
            with open(reading, "rb") as pipe:
                reply = pipe.read()
            os.waitpid(middle, 0)
            sock.send(reply)
    os._exit(0)


def _fork_orphan(namespaces: list[str], report_fd: int) -> None:
    """Return in a child inside the namespaces. This process reports its id, and ends."""
    try:
        with contextlib.ExitStack() as stack:
            for file in [stack.enter_context(open(path, "rb")) for path in namespaces]:
                if LIBC.setns(file.fileno(), 0):
                    raise OSError(ctypes.get_errno(), "setns failed", file.name)
        os.chdir(ROOT)
        if not (report := os.fork()):
            return
    except OSError as error:
        report = error
    os.write(report_fd, str(report).encode())
    os._exit(0)


class _FirstForker:
    """The daemon's first forker. It is forked ahead, because the daemon has no threads only now.

    It stands in for the launcher's `subprocess` module, and then for the `Popen` of that forker.
    """

    DEVNULL = subprocess.DEVNULL

    def __init__(self) -> None:
        from repl.node import signals
        from repl.node.supervisor.workers import launcher

        self._sock, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._status: int | None = None
        with theirs, signals.blocked(signals.IGNORED | signals.STOP):
            self.pid = os.fork()
            if not self.pid:
                self._sock.close()
                _become_forker(theirs)
        self._launcher, launcher.subprocess = launcher, self

    def Popen(self, command: list[str], *, stdout: int, pass_fds: tuple[int, ...], env, **_):  # noqa: N802
        self._launcher.subprocess = subprocess
        with self._sock:
            request = json.dumps([command[command.index(WORKER) + 1 :: 2], env]).encode()
            socket.send_fds(self._sock, [request], [stdout, *pass_fds])
        return self

    def kill(self) -> None:
        if self._status is None:
            os.kill(self.pid, signal.SIGKILL)

    def wait(self) -> int:
        self._status = os.waitstatus_to_exitcode(os.waitpid(self.pid, 0)[1])
        return self._status


def _become_forker(sock: socket.socket) -> NoReturn:
    """Run the worker's program once the launcher asks for it. End if the daemon ends first."""
    with sock:
        request, fds, *_ = socket.recv_fds(sock, MESSAGE_BYTES_MAX, 3)
    if not request:
        os._exit(0)
    (options, environment), log_fd = json.loads(request), fds.pop(0)
    os.environ.update(environment)
    for stream in (1, 2):
        os.dup2(log_fd, stream)
    os.close(log_fd)
    _run(WORKER, [str(word) for pair in zip(options, fds, strict=True) for word in pair])


def _run(module: str, words: list[str]) -> NoReturn:
    sys.argv[1:] = words
    _show_command([sys.executable, "-m", module, *words])
    _reopen_streams()
    runpy.run_module(module, run_name="__main__", alter_sys=True)
    sys.exit(0)


def _show_command(words: list[str]) -> None:
    """Replace what /proc/PID/cmdline says, because tests find processes by it."""
    with open("/proc/self/stat") as file:
        start, end = map(int, file.read().rpartition(")")[2].split()[45:47])
    line = b"\0".join(map(os.fsencode, words))[: end - start - 1]
    ctypes.memmove(start, line.ljust(end - start, b"\0"), end - start)


def _reopen_streams() -> None:
    """Make the standard streams anew, because they remember what kind of file they were."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old = getattr(sys, name)
        mode = "w" if number else "r"
        new = open(number, mode, encoding=old.encoding, errors=old.errors, closefd=False)  # noqa: SIM115
        new.reconfigure(line_buffering=number == 2 or new.isatty() or old.write_through)
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def main(module: str) -> NoReturn:
    _load(module)
    words = _serve()
    if module == DAEMON:
        _FirstForker()
    _run(words[0], words[1:])


if __name__ == "__main__":
    main(sys.argv[1])
