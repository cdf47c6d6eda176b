"""Create a FUSE filesystem that no directory shows, so that it goes with its last user.

See fsopen(2), fsconfig(2) and fsmount(2). Some sandboxes forbid those calls and allow mount(2).
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import stat
import tempfile
from pathlib import Path
from typing import Final

from repl.attach.drivers.loop_device import (
    CONTROL,
    NO_DISKSEQ,
    lacks_diskseq,
)
from repl.attach.host.processes import has_capability

FUSE_DEVICE: Final = "/dev/fuse"
#: System calls from this number on are the same on all architectures that we run on.
_FSOPEN, _FSCONFIG, _FSMOUNT = 430, 431, 432
_CLOEXEC: Final = 1
_SET_STRING, _CREATE = 1, 6
_NOSUID_NODEV: Final = 2 | 4
_MNT_DETACH: Final = 2
_CAP_SYS_ADMIN: Final = 21

_libc = ctypes.CDLL(None, use_errno=True)


def why_no_fuse() -> str:
    """Return what this host lacks for a loop device on a FUSE file, or ""."""
    for path in (FUSE_DEVICE, CONTROL):
        if not Path(path).exists():
            return f"the kernel has no {path}"
    if lacks_diskseq():
        return NO_DISKSEQ
    return "" if has_capability(_CAP_SYS_ADMIN) else "mounting needs CAP_SYS_ADMIN"


def create_filesystem(fuse: int, point: Path | None = None) -> int:
    """Create a FUSE filesystem, and return a descriptor of its root. Raises OSError.

    Without fsopen, it is mounted for a moment on a new directory: `point`, or a temporary one.
    """
    options = {
        "fd": str(fuse),
        "rootmode": f"{stat.S_IFDIR:o}",
        "user_id": str(os.geteuid()),
        "group_id": str(os.getegid()),
    }
    try:
        context = _call(_FSOPEN, b"fuse", _CLOEXEC)
    except OSError:
        return _mount_briefly(options, point or Path(tempfile.mkdtemp(prefix="repl-fuse-")))
    try:
        for key, value in {"source": "repl", **options}.items():
            _call(_FSCONFIG, context, _SET_STRING, key.encode(), value.encode(), 0)
        _call(_FSCONFIG, context, _CREATE, None, None, 0)
        return _call(_FSMOUNT, context, _CLOEXEC, 0)
    finally:
        os.close(context)


def _mount_briefly(options: dict[str, str], point: Path) -> int:
    data = ",".join(map("=".join, options.items())).encode()
    try:
        point.mkdir(mode=0o700, exist_ok=True)
        _checked(_libc.mount(b"repl", bytes(point), b"fuse", ctypes.c_ulong(_NOSUID_NODEV), data))
        # No process serves the filesystem yet, and O_PATH sends it no request.
        return os.open(point, os.O_PATH)
    finally:
        remove_mount_point(point)


def remove_mount_point(point: Path) -> None:
    """Unmount a directory lazily and remove it, as far as it exists. It sends FUSE no request."""
    while _libc.umount2(bytes(point), _MNT_DETACH) == 0:
        pass
    with contextlib.suppress(OSError):
        point.rmdir()


def _call(number: int, *arguments: bytes | int | None) -> int:
    """Make a system call. Raises OSError."""
    words = [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]
    return _checked(_libc.syscall(ctypes.c_long(number), *words))


def _checked(result: int) -> int:
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return result
