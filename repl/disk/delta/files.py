"""The file operations that deltas and their snapshot index need, and those of a real directory.

The simulator and the tests of power cuts supply their own `Folder`. Every call blocks, and raises
OSError.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
import weakref
from collections.abc import Sequence
from typing import Protocol

from nbdserver.linux.shortage import SyncFailed, final_failure
from nbdserver.linux.transfers import Buffer
from repl.system.files import opened_folder


class File(Protocol):
    """An open file. It stays readable after its name is removed."""

    def read(self, offset: int, length: int) -> bytes:
        """Return fewer bytes only at the end of the file."""

    def write(self, buffers: Sequence[Buffer], offset: int) -> None:
        """Write at most 1,024 buffers completely."""

    def size_bytes(self) -> int: ...

    def truncate(self, size_bytes: int) -> None: ...

    def sync(self) -> None: ...

    def forget_cached(self, offset: int, length: int = 0) -> None:
        """Drop the clean pages of a range from the page cache. A length of 0 means all the rest."""

    def fileno(self) -> int | None:
        """Return a descriptor on which native code may write and sync, if there is one."""


class Folder(Protocol):
    """A directory. A change of its names is durable only after `sync`."""

    def names(self) -> list[str]: ...

    def open(self, name: str) -> File: ...

    def create(self, name: str) -> File:
        """Return a new, empty file, which replaces one of that name."""

    def rename(self, name: str, new_name: str) -> None: ...

    def remove(self, name: str) -> None:
        """Remove a name, if it exists."""

    def sync(self) -> None:
        """Raise a shortage only if the sync has not begun."""


def sync_or_fail(target: File | Folder) -> None:
    """Sync. Raises SyncFailed, which no caller mistakes for a harmless lack of space."""
    try:
        target.sync()
    except OSError as error:
        raise SyncFailed(error.errno, error.strerror) from error


class DiskFile:
    """A `File` that is closed with its last reference, so that no thread loses it in a call."""

    def __init__(self, path: str, flags: int) -> None:
        self._fd = os.open(path, flags | os.O_CLOEXEC, 0o600)
        weakref.finalize(self, _close, self._fd).atexit = False

    def read(self, offset: int, length: int) -> bytes:
        return os.pread(self._fd, length, offset)

    def write(self, buffers: Sequence[Buffer], offset: int) -> None:
        done = os.pwritev(self._fd, buffers, offset)
        if done == sum(map(len, buffers)):
            return
        rest = memoryview(b"".join(buffers))
        while done < len(rest):
            if not (more := os.pwrite(self._fd, rest[done:], offset + done)):
                raise OSError(errno.EIO, "the file takes no more bytes")
            done += more

    def stat(self) -> os.stat_result:
        return os.fstat(self._fd)

    def size_bytes(self) -> int:
        return os.fstat(self._fd).st_size

    def truncate(self, size_bytes: int) -> None:
        os.ftruncate(self._fd, size_bytes)

    def sync(self) -> None:
        os.fdatasync(self._fd)

    def forget_cached(self, offset: int, length: int = 0) -> None:
        os.posix_fadvise(self._fd, offset, length, os.POSIX_FADV_DONTNEED)

    def fileno(self) -> int:
        return self._fd


class Tail:
    """The part of a file from `start` on, as a `File`."""

    def __init__(self, file: File, start: int) -> None:
        self._file, self._start = file, start

    def read(self, offset: int, length: int) -> bytes:
        return self._file.read(self._start + offset, length)

    def write(self, buffers: Sequence[Buffer], offset: int) -> None:
        self._file.write(buffers, self._start + offset)

    def size_bytes(self) -> int:
        return max(0, self._file.size_bytes() - self._start)

    def truncate(self, size_bytes: int) -> None:
        self._file.truncate(self._start + size_bytes)

    def sync(self) -> None:
        self._file.sync()

    def forget_cached(self, offset: int, length: int = 0) -> None:
        self._file.forget_cached(self._start + offset, length)

    def fileno(self) -> None:
        """There is none, because its offsets would be wrong."""


def _close(fd: int) -> None:
    """Close in a thread: that frees a removed file's blocks, and on a hung disk it never ends."""

    def close() -> None:
        with contextlib.suppress(OSError):
            os.close(fd)

    try:
        threading.Thread(target=close, name="close", daemon=True).start()
    except RuntimeError:  # no thread can be started, which must not cost a descriptor too
        close()


class DiskFolder:
    """A `Folder` at a path."""

    def __init__(self, path: str) -> None:
        self.path = path

    def names(self) -> list[str]:
        return os.listdir(self.path)

    def open(self, name: str) -> File:
        return DiskFile(os.path.join(self.path, name), os.O_RDWR)

    def create(self, name: str) -> File:
        self.remove(name)
        return DiskFile(os.path.join(self.path, name), os.O_RDWR | os.O_CREAT | os.O_EXCL)

    def rename(self, name: str, new_name: str) -> None:
        os.rename(os.path.join(self.path, name), os.path.join(self.path, new_name))

    def remove(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(os.path.join(self.path, name))

    def sync(self) -> None:
        with opened_folder(self.path) as fd, final_failure():
            os.fsync(fd)
