"""The checks around a backing's reads, writes and syncs, for writeback errors and truncation.

Every request passes them on the event loop, so they are apart from the blocking calls of `Backing`.
"""

from __future__ import annotations

import contextlib
import enum
import errno
import os
from collections import deque
from typing import Final, NamedTuple, NoReturn, Protocol

from nbdserver.linux import calls
from nbdserver.linux.shortage import is_shortage, retrying
from nbdserver.linux.writeback import LostWrites
from repl.disk.replica.errors import DataGone
from repl.disk.replica.truncation import TruncationMarker

#: How many recent write offsets are kept for `Sampler`.
WRITTEN_OFFSETS_MAX: Final = 32


class Saver(Protocol):
    """A keeper of the backing's old content, which must see every change before it happens."""

    def expect(self, offset: int, length: int) -> bool:
        """Return whether a write needs `save` first. Does not block."""

    def save(self, offset: int, length: int, zeroing: bool) -> None:
        """Return when the range may change."""


class QuickChecker(enum.Enum):
    """The native code that makes the checks itself."""

    LANE = enum.auto()
    SAVES = enum.auto()


class QuickChecks(NamedTuple):
    """What native code needs to see that `end_reads` and `end_sync` would find nothing."""

    #: A descriptor of its own, on which it sees each writeback error. -1 if there has been one.
    writeback_fd: int
    is_device: bool
    size_bytes: int
    #: The fields of `TruncationMarker.describe`. Without a marker, the bytes are empty.
    memory_fd: int
    marker_address: int
    marker: bytes


class Checks:
    """The checks of one open backing. Its `Backing` owns `fd` and `lost`."""

    def __init__(
        self, path: str, fd: int, is_device: bool, size_bytes: int, lost: LostWrites
    ) -> None:
        self._path = path
        self._fd = fd
        self._is_device = is_device
        self._lost = lost
        self.size_bytes = size_bytes
        self.is_direct = False
        self.sync_failed = False
        self.saver: Saver | None = None
        #: The start offsets of recent writes, oldest first. `Sampler` consumes them.
        self.written_offsets: deque[int] = deque(maxlen=WRITTEN_OFFSETS_MAX)
        #: The ranges, as (offset, length), that the next sync reads back from the disk.
        self.to_read_back: deque[tuple[int, int]] = deque()
        self._marker: TruncationMarker | None = None
        #: The markers of earlier sizes. Another thread may still be looking at one.
        self._old_markers: list[TruncationMarker] = []

    def close(self) -> None:
        """Remove the markers."""
        for marker in [*self._old_markers, self._marker]:
            if marker is not None:
                marker.close()

    def limit_to(self, size_bytes: int) -> None:
        """Use only the first `size_bytes`, and start to watch for truncation below that size."""
        assert 0 < size_bytes <= self.size_bytes and self._marker is None
        self.size_bytes = size_bytes
        if not self._is_device:
            self._marker = TruncationMarker.place(self._fd, size_bytes)

    def resize(self, size_bytes: int) -> None:
        """Use the first `size_bytes` from now on. The backing must have them."""
        self.size_bytes = size_bytes
        # A marker that is gone stays in place, as the evidence of a truncation.
        if self._marker is not None and self._marker.is_intact():
            # In a shortage, the old marker goes on guarding the old size.
            with contextlib.suppress(OSError):
                marker = TruncationMarker.place(self._fd, size_bytes)
                self._old_markers.append(self._marker)
                self._marker = marker

    def quick_form(self, writeback_fd: int) -> QuickChecks:
        """Describe the checks. `writeback_fd` must be open already, so that no error is missed."""
        marker = (-1, 0, b"") if self._marker is None else self._marker.describe()
        fd = -1 if self._lost.look() else writeback_fd
        return QuickChecks(fd, self._is_device, self.size_bytes, *marker)

    def end_reads(self) -> None:
        """Raise DataGone if data that was just read may be stale, or zeroes after a truncation."""
        if self.was_truncated():
            raise DataGone(errno.EIO, f"{self._path} was cut short by another program")
        self.refuse_old_data()

    def refuse_old_data(self) -> None:
        """Raise DataGone if a writeback error has occurred.

        Call it before anything that may read the disk, and after any result that may have come from
        the disk rather than from the page cache.
        """
        if self._lost.look():
            self._refuse()

    def refuse_to_fill_up(self, offset: int, length: int) -> None:
        """Raise DataGone if the range covers part of a block and a writeback error has occurred.

        Call it before changing the range. The kernel may read the rest of a partial block from the
        disk, and that stale data would then be served from the page cache.
        """
        if self._lost.look_before_write(offset, length):
            self._refuse()

    def refuse_if_cut_short(self, *, blocking: bool = True) -> None:
        """Raise DataGone if the backing is, or was, shorter than the volume.

        Call it after a sync and after reading for a peer. Also call it before the last byte is
        written: without a marker, that write would remove the only evidence. Without `blocking`, a
        network file system is not asked for the current size.
        """
        try:
            if self._is_device:
                end = os.lseek(self._fd, 0, os.SEEK_END)
            else:
                end = os.fstat(self._fd).st_size if blocking else calls.known_size_bytes(self._fd)
        except OSError as error:
            if not is_shortage(error):
                raise
            end = retrying(os.lseek, self._fd, 0, os.SEEK_END)
        if end < self.size_bytes:
            raise DataGone(errno.EIO, f"{self._path} ends at {end}: it was cut short")
        if self.was_truncated():
            raise DataGone(errno.EIO, f"{self._path} was cut short by another program")

    def was_truncated(self) -> bool:
        """Return whether a truncation has removed the marker. Cheap enough for each read batch."""
        return self._marker is not None and not self._marker.is_intact()

    def _refuse(self) -> NoReturn:
        raise DataGone(errno.EIO, f"something could not be written to {self._path}")

    def begin_write(self, offset: int, length: int) -> bool:
        """Return whether a write needs no further check. If it does, use `Backing.pwritev`."""
        assert offset >= 0 and offset + length <= self.size_bytes, (offset, length)
        if offset + length == self.size_bytes:
            return False
        if not self.is_direct and self._lost.look_before_write(offset, length):
            return False
        if (saver := self.saver) is not None and saver.expect(offset, length):
            return False
        self.written_offsets.append(offset)
        return True

    def begin_sync(self) -> bool:
        """Return whether a ring may do the next sync, with `end_sync` after it."""
        return not (self.sync_failed or self.to_read_back)

    def end_sync(self, error: OSError | None) -> None:
        """Make the checks of `Backing.sync` after a ring's fdatasync, which ended with `error`."""
        try:
            if error is not None:
                raise error
            self.refuse_old_data()
            self.refuse_if_cut_short(blocking=False)
        except OSError:
            self.sync_failed = True
            raise
