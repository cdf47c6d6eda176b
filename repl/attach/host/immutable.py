"""Make a bare mount point refuse writes, as `chattr +i` does. Mounting on it still works."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import re
import struct
from collections.abc import Collection, Iterator
from typing import Final

from repl.attach.host.stack import spelled
from repl.system.files import opened_folder

# See ioctl_iflags(2). The requests are numbered for a long, but the kernel passes an int.
_GET_FLAGS: Final = 2 << 30 | struct.calcsize("l") << 16 | 0x6601
_SET_FLAGS: Final = 1 << 30 | struct.calcsize("l") << 16 | 0x6602
_IMMUTABLE: Final = 0x10
#: See open_tree(2). Its number is the same on all architectures that we run on.
_OPEN_TREE: Final = 428
_OPEN_TREE_CLONE: Final = 1
_AT_FDCWD: Final = -100
#: The extended attribute of a directory that `protect_covered` has made immutable.
_MARK: Final = "trusted.repl.protected"
#: A pod cannot end until kubelet has removed these directories. The CSI driver protects its own.
_KUBELET_PATH: Final = re.compile(r"/(kubernetes\.io[/~]|volume-subpaths/)")

_libc = ctypes.CDLL(None, use_errno=True)


def protect_if_bare(directory: str) -> bool:
    """Set the immutable attribute on an empty directory with nothing mounted on it.

    Returns whether it was set already. Does nothing if the filesystem or the process's capabilities
    do not allow it.
    """
    return _change(directory, is_immutable=True)


def unprotect(directory: str) -> None:
    """Undo `protect_if_bare` or `protect_covered`, under the conditions of the former."""
    _change(directory, is_immutable=False)


def protect_covered(point: str, spared: Collection[str] = (), *, marks: bool = True) -> None:
    """Set the attribute on the empty directory that a mount hides, and mark it as repl's own.

    Like `protect_if_bare`, it does nothing where that is not possible.
    spared: the "major:minor" of filesystems whose directories are left alone.
    marks: false if the caller clears the attribute itself, so that no unmount may.
    """
    if _KUBELET_PATH.search(point):
        return
    with contextlib.suppress(OSError), _opened_covered(point) as descriptor:
        if spelled(os.fstat(descriptor).st_dev) in spared or os.listdir(descriptor):
            return
        flags = _flags_of(descriptor)
        if flags & _IMMUTABLE:
            return
        if marks:  # an immutable directory accepts no extended attribute
            with contextlib.suppress(OSError):
                os.setxattr(descriptor, _MARK, b"")
        _set_flags(descriptor, flags | _IMMUTABLE)


def unprotect_if_marked(point: str) -> None:
    """Undo `protect_covered`. An attribute that an operator or a service has set stays."""
    with contextlib.suppress(OSError), _opened_covered(point) as descriptor:
        if _MARK in os.listxattr(descriptor):
            _clear(descriptor)


def _change(directory: str, *, is_immutable: bool) -> bool:
    flags = 0
    with contextlib.suppress(OSError), opened_folder(directory) as descriptor:
        # Ask the descriptor, because the volume may be mounted on the path at any moment.
        is_covered = os.fstat(descriptor).st_dev != os.stat("..", dir_fd=descriptor).st_dev
        if is_covered or os.listdir(descriptor):
            return False
        if _MARK in os.listxattr(descriptor):
            _clear(descriptor)  # the caller takes it over, so an unmount must no longer clear it
        flags = _flags_of(descriptor)
        if is_immutable and not flags & _IMMUTABLE:
            _set_flags(descriptor, flags | _IMMUTABLE)
        elif not is_immutable and flags & _IMMUTABLE:
            _clear(descriptor)
    return bool(flags & _IMMUTABLE)


def _clear(descriptor: int) -> None:
    _set_flags(descriptor, _flags_of(descriptor) & ~_IMMUTABLE)
    with contextlib.suppress(OSError):
        os.removexattr(descriptor, _MARK)


def _flags_of(descriptor: int) -> int:
    return int(struct.unpack_from("I", fcntl.ioctl(descriptor, _GET_FLAGS, bytes(8)))[0])


def _set_flags(descriptor: int, flags: int) -> None:
    fcntl.ioctl(descriptor, _SET_FLAGS, struct.pack("I4x", flags))


@contextlib.contextmanager
def _opened_covered(point: str) -> Iterator[int]:
    """Yield a descriptor of a directory itself, whatever is mounted on it. Raises OSError."""
    parent, name = os.path.split(point)
    # A clone of the parent's mount has none of the mounts below it.
    clone = _libc.syscall(
        ctypes.c_long(_OPEN_TREE),
        ctypes.c_long(_AT_FDCWD),
        os.fsencode(parent),
        ctypes.c_long(_OPEN_TREE_CLONE | os.O_CLOEXEC),
    )
    if clone < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, clone)
        descriptor = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=clone)
        stack.callback(os.close, descriptor)
        yield descriptor
