"""Running `qemu-img` as a child that never outlives this process."""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
import selectors
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from typing import IO, Final, Protocol

from repl.messages.errors import Refused
from repl.system.lifetime import PR_SET_PDEATHSIG

_PERCENT: Final = re.compile(rb"\((\d+\.\d+)/100%\)")
_ERROR_LINES_MAX: Final = 3


class Failed(Exception):
    """`qemu-img` has ended with an error. The message has its last lines."""

    def __init__(self, message: str, exit_status: int) -> None:
        super().__init__(message)
        self.exit_status = exit_status


class Server(Protocol):
    """This process's end of a connection on which `qemu-img` sends requests."""

    sock: socket.socket
    #: The end that the child inherits.
    client_end: socket.socket

    def serve(self) -> bool:
        """Answer one request. Return False once the connection has ended."""
        ...


def program() -> str:
    """Return the path of `qemu-img`. Raises Refused."""
    if (path := shutil.which("qemu-img")) is None:
        raise Refused(
            "Images cannot be read or written on this node.",
            "qemu-img is not installed",
            "apt install qemu-utils",
            code="QEMU_IMG_MISSING",
        )
    return path


def nbd_options(sock: socket.socket, export: str = "") -> str:
    """Return the options for the raw image at the other end of a socket that the child inherits."""
    options = f"driver=raw,file.driver=nbd,file.server.type=fd,file.server.str={sock.fileno()}"
    return f"{options},file.export={export}" if export else options


def run(arguments: Sequence[str], descriptors: Sequence[int]) -> bytes:
    """Run a command that inherits these descriptors, and return its output. Raises Failed."""
    with _running(arguments, descriptors) as output:
        return output.read()


def convert(
    arguments: Sequence[str],
    descriptors: Sequence[int],
    on_percent: Callable[[float], None],
    server: Server | None = None,
) -> None:
    """Run `qemu-img convert`, and serve its requests meanwhile. Raises Failed."""
    with (
        _running(["convert", "-p", *arguments], descriptors) as output,
        selectors.DefaultSelector() as selector,
    ):
        selector.register(output, selectors.EVENT_READ)
        if server is not None:
            server.client_end.close()  # or a read would outlast the child
            selector.register(server.sock, selectors.EVENT_READ, server)
        while True:
            for key, _events in selector.select():
                if key.data is not None:
                    if not key.data.serve():
                        selector.unregister(key.fileobj)
                elif not (text := os.read(output.fileno(), 1 << 16)):
                    return
                elif percentages := _PERCENT.findall(text):
                    on_percent(float(percentages[-1]))


@contextlib.contextmanager
def _running(arguments: Sequence[str], descriptors: Sequence[int]) -> Iterator[IO[bytes]]:
    """Yield the child's output, which the block reads to its end. An error kills the child."""
    prctl = ctypes.CDLL(None).prctl
    with (
        tempfile.TemporaryFile() as errors,
        subprocess.Popen(
            [program(), *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=errors,
            pass_fds=descriptors,
            env=os.environ | {"LC_ALL": "C"},
            # Ctrl-C must reach only this process, which then knows why the child has ended.
            start_new_session=True,
            preexec_fn=lambda: prctl(PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL)),
        ) as child,
    ):
        assert child.stdout is not None
        try:
            yield child.stdout
            child.wait()
        finally:
            child.kill()
        if child.returncode:
            errors.seek(0)
            raise Failed(_last_lines(errors.read(), child.returncode), child.returncode)


def _last_lines(errors: bytes, exit_status: int) -> str:
    lines = dict.fromkeys(errors.decode(errors="replace").splitlines())
    last = [line.removeprefix("qemu-img: ") for line in lines if line][-_ERROR_LINES_MAX:]
    return f"qemu-img: {'; '.join(last) or f'it has ended with the status {exit_status}'}"
