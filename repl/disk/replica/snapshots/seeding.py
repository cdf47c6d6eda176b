"""Writing a snapshot into a new file on the same node, while the volume changes.

With reflinks, `share` first gives the file the backing's blocks, piece by piece. `restore` then
overwrites each block that the snapshot's deltas hold. A block is saved before it changes, so that
includes every block which had changed when its piece was shared. Otherwise `copy` reads all data.

Each function does one short step, and returns the offset for the next. It blocks, may run in any
thread, and raises OSError.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from nbdserver.linux import fallocate
from nbdserver.linux.shortage import is_shortage
from nbdserver.linux.transfers import write_all
from nbdserver.linux.writeback import write_range_out
from repl.core.model.coverage import EXTENT_BYTES
from repl.disk.delta.format import BLOCK_BYTES
from repl.disk.replica.backing import is_no_space
from repl.disk.replica.snapshots import reading
from repl.disk.replica.snapshots.area import Area
from repl.disk.replica.snapshots.checking import Checker
from repl.system.extents import CANNOT_SHARE, extents_in, share_range
from repl.system.images import filled

#: The volume's writes wait while a piece is shared. That time grows with the piece's extents.
PIECE_EXTENTS: Final = 64
#: It also grows with its dirty pages, and on btrfs with its checksums.
PIECE_BYTES: Final = 256 << 20
#: A piece begins and ends on a multiple of this, which is the largest block of any filesystem.
ALIGNMENT_BYTES: Final = 64 << 10
#: One step reads at most this much, in at most so many runs of blocks.
STEP_BYTES: Final = 8 << 20
STEP_RUNS: Final = 256


class CannotShare(OSError):
    """The filesystem lets these two files share no blocks."""


class WriteFailed(OSError):
    """The seed's own disk is at fault, and not the source."""


@contextlib.contextmanager
def writing() -> Iterator[None]:
    """Raise an error of the block as WriteFailed, unless it is a shortage that may pass."""
    try:
        yield
    except OSError as error:
        if is_shortage(error):
            raise
        raise WriteFailed(error.errno, error.strerror) from error


@dataclass(frozen=True, slots=True)
class Source:
    """A snapshot, and the descriptor of its volume's backing."""

    area: Area
    snapshot_id: int
    size_bytes: int
    backing_fd: int

    @property
    def shareable_bytes(self) -> int:
        """The part of the snapshot that `share` can cover. `copy` must do the rest."""
        return self.size_bytes - self.size_bytes % ALIGNMENT_BYTES


def share(source: Source, seed_fd: int, offset: int, *, is_cached: bool) -> int:
    """Give the seed the next piece of the backing as it is now. Raises CannotShare.

    is_cached: whether the backing is written through the page cache.
    """
    last = source.shareable_bytes
    extents = extents_in(source.backing_fd, offset, last - offset, PIECE_EXTENTS)
    # The extents only size the piece. Its holes are shared too, so none is trusted to be one.
    end = last
    if extents:
        end = min(end, max(offset, extents[0].offset) + PIECE_BYTES)
    if len(extents) == PIECE_EXTENTS:
        end = min(end, extents[-1].offset + extents[-1].length)
    end = max(end - end % ALIGNMENT_BYTES, offset + ALIGNMENT_BYTES)
    if is_cached:
        # Otherwise the reflink would write the pages back, and hold up all writes meanwhile.
        write_range_out(source.backing_fd, offset, end - offset)
    try:
        share_range(source.backing_fd, seed_fd, offset, end - offset)
    except OSError as error:
        # After a first piece, a refusal is no property of the files. It may have done a part.
        if error.errno in CANNOT_SHARE and not offset:
            raise CannotShare(error.errno, error.strerror) from error
        if is_no_space(error):
            raise WriteFailed(error.errno, error.strerror) from error
        raise
    source.area.backing.end_reads()
    return end


def restore(source: Source, seed_fd: int, offset: int, end: int) -> int:
    """Overwrite the next blocks that the deltas hold, in a seed that is shared up to `end`."""
    left_bytes = STEP_BYTES
    runs = reading.saved_runs(source.area, source.snapshot_id, offset // BLOCK_BYTES)
    for count, (first, blocks) in enumerate(runs, 1):
        start = first * BLOCK_BYTES
        if start >= end:
            break
        size = min(blocks * BLOCK_BYTES, left_bytes, end - start)
        data = reading.read(source.area, source.snapshot_id, start, size)
        with writing():
            _overwrite(seed_fd, data, start)
        left_bytes -= size
        if not left_bytes or count == STEP_RUNS:
            _start_writeback(seed_fd, offset, start + size)
            return start + size
    return end


def _overwrite(seed_fd: int, data: bytearray, offset: int) -> None:
    position = 0
    for start, end in filled(data):
        _punch(seed_fd, offset + position, start - position)
        write_all(seed_fd, [memoryview(data)[start:end]], offset + start)
        position = end
    _punch(seed_fd, offset + position, len(data) - position)


def _punch(seed_fd: int, offset: int, length: int) -> None:
    if length and not fallocate.punch_hole(seed_fd, offset, length):
        raise OSError(errno.EOPNOTSUPP, "the filesystem cannot punch a hole")


def _start_writeback(seed_fd: int, start: int, end: int) -> None:
    """Begin to write a range to the disk. Wait for all before it, and free their cache."""
    if start:
        # The source's writes queue behind all that is on its way to the disk.
        with writing():
            write_range_out(seed_fd, 0, start)
    os.posix_fadvise(seed_fd, 0, end, os.POSIX_FADV_DONTNEED)


def skip_holes(source: Source, offset: int, limit: int) -> int:
    """Return the start of the next extent in which the snapshot may have data, or else `limit`."""
    limit = min(limit, source.size_bytes)
    position = offset
    while position < limit:
        parts = reading.holes(source.area, source.snapshot_id, position, limit - position)
        for length, is_hole in parts:
            if not is_hole:
                return max(offset, position - position % EXTENT_BYTES)
            position += length
    return max(offset, limit)


def copy(source: Source, seed_fd: int, offset: int, checker: Checker) -> int:
    """Copy up to `STEP_BYTES` into a hole of the seed, and compare them with the stored digests.

    Zeroes stay holes. Raises Contradicted for a damaged block, and for a hole that should be none.
    """
    end = min(offset + STEP_BYTES, source.size_bytes)
    assert not offset % BLOCK_BYTES
    for at in range(offset, end, EXTENT_BYTES):
        length = min(EXTENT_BYTES, end - at)
        data = reading.read(source.area, source.snapshot_id, at, length, checker)
        with writing():
            for start, stop in filled(data):
                write_all(seed_fd, [memoryview(data)[start:stop]], at + start)
        _start_writeback(seed_fd, at, at + length)
    return end
