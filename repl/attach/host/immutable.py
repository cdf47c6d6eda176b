"""Make a bare mount point refuse writes, as `chattr +i` does. Mounting on it still works."""

from __future__ import annotations

import contextlib
import fcntl
import os
import struct
from typing import Final

from repl.system.files import opened_folder

# See ioctl_iflags(2). The requests are numbered for a long, but the kernel passes an int.
_GET_FLAGS: Final = 2 << 30 | struct.calcsize("l") << 16 | 0x6601
_SET_FLAGS: Final = 1 << 30 | struct.calcsize("l") << 16 | 0x6602
_IMMUTABLE: Final = 0x10


def protect_if_bare(directory: str) -> bool:
    """Set the immutable attribute on an empty directory with nothing mounted on it.

    Returns whether it was set already. Does nothing if the filesystem or the process's capabilities
    do not allow it.
    """
    return _change(directory, is_immutable=True)


def unprotect(directory: str) -> None:
    """Undo `protect_if_bare`, under the same conditions."""
    _change(directory, is_immutable=False)


def _change(directory: str, *, is_immutable: bool) -> bool:
    flags = 0
    with contextlib.suppress(OSError), opened_folder(directory) as descriptor:
        # Ask the descriptor, because the volume may be mounted on the path at any moment.
        is_covered = os.fstat(descriptor).st_dev != os.stat("..", dir_fd=descriptor).st_dev
        if is_covered or os.listdir(descriptor):
            return False
        (flags,) = struct.unpack_from("I", fcntl.ioctl(descriptor, _GET_FLAGS, bytes(8)))
        if bool(flags & _IMMUTABLE) != is_immutable:
            fcntl.ioctl(descriptor, _SET_FLAGS, struct.pack("I4x", flags ^ _IMMUTABLE))
    return bool(flags & _IMMUTABLE)
