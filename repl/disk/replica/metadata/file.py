"""The file STATE_DIR/volumes/NAME.meta: locking, atomic creation and retirement.

This module owns the file's descriptor, name and exclusive lock. `Metadata` owns its content. A new
file gets its final name only when it is complete and durable. This module never deletes a metadata
file; it renames a discarded one. Only its successor for a new size replaces it.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import itertools
import os
from collections.abc import Callable

from nbdserver.linux import fallocate
from nbdserver.linux.shortage import SyncFailed, final_failure
from repl.disk.replica.errors import in_use, open_failure
from repl.system.files import is_taken, opened_folder

#: The used part of a metadata file is preallocated if it is at most this large. A full filesystem
#: is then noticed when the volume is created, rather than when a peer is lost.
RESERVE_BYTES_MAX = 256 << 20


def volumes_dir(state_dir: str) -> str:
    """Return the directory that holds all metadata files."""
    return os.path.join(state_dir, "volumes")


def metadata_path(state_dir: str, name: str) -> str:
    """Return where the metadata of a volume is kept."""
    assert name and os.sep not in name and not name.startswith("."), name
    return os.path.join(volumes_dir(state_dir), f"{name}.meta")


def retired_path(path: str) -> str:
    """Return the first PATH.retired-<n> that does not exist."""
    names = (f"{path}.retired-{number}" for number in itertools.count(1))
    return next(name for name in names if not is_taken(name))


class DiskMetadataFile:
    """A `MetadataFile` backed by a file descriptor."""

    def __init__(self, path: str, fd: int, *, read_only: bool = False) -> None:
        self.path = path
        self._fd = fd
        self._read_only = read_only
        self._sync_failed = False

    def pread(self, offset: int, length: int) -> bytes:
        """Return exactly `length` bytes. Raises OSError if the file is too short."""
        parts = []
        while length:
            part = os.pread(self._fd, length, offset)
            if not part:
                raise OSError(errno.EIO, f"{self.path} ends at {offset}: it was cut short")
            parts.append(part)
            offset += len(part)
            length -= len(part)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def pwrite(self, offset: int, data: bytes) -> None:
        """Write all of `data`."""
        assert not self._read_only
        done = os.pwrite(self._fd, data, offset)
        while done < len(data):
            done += os.pwrite(self._fd, data[done:], offset + done)

    def sync(self) -> None:
        """Make all writes durable. After one failure, every later call fails too."""
        if self._read_only:
            return
        if self._sync_failed:
            raise OSError(errno.EIO, f"an earlier sync of {self.path} failed")
        try:
            os.fdatasync(self._fd)
        except OSError as error:
            self._sync_failed = True
            raise SyncFailed(error.errno, error.strerror) from error

    def close(self) -> None:
        """Close the descriptor and release the lock."""
        os.close(self._fd)

    def extend(self, offset: int, end: int) -> None:
        """Let the file reach to `end`, and reserve its part from `offset` on if there is room."""
        if os.fstat(self._fd).st_size < end:
            os.ftruncate(self._fd, end)
            self.sync()  # a record that needs the new part must not be durable before it
        with contextlib.suppress(OSError):
            fallocate.reserve(self._fd, offset, end - offset)

    def make_successor(self, file_bytes: int, reserved_bytes: int) -> DiskMetadataFile:
        """Create and lock the empty file NAME.meta.next, for `hand_over`. Raises OSError."""
        self.remove_successor()
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        fd = os.open(self._successor_path, flags, 0o600)
        with contextlib.ExitStack() as undo:
            undo.callback(os.close, fd)
            undo.callback(self.remove_successor)
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            _allocate(fd, file_bytes, reserved_bytes)
            undo.pop_all()
        return DiskMetadataFile(self.path, fd)

    def remove_successor(self) -> None:
        """Remove a successor that has not taken this file's name. Raises OSError."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._successor_path)

    def hand_over(self) -> None:
        """Give this file's name to its complete and synced successor, durably. Raises OSError."""
        os.rename(self._successor_path, self.path)
        sync_dir(os.path.dirname(self.path))

    @property
    def _successor_path(self) -> str:
        return f"{self.path}.next"

    def retire(self) -> str:
        """Rename the file to NAME.meta.retired-<n>, durably, and return the new path."""
        retired = retired_path(self.path)
        os.rename(self.path, retired)
        sync_dir(os.path.dirname(self.path))
        return retired


def open_locked(path: str, name: str) -> DiskMetadataFile | None:
    """Open and lock a volume's metadata file. Return None if it does not exist.

    The file is synced and dropped from the page cache, where a failed write of an earlier process
    may have left data that is not on the disk. Reads then return what a power loss would leave.
    Raises Refused (BACKING_IN_USE), or the error that `open_failure` builds from an OSError.
    """
    while True:
        try:
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise open_failure(path, name, error) from error
        with contextlib.ExitStack() as undo:
            undo.callback(os.close, fd)
            _lock(fd, path, name)
            if not _is_named(fd, path):
                continue  # It was renamed between open and lock.
            with final_failure():
                os.fdatasync(fd)
            # Sync the name too: the process that created it may have been killed before doing so.
            sync_dir(os.path.dirname(path))
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
            undo.pop_all()
        return DiskMetadataFile(path, fd)


def open_for_reading(path: str) -> DiskMetadataFile:
    """Open the file read-only, without a lock. Raises OSError."""
    return DiskMetadataFile(path, os.open(path, os.O_RDONLY | os.O_CLOEXEC), read_only=True)


def create_locked(
    path: str,
    name: str,
    file_bytes: int,
    reserved_bytes: int,
    fill: Callable[[DiskMetadataFile], None],
) -> DiskMetadataFile:
    """Create the metadata file under a temporary name, fill and sync it, then rename it.

    The temporary file is locked before it is changed, and stays locked across the rename and the
    return. If two processes start at once, one is therefore refused. Raises Refused
    (BACKING_IN_USE) or OSError.
    """
    temporary = f"{path}.new"
    while True:
        try:
            fd = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise open_failure(temporary, name, error) from error
        with contextlib.ExitStack() as undo:
            undo.callback(os.close, fd)
            _lock(fd, temporary, name)
            if not _is_named(fd, temporary):
                continue  # Another process has just renamed it.
            undo.callback(os.unlink, temporary)
            if is_taken(path):
                raise in_use(path, name)
            os.ftruncate(fd, 0)
            _allocate(fd, file_bytes, reserved_bytes)
            file = DiskMetadataFile(path, fd)
            fill(file)
            os.fsync(fd)
            os.rename(temporary, path)
            undo.pop_all()
            undo.callback(os.close, fd)
            sync_dir(os.path.dirname(path))
            undo.pop_all()
        return file


def _allocate(fd: int, file_bytes: int, reserved_bytes: int) -> None:
    os.ftruncate(fd, file_bytes)
    if reserved_bytes <= RESERVE_BYTES_MAX:
        fallocate.reserve(fd, 0, reserved_bytes)


def make_volumes_dir(state_dir: str) -> None:
    """Create the directory for metadata files durably, unless it exists. Raises OSError."""
    os.makedirs(volumes_dir(state_dir), mode=0o700, exist_ok=True)
    # Sync even if it existed: the process that created it may have been killed before its sync.
    sync_dir(state_dir)


def sync_dir(folder: str) -> None:
    """Make a directory's entries durable. Raises SyncFailed, or OSError if it cannot be opened."""
    with opened_folder(folder or ".") as fd, final_failure():
        os.fsync(fd)


def _lock(fd: int, path: str, name: str) -> None:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        raise in_use(path, name) from error


def _is_named(fd: int, path: str) -> bool:
    try:
        return os.path.samestat(os.fstat(fd), os.stat(path))
    except FileNotFoundError:
        return False
