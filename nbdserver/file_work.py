"""What is done to a file for one request, blocking: the only code here that a thread runs.

Knows the descriptor and nothing of connections. Errors of the disk become an `Outcome` with the
number for the client and a sentence; the first of each kind is logged. After a failed fdatasync the
kernel may have dropped what it could not write, so from then on nothing is written or synced. Nor
is anything read that may be older than a write that failed so.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Final

from nbdserver.allocation import EXTENTS_MAX, HOLE, Allocation, NextData, cut
from nbdserver.buffers import Chunk
from nbdserver.file_threads import Outcome, Step
from nbdserver.holes import LookForData, next_data, next_data_now
from nbdserver.logs import log
from nbdserver.lost_writes import LostWrites
from nbdserver.protocol import (
    NBD_CMD_FLAG_FAST_ZERO,
    NBD_CMD_FLAG_NO_HOLE,
    NBD_CMD_FLAG_REQ_ONE,
    NBD_CMD_TRIM,
    NBD_EIO,
    NBD_ENOSPC,
    NBD_ENOTSUP,
)
from nbdserver.replies import Extents
from nbdserver.requests import Request, StatusRequest
from nbdserver.zeroing import Aim, Zeroing, punching_zeroes

#: What one CACHE reads ahead at most.
CACHE_BYTES_MAX: Final = 64 << 20

_NO_SPACE: Final = frozenset((errno.ENOSPC, errno.EDQUOT, errno.EFBIG))


class FileWork:
    """The operations on one open file. The caller owns the descriptor."""

    def __init__(
        self, descriptor: int, path: Path, size_bytes: int, block_bytes: int, *, device: bool
    ) -> None:
        self._descriptor = descriptor
        self._path = path
        self._device = device
        self._punching_zeroes = punching_zeroes(descriptor)
        self._errors_logged: set[tuple[str, int]] = set()
        self.lost = LostWrites.of(str(path))
        #: For the loop's thread: never waits, and may take what is in the page cache for a hole.
        self.allocation = Allocation(self._refusing(next_data_now, size_bytes), block_bytes)
        self._allocation = Allocation(self._refusing(next_data, size_bytes), block_bytes)
        self.sync_failed = False

    def close(self) -> None:
        """Let go of what it has opened itself."""
        self.lost.close()

    def _refusing(self, look: LookForData, size_bytes: int) -> NextData:
        def find(offset: int) -> tuple[int, int] | None:
            found = look(self._descriptor, size_bytes, offset)
            if found is None or found[0] > offset:
                self._refuse_old_data()
            return found

        return find

    def _refuse_old_data(self) -> None:
        """To be called before the disk may be read, and after something was found that need not be
        in the page cache."""
        if self.lost.look():
            raise OSError(errno.EIO, "something could not be written before")

    def failed(self, operation: str, error: OSError, at: int | None = None) -> Outcome:
        """The outcome for an error of the disk."""
        number = error.errno or errno.EIO
        if (operation, number) not in self._errors_logged:
            self._errors_logged.add((operation, number))
            log.error("%s: %s failed: %s", self._path, operation, error.strerror)
        wire = NBD_ENOSPC if number in _NO_SPACE else NBD_EIO
        return Outcome(wire, f"{operation}: {error.strerror}", at)

    def write(self, request: Request) -> Outcome:
        """A WRITE."""
        data, offset = request.payload, request.offset
        self.lost.look_before_write(offset, request.length)  # reads meet what it finds
        try:
            self._refuse_after_failed_sync()
            while data:
                written = os.pwrite(self._descriptor, data, offset)
                data = data[written:]
                offset += written
        except OSError as error:
            return self.failed("write", error, offset)
        return Outcome()

    def read(self, request: Request, data: memoryview, hold: Chunk | None) -> Outcome:
        """A READ of all of its range into `data`."""
        outcome = self._fill(data, request.offset)
        outcome.hold = hold
        if not outcome.error:
            outcome.data = data
        return outcome

    def read_parts(
        self,
        request: Request,
        parts: list[tuple[int, int]],
        data: memoryview,
        hold: Chunk | None,
    ) -> Outcome:
        """A READ whose holes are known: only the rest is read, each part to its place in `data`."""
        position = 0
        outcome = Outcome()
        for length, status in parts:
            if not status & HOLE and not outcome.error:
                piece = data[position : position + length]
                outcome = self._fill(piece, request.offset + position)
            position += length
        outcome.hold = hold
        if not outcome.error:
            outcome.parts = cut(data, parts)
        return outcome

    def _fill(self, data: memoryview, offset: int) -> Outcome:
        position = 0
        try:
            self._refuse_old_data()
            while position < len(data):
                count = os.preadv(self._descriptor, (data[position:],), offset + position)
                if not count:
                    raise OSError(errno.EIO, "the file is shorter than when it was opened")
                position += count
            self._refuse_old_data()
        except OSError as error:
            return self.failed("read", error, offset + position)
        return Outcome()

    def zeroing(self, request: Request) -> tuple[Zeroing, Step]:
        """A TRIM or a WRITE_ZEROES, and what does its next step."""
        trims = request.command == NBD_CMD_TRIM
        fast = bool(request.flags & NBD_CMD_FLAG_FAST_ZERO)
        aim = Aim.TRIM if trims else Aim.FAST_ZEROES if fast else Aim.ZEROES
        may_punch = self._punching_zeroes and not request.flags & NBD_CMD_FLAG_NO_HOLE
        zeroing = Zeroing(
            self._descriptor,
            request.offset,
            request.length,
            aim,
            may_punch=trims or may_punch,
            device=self._device,
        )

        def step() -> Outcome | None:
            self.lost.look_before_write(request.offset, request.length)
            try:
                self._refuse_after_failed_sync()
                return Outcome() if zeroing.step() else None
            except OSError as error:
                if error.errno == errno.ENOTSUP and fast:
                    return Outcome(NBD_ENOTSUP, str(error.strerror))
                return self.failed("trim" if trims else "zero", error)

        return zeroing, step

    def cache(self, request: Request) -> Outcome:
        """A CACHE: a hint to the kernel, bounded; where it takes none, nothing is lost."""
        length = min(request.length, CACHE_BYTES_MAX)
        self.lost.look()  # before anybody finds in the cache what this reads
        try:
            os.posix_fadvise(self._descriptor, request.offset, length, os.POSIX_FADV_WILLNEED)
        except OSError as error:
            log.debug("%s: reading ahead failed: %s", self._path, error.strerror)
        return Outcome()

    def status(self, request: StatusRequest) -> Outcome:
        """A BLOCK_STATUS of the one context that a file has."""
        count_max = 1 if request.flags & NBD_CMD_FLAG_REQ_ONE else EXTENTS_MAX
        try:
            extents: Extents = self._allocation.extents(request.offset, request.length, count_max)
        except OSError as error:
            return self.failed("looking for holes", error)
        return Outcome(statuses=dict.fromkeys(request.contexts, extents))

    def sync(self) -> Outcome:
        """Make all that was written durable."""
        try:
            self._refuse_after_failed_sync()
            os.fdatasync(self._descriptor)
            # Another call on this descriptor may have been told of the failure in its place.
            self._refuse_old_data()
        except OSError as error:
            self.sync_failed = True
            return self.failed("fdatasync", error)
        return Outcome()

    def _refuse_after_failed_sync(self) -> None:
        if self.sync_failed:
            raise OSError(errno.EIO, "an earlier fdatasync failed, so written data may be lost")
