"""qemu-storage-daemon with two copies: its synchronous mirror.

The mirror is what qemu offers for a copy that is never behind: `blockdev-mirror` with
`copy-mode=write-blocking`. The export must exist *before* the job starts, or clients talk past the
mirror; the runner compares the copies, so a mirror that mirrors nothing cannot win.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from bench.contender import Contender, Kind, Place, Served
from bench.processes import accepts, accepts_tcp, missing_command, running
from bench.qmp import Monitor
from tests.support.daemon import PORTS, wait_for

PROGRAM = "qemu-storage-daemon"
READY_DEADLINE_S = 60.0
#: The same number on every architecture since Linux 5.1.
IO_URING_SETUP = 425


def fastest_aio() -> str:
    """Return how qemu does best with files here: io_uring where the kernel permits it."""
    libc = ctypes.CDLL(None, use_errno=True)
    # Without a place for the answer it can only fail; how, says whether it is there.
    libc.syscall(IO_URING_SETUP, 1, None)
    return "io_uring" if ctypes.get_errno() == errno.EFAULT else "threads"


def file_node(name: str, path: Path, place: Place) -> str:
    """Return qemu's description of a backing file. On the disk it uses direct I/O, as we do."""
    direct = "off" if place.is_cached else "on"
    return f"driver=file,aio={fastest_aio()},cache.direct={direct},node-name={name},filename={path}"


class QemuPair(Contender):
    """Two daemons: one serves the copy over NBD, the other one writes to both."""

    kind = Kind.PEER
    replicated = True

    def __init__(self, key: str, title: str, *, unix: bool = False) -> None:
        self.key = key
        self.title = title
        self._unix = unix

    def missing(self) -> str:
        return missing_command(PROGRAM)

    def version(self) -> str:
        return first_line([PROGRAM, "--version"])

    @contextlib.contextmanager
    def serve(self, place: Place) -> Iterator[Served]:
        with contextlib.ExitStack() as stack:
            source, target = place.backing("primary"), place.backing("secondary")
            group, peer = self._secondary(stack, place, target)
            front, monitor = place.folder / "nbd.sock", place.folder / "qmp.sock"
            command = [
                PROGRAM,
                *("--blockdev", file_node("local", source, place)),
                *("--blockdev", f"driver=nbd,node-name=peer,export=copy,{peer}"),
                *("--nbd-server", f"addr.type=unix,addr.path={front}"),
                *("--export", "type=nbd,id=e,name=r0,node-name=local,writable=on"),
                *("--chardev", f"socket,id=qmp,path={monitor},server=on,wait=off"),
                *("--monitor", "chardev=qmp"),
            ]
            log = place.folder / "primary.log"
            up = lambda: accepts(front) and monitor.exists()  # noqa: E731
            primary = stack.enter_context(running(command, log, up))
            start_mirror(monitor)
            yield Served(f"nbd+unix:///r0?socket={front}", (primary,), (group,), (source, target))

    def _secondary(
        self, stack: contextlib.ExitStack, place: Place, target: Path
    ) -> tuple[int, str]:
        """Serve the copy; return the process group and how the primary reaches it."""
        if self._unix:
            path = place.folder / "copy.sock"
            address = f"addr.type=unix,addr.path={path}"
            peer = f"server.type=unix,server.path={path}"
            ready = lambda: accepts(path)  # noqa: E731
        else:
            port = PORTS.take()
            address = f"addr.type=inet,addr.host=127.0.0.1,addr.port={port}"
            ready = lambda: accepts_tcp(port)  # noqa: E731
        command = [
            PROGRAM,
            *("--blockdev", file_node("copy", target, place)),
            *("--nbd-server", address),
            *("--export", "type=nbd,id=e,name=copy,node-name=copy,writable=on"),
        ]
        group = stack.enter_context(running(command, place.folder / "secondary.log", ready))
        if not self._unix:
            outer = stack.enter_context(place.link(port))
            peer = f"server.type=inet,server.host=127.0.0.1,server.port={outer}"
        return group, peer


def start_mirror(monitor: Path) -> None:
    """Start the job and wait until every write goes to both."""
    with Monitor(monitor) as qmp:
        qmp.ask(
            "blockdev-mirror",
            **{
                "job-id": "mirror",
                "device": "local",
                "target": "peer",
                # Both files are empty. A full copy would allocate all of a sparse target.
                "sync": "none",
                "copy-mode": "write-blocking",
            },
        )
        wait_for(
            lambda: [job["status"] for job in qmp.ask("query-jobs")] == ["ready"],
            READY_DEADLINE_S,
            "the mirror is ready",
        )


def first_line(command: Sequence[str]) -> str:
    """Return the first line that a command prints."""
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    lines = (done.stdout or done.stderr).splitlines()
    return lines[0].strip() if lines else "unknown"
