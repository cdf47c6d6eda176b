"""Make a bare mount point refuse writes, as `chattr +i` does. Mounting on it still works."""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import os
import re
import stat
import struct
from collections.abc import Collection, Iterator
from itertools import islice
from pathlib import Path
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
#: See mount_setattr(2), which exists since Linux 5.12. The fields are to set, to clear, and unused.
_MOUNT_SETATTR: Final = 442
_AT_EMPTY_PATH: Final = 0x1000
_CLEAR_READ_ONLY: Final = struct.pack("4Q", 0, 1, 0, 0)
#: The extended attribute of a directory that `protect_covered` has made immutable.
_MARK: Final = "trusted.repl.protected"
#: The same for `protect_hidden`. No unmount clears what has this one.
_HIDDEN_MARK: Final = "trusted.repl.hidden"
#: A larger tree may be a directory of the system, which must not stay immutable after a power cut.
HIDDEN_FILES_MAX: Final = 10_000
#: A pod cannot end until kubelet has removed these directories. The CSI driver protects its own.
_KUBELET_PATH: Final = re.compile(r"/(kubernetes\.io[/~]|volume-subpaths/)")

_libc = ctypes.CDLL(None, use_errno=True)


def protect_if_bare(directory: str, *, as_hidden: bool = False) -> bool:
    """Set the immutable attribute on an empty directory with nothing mounted on it.

    Returns whether it was set already. Does nothing if the filesystem or the process's capabilities
    do not allow it.
    as_hidden: let `unprotect_hidden` undo it too.
    """
    return _change(directory, is_immutable=True, as_hidden=as_hidden)


def unprotect(directory: str) -> None:
    """Undo `protect_if_bare` or `protect_covered`, under the conditions of the former."""
    _change(directory, is_immutable=False)


def protect_covered(point: str, spared: Collection[str], inner: str = ".") -> None:
    """Set the attribute on the empty directory that a mount hides, and mark it as repl's own.

    Like `protect_if_bare`, it does nothing where that is not possible.
    spared: the "major:minor" of filesystems whose directories are left alone.
    inner: protect the hidden directory at this relative path instead.
    """
    if _KUBELET_PATH.search(point):
        return
    with (
        contextlib.suppress(OSError),
        _opened_covered(point) as top,
        _opened_in(top, inner) as descriptor,
    ):
        if spelled(os.fstat(descriptor).st_dev) in spared or os.listdir(descriptor):
            return
        flags = _flags_of(descriptor)
        if flags & _IMMUTABLE:
            return
        # An immutable directory accepts no extended attribute.
        with contextlib.suppress(OSError):
            os.setxattr(descriptor, _MARK, b"")
        _set_flags(descriptor, flags | _IMMUTABLE)


def unprotect_if_marked(point: str) -> None:
    """Undo `protect_covered`. An attribute that an operator or a service has set stays."""
    with contextlib.suppress(OSError), _opened_covered(point) as descriptor:
        if _MARK in os.listxattr(descriptor):
            _clear(descriptor)


def protect_hidden(point: str) -> None:
    """Set the attribute on the directory that a mount hides, and on everything in it.

    It does nothing if the tree is very large, or if a process writes to a file in it.
    """
    with contextlib.suppress(OSError), _opened_covered(point) as top:
        files = dict(islice(_tree(top), HIDDEN_FILES_MAX + 1))
        if len(files) > HIDDEN_FILES_MAX or _is_any_written(point, files.values()):
            return
        for path, found in files.items():
            # The other name of a hard link may be outside the tree.
            if stat.S_ISDIR(found.st_mode) or found.st_nlink == 1:
                with contextlib.suppress(OSError), _opened_in(top, path) as descriptor:
                    _protect_as_hidden(descriptor)


def unprotect_hidden(point: str) -> None:
    """Undo `protect_hidden`. An attribute that an operator has set stays."""
    with contextlib.suppress(OSError), _opened_covered(point) as top:
        for path, _ in islice(_tree(top), HIDDEN_FILES_MAX):
            with contextlib.suppress(OSError), _opened_in(top, path) as descriptor:
                if _HIDDEN_MARK in os.listxattr(descriptor):
                    _clear(descriptor)


def _protect_as_hidden(descriptor: int) -> None:
    if _MARK in os.listxattr(descriptor):
        _clear(descriptor)  # else the next `replctl umount` would make it writable
    flags = _flags_of(descriptor)
    if not flags & _IMMUTABLE:
        os.setxattr(descriptor, _HIDDEN_MARK, b"")
        _set_flags(descriptor, flags | _IMMUTABLE)


def _tree(top: int) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the directories and regular files of a tree, by relative path. It follows no link."""
    for folder, _, names, descriptor in os.fwalk(dir_fd=top):
        yield folder, os.fstat(descriptor)
        for name in names:
            found = os.lstat(name, dir_fd=descriptor)
            if stat.S_ISREG(found.st_mode):
                yield os.path.join(folder, name), found


def _is_any_written(point: str, files: Collection[os.stat_result]) -> bool:
    """Return whether a process has one of these files under `point` open for writing."""
    inodes = {(each.st_dev, each.st_ino) for each in files if stat.S_ISREG(each.st_mode)}
    for pid in filter(str.isdigit, os.listdir("/proc")) if inodes else ():
        with contextlib.suppress(OSError):  # it has ended
            if any(
                _written_inode(link, point) in inodes for link in Path(f"/proc/{pid}/fd").iterdir()
            ):
                return True
    return False


def _written_inode(link: Path, point: str) -> tuple[int, int] | None:
    # A link to any other place is not followed, because its filesystem may hang.
    with contextlib.suppress(OSError):
        if link.lstat().st_mode & stat.S_IWUSR and link.readlink().is_relative_to(point):
            found = link.stat()
            return found.st_dev, found.st_ino
    return None


@contextlib.contextmanager
def _opened_in(top: int, path: str) -> Iterator[int]:
    """Yield a descriptor of a path from `_tree`. Raises OSError if a link has replaced a part."""
    with contextlib.ExitStack() as stack:
        descriptor = top
        for name in Path(path).parts:
            flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
            descriptor = os.open(name, flags, dir_fd=descriptor)
            stack.callback(os.close, descriptor)
        yield descriptor


def _change(directory: str, *, is_immutable: bool, as_hidden: bool = False) -> bool:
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
            if as_hidden:
                with contextlib.suppress(OSError):
                    os.setxattr(descriptor, _HIDDEN_MARK, b"")
            _set_flags(descriptor, flags | _IMMUTABLE)
        elif not is_immutable and flags & _IMMUTABLE:
            _clear(descriptor)
    return bool(flags & _IMMUTABLE)


def _clear(descriptor: int) -> None:
    _set_flags(descriptor, _flags_of(descriptor) & ~_IMMUTABLE)
    for mark in (_MARK, _HIDDEN_MARK):
        with contextlib.suppress(OSError):
            os.removexattr(descriptor, mark)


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
        _make_writable(clone)
        descriptor = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=clone)
        stack.callback(os.close, descriptor)
        yield descriptor


def _make_writable(clone: int) -> None:
    """Lift `ProtectSystem=` from a private clone of a mount, if possible. The mount keeps it."""
    _libc.syscall(
        ctypes.c_long(_MOUNT_SETATTR),
        ctypes.c_long(clone),
        b"",
        ctypes.c_long(_AT_EMPTY_PATH),
        _CLEAR_READ_ONLY,
        ctypes.c_long(len(_CLEAR_READ_ONLY)),
    )
