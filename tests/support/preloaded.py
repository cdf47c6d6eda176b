"""Starts `repld` and `replctl` by forking an interpreter that has already imported them.

Those imports would take a large part of the processor time of the end-to-end tests. The result is
an ordinary child of the test, with its own descriptors, signals and exit status. A command whose
import could turn out differently, as with another environment or checkout, is executed as usual.
So is every command outside `enabled`, as in the benchmarks and in `make torture`.
`preloader.py` is the server that forks.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import resource
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
DAEMON, CLI = "repl.node.main", "repl.cli.main"
_SERVER_OF = {DAEMON: DAEMON, CLI: CLI, "tests.support.stepping": DAEMON}
#: What a forked process can take of the options of `subprocess.Popen`.
_OPTIONS = {"stdin", "stdout", "stderr", "text", "cwd", "start_new_session"}
_READ_BY_TESTS_ONLY = ("PYTEST_CURRENT_TEST", "REPL_TEST_CACHE")
MESSAGE_BYTES_MAX = 1 << 16
#: A forked process writes its own command line over the server's.
_ROOM_FOR_WORDS = " " * 256
_SET_CHILD_SUBREAPER = 36
LIBC = ctypes.CDLL(None, use_errno=True)

_lock = threading.Lock()
_servers: dict[str, tuple[subprocess.Popen[bytes], socket.socket]] = {}
_usual: object = None
_usual_mounts = ""


@contextlib.contextmanager
def enabled() -> Iterator[None]:
    """Let `popen` fork for as long as this process passes on what it would pass on now."""
    global _usual, _usual_mounts
    _usual, _usual_mounts = _inherited(), _mounts()
    try:
        yield
    finally:
        _usual = None
        while _servers:
            process, sock = _servers.popitem()[1]
            sock.close()
            process.kill()
            process.wait()


def popen(
    command: Sequence[Any], namespaces: Sequence[str] = (), **options: Any
) -> subprocess.Popen[Any] | None:
    """Start the command as `subprocess.Popen` would. Return None if it has to be executed.

    `namespaces` are files in /proc/PID/ns, for the process to enter.
    """
    words = [str(word) for word in command]
    if (
        words[:3] not in ([sys.executable, "-m", module] for module in _SERVER_OF)
        or options.keys() - _OPTIONS
        or options.get("cwd") != ROOT
        or _usual != _inherited()
    ):
        return None
    if _mounts() != _usual_mounts:
        if _SERVER_OF[words[2]] not in _servers:
            return None  # a server that began here would keep the test's mounts alive
        namespaces = namespaces or [f"/proc/{threading.get_native_id()}/ns/mnt"]
    return _Forked(words, namespaces, **options)


def _mounts() -> str:
    return os.readlink("/proc/thread-self/ns/mnt")


def _inherited() -> object:
    """Return what a new child of this thread would inherit."""
    status = Path("/proc/thread-self/status").read_text().splitlines()
    return (
        {name: value for name, value in os.environ.items() if name not in _READ_BY_TESTS_ONLY},
        [line for line in status if line.startswith(("Umask", "Uid", "Gid", "SigBlk", "Cpus"))],
        [os.readlink(f"/proc/thread-self/ns/{kind}") for kind in ("net", "pid")],
        [resource.getrlimit(limit) for limit in range(resource.RLIMIT_RTTIME + 1)],
    )


class _Forked(subprocess.Popen):
    """A `Popen` that asks a server for its process."""

    def __init__(self, words: list[str], namespaces: Sequence[str], **options: Any) -> None:
        self._namespaces = list(namespaces)
        self._is_leader = options.get("start_new_session", False)
        super().__init__(words, **options)

    def _execute_child(self, words: list[str], *arguments: Any) -> None:
        ends = arguments[9:15]  # both ends of the three standard streams
        streams = [fd if fd != -1 else own for own, fd in enumerate((ends[0], ends[3], ends[5]))]
        request = json.dumps([words[2:], self._namespaces, self._is_leader]).encode()
        with _lock, _adopting():
            sock = _server(_SERVER_OF[words[2]])
            socket.send_fds(sock, [request], streams)
            reply = sock.recv(MESSAGE_BYTES_MAX)
        assert reply.isdigit(), f"{words} was not started: {reply!r}"
        self.pid, self._child_created = int(reply), True
        self._close_pipe_fds(*ends)


@contextlib.contextmanager
def _adopting() -> Iterator[None]:
    """Become the parent of the descendants that are orphaned meanwhile."""
    LIBC.prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        LIBC.prctl(_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def _server(module: str) -> socket.socket:
    if module not in _servers:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            process = subprocess.Popen(
                [sys.executable, "-m", "tests.support.preloader", module, _ROOM_FOR_WORDS],
                stdin=theirs,
                stdout=subprocess.DEVNULL,
                cwd=ROOT,
            )
        _servers[module] = process, ours
    return _servers[module][1]
