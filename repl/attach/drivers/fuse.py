"""The driver for a kernel without nbd: a loop device on a file that our own relay serves by FUSE.

The file's filesystem is never attached to a directory, so no mount table shows it and nothing has
to unmount it. It goes when the loop device releases the file, and the relay then exits. The kernel
kills the relay when the monitor exits. Once the relay is dead, every request to the file fails.

See fsopen(2), fsconfig(2) and fsmount(2), since Linux 5.2.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import stat
import subprocess
from pathlib import Path
from typing import Final

from nbdserver.linux.process import die_with_parent
from repl.attach.client import fuse_relay
from repl.attach.client.fuse_relay import RelayLink
from repl.attach.drivers.driver import await_detach
from repl.attach.drivers.loop_device import open_loop, take_file_size
from repl.attach.drivers.loop_driver import FUSE_DEVICE, LEAVE_S, LoopDriver
from repl.attach.host.processes import ProcessId
from repl.messages.errors import ReplError
from repl.system import log_stream
from repl.system.spawn import own_environment, own_program

#: `mount` and `losetup` show the file's name, and mkfs.btrfs tells loop devices apart by it.
FILE_PREFIX: Final = "repl-volume-"
#: System calls from this number on are the same on all architectures that we run on.
_FSOPEN, _FSCONFIG, _FSMOUNT = 430, 431, 432
_CLOEXEC: Final = 1
_SET_STRING, _CREATE = 1, 6

_libc = ctypes.CDLL(None, use_errno=True)


class FuseDriver(LoopDriver):
    """The fuse driver. Its `program` is the relay."""

    name = "fuse"
    #: The monitor sets this before `attach`.
    link: RelayLink | None = None

    def why_unavailable(self) -> str:
        if why := super().why_unavailable():
            return why
        try:
            os.close(_call(_FSOPEN, b"fuse", _CLOEXEC))
        except OSError as error:
            return f"fsopen cannot create a FUSE filesystem: {error.strerror}"
        return ""

    def _open_loop(self, address: str, export: str) -> tuple[int, str]:
        with contextlib.ExitStack() as stack:
            with open(FUSE_DEVICE, "r+b", buffering=0) as fuse:
                mount = create_filesystem(fuse.fileno())
                stack.callback(os.close, mount)
                self._start(fuse.fileno())
            # Only the relay holds /dev/fuse now, so this fails instead of hanging if it dies.
            return open_loop(Path(f"/proc/self/fd/{mount}/{FILE_PREFIX}{export}"))

    def _failed(self, volume: str, why: str) -> ReplError:
        return ReplError(
            f"{volume} could not be attached through FUSE.",
            why,
            f"try the other driver:  replctl attach {volume} --way nbdfuse",
            code="ATTACH_FAILED",
        )

    def _start(self, fuse: int) -> None:
        assert self.link is not None and self.size_bytes
        with self.link.relay_end as link:
            arguments = map(str, (fuse, link.fileno(), self.size_bytes))
            self._process = subprocess.Popen(
                [*own_program(fuse_relay.__name__), *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=log_stream.for_children(),
                pass_fds=(fuse, link.fileno()),
                env=own_environment(),
                start_new_session=True,
                preexec_fn=die_with_parent,
            )
        self.program = ProcessId.of(self._process.pid)

    def enlarge(self, device: Path, size_bytes: int) -> None:
        # The monitor has had the relay enlarge the file.
        take_file_size(self._loop)

    def detach(self, device: Path) -> None:
        self._flush_and_close()
        process = self._process
        assert process is not None
        await_detach(
            lambda: not self.owns(device) or self._has_ended(), f"{device} is still open somewhere"
        )
        try:
            status = process.wait(LEAVE_S)
        except subprocess.TimeoutExpired:
            self.force_detach(None)  # this loses nothing: the device is flushed and gone
            return
        # Other users' writes are flushed on close, where errors are not reported.
        if status or self.owns(device):
            raise OSError(errno.EIO, "the relay ended before the device was closed")


def create_filesystem(fuse: int) -> int:
    """Create a FUSE filesystem, and return a descriptor of its mount."""
    options = {
        "source": "repl",
        "fd": str(fuse),
        "rootmode": f"{stat.S_IFDIR:o}",
        "user_id": str(os.geteuid()),
        "group_id": str(os.getegid()),
    }
    context = _call(_FSOPEN, b"fuse", _CLOEXEC)
    try:
        for key, value in options.items():
            _call(_FSCONFIG, context, _SET_STRING, key.encode(), value.encode(), 0)
        _call(_FSCONFIG, context, _CREATE, None, None, 0)
        return _call(_FSMOUNT, context, _CLOEXEC, 0)
    finally:
        os.close(context)


def _call(number: int, *arguments: bytes | int | None) -> int:
    """Make a system call. Raises OSError."""
    words = [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]
    result: int = _libc.syscall(ctypes.c_long(number), *words)
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return result
