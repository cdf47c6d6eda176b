"""Small files and descriptors: replacing a file durably, reading sysfs, opening for an ioctl."""

from __future__ import annotations

import contextlib
import errno
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from nbdserver.linux.shortage import is_shortage

_NO_HARD_LINKS: Final = (errno.EPERM, errno.EACCES, errno.ENOTSUP, errno.ENOSYS, errno.EINVAL)


def replace_file(path: Path, data: bytes, mode: int, owner: tuple[int, int] | None = None) -> None:
    """Write a file with this mode. It gets the user and group `owner`, if that is permitted."""
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=".")
    try:
        with open(descriptor, "wb") as stream:
            stream.write(data)
            stream.flush()
            if owner is not None:
                with contextlib.suppress(PermissionError):
                    os.fchown(descriptor, *owner)
            os.fchmod(descriptor, mode)
            os.fsync(descriptor)
        os.replace(temporary, path)
    except BaseException:
        os.unlink(temporary)
        raise
    with opened_folder(path.parent) as folder:
        os.fsync(folder)


def name_new_file(temporary: Path, path: Path, folder: int | None = None) -> bool:
    """Give a file the name `path`, unless that is taken. The old name may stay. Raises OSError.

    folder: the descriptor of the directory that both paths are relative to.
    """
    try:
        os.link(temporary, path, src_dir_fd=folder, dst_dir_fd=folder)
    except FileExistsError:
        # NFS repeats a request whose reply was lost, and then finds its own link.
        return os.path.samestat(*(os.lstat(each, dir_fd=folder) for each in (temporary, path)))
    except OSError as error:
        if error.errno not in _NO_HARD_LINKS:
            raise
        with contextlib.suppress(FileNotFoundError):
            os.lstat(path, dir_fd=folder)
            return False
        os.rename(temporary, path, src_dir_fd=folder, dst_dir_fd=folder)
    return True


def exists(path: str | Path, *, follows_links: bool = True) -> bool:
    """Like `os.path.exists`, but raise a shortage, which does not show that the file is gone."""
    try:
        os.stat(path, follow_symlinks=follows_links)
    except OSError as error:
        if is_shortage(error):
            raise
        return False
    return True


def is_taken(path: str | Path) -> bool:
    """Like `exists`, but a dangling link counts too."""
    return exists(path, follows_links=False)


def opened_folder(folder: str | Path) -> contextlib.AbstractContextManager[int]:
    """Yield a descriptor of the directory, for a sync or a lock."""
    return opened(folder, os.O_RDONLY | os.O_DIRECTORY)


@contextlib.contextmanager
def opened(path: str | Path, flags: int = os.O_RDONLY) -> Iterator[int]:
    """Yield a descriptor, which child processes do not inherit. Raises OSError."""
    descriptor = os.open(path, flags)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def read_attribute(path: str | Path) -> str:
    """Return a file of sysfs or procfs without its last newline; empty if it cannot be read."""
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read()).removesuffix("\n")
    except OSError:
        return ""
