"""Applying a peer's frames to the backing, in order: writes, zeroing and digest comparisons.

All of it runs inside turns and writes straight to the page cache, so one cumulative acknowledgement
at the end of a turn covers it. If a frame fails or finds no free space, no later frame is applied.
The core makes all replication decisions.
"""

from __future__ import annotations

import errno
import math
import time
from collections.abc import Callable
from functools import cache
from hashlib import blake2b
from typing import Final, Protocol

from repl.core.model.bitmap import Bitmap
from repl.core.model.outbox import ApplyJob
from repl.core.model.record import Bitmaps, VolumeRecord
from repl.core.wire import DIGEST_BYTES, FLAG_PUNCH, Type
from repl.store.backing import NO_SPACE, Backing, DataGone

_WRITES: Final = (Type.WRITE, Type.RESYNC_WRITE)


class Core(Protocol):
    """The part of `Volume` that `Applier` uses."""

    @property
    def maps(self) -> Bitmaps: ...
    @property
    def record(self) -> VolumeRecord: ...
    def note(self, level: str, text: str) -> None: ...
    def applied(self, peer: str, seq: int) -> None: ...
    def compared(self, peer: str, seq: int, offset: int, length: int, different: bytes) -> None: ...
    def no_space(self, reason: str) -> None: ...
    def space_back(self) -> None: ...


class Applier:
    """An executor of `ApplyJob`s, in strict order.

    A disk error is passed to `failed` and discards all queued jobs. After `slice_s` seconds in one
    turn, the remaining jobs are deferred through `in_next_turn`. If `slice_s` is 0, all jobs are
    applied at once.
    """

    def __init__(
        self,
        volume: Core,
        backing: Backing,
        failed: Callable[[str], None],
        slice_s: float = 0.0,
        in_next_turn: Callable[[Callable[[], None]], None] | None = None,
    ) -> None:
        self._volume = volume
        self._backing = backing
        self._failed = failed
        self._slice_s = slice_s
        self._in_next_turn = in_next_turn
        self._scheduled = False
        self._block_bytes = 1 << volume.maps.remaining.block_shift
        self._jobs: list[ApplyJob] = []
        #: How many jobs at the front of `_jobs` the requested sync must cover.
        self._before_sync = 0
        #: The (offset, length) of the frame that found no free space. `probe` retries it.
        self._wanted: tuple[int, int] | None = None
        self._logged_unreadable = False
        #: The blocks that a comparison could not read, or None if there were none. Writes to them
        #: are read back at the next sync.
        self._unreadable: Bitmap | None = None

    @property
    def busy(self) -> bool:
        """Whether frames are waiting for a later turn. If so, their payloads are still needed."""
        return bool(self._jobs)

    @property
    def sync_waits(self) -> bool:
        """Whether the requested sync is still waiting for frames to be applied."""
        return self._before_sync > 0

    @property
    def starved(self) -> bool:
        """Whether the last frame found no free space."""
        return self._wanted is not None

    def apply(self, jobs: list[ApplyJob]) -> None:
        """Apply a turn's jobs in order, after those that are already queued."""
        self._jobs += jobs
        if not self._scheduled:
            self._work()

    def sync_asked(self) -> None:
        """Record that the core has requested a sync, which must cover all jobs queued so far.

        The sync does not wait for later jobs, because under load the queue is never empty.
        """
        self._before_sync = len(self._jobs)

    def discard(self, peer: str) -> None:
        """Drop the unapplied jobs of a peer whose connection has ended."""
        self._before_sync = sum(job[0] != peer for job in self._jobs[: self._before_sync])
        self._jobs = [job for job in self._jobs if job[0] != peer]
        self._logged_unreadable = False

    def probe(self) -> None:
        """Try to allocate the range that found no free space, and notify the core on success."""
        assert self._wanted is not None
        try:
            self._backing.reserve(*self._wanted)
        except OSError as error:
            if error.errno in NO_SPACE:
                return
            self._failed(f"write: {error}")
        self._wanted = None
        self._volume.space_back()

    def _continue(self) -> None:
        self._scheduled = False
        self._work()

    def _work(self) -> None:
        until_s = time.monotonic() + self._slice_s if self._slice_s else math.inf
        jobs, index = self._jobs, 0
        try:
            while index < len(jobs):
                first, index = index, self._apply_run(jobs, index)
                if self._unreadable is not None:
                    self._read_back(jobs[first:index], self._unreadable)
                if index < len(jobs) and time.monotonic() > until_s:
                    break
        except OSError as error:
            self._jobs, self._before_sync = [], 0
            peer, kind, _seq, offset, length, *_ = jobs[index]
            if error.errno in NO_SPACE:
                self._wanted = (offset, length)
                self._volume.no_space(f"{error.strerror or error} ({length} bytes at {offset})")
            else:
                what = "read" if kind == Type.DIGEST else "write"
                self._failed(f"{what} for {peer}: {error}")
            return
        self._jobs = jobs[index:]
        self._before_sync = max(0, self._before_sync - index)
        if self._jobs:
            assert self._in_next_turn is not None
            self._scheduled = True
            self._in_next_turn(self._continue)

    def _apply_run(self, jobs: list[ApplyJob], index: int) -> int:
        """Apply one job, or several adjacent writes at once. Return the index of the next job."""
        peer, kind, seq, offset, length, flags, payload = jobs[index]
        volume = self._volume
        if kind in _WRITES:
            end = offset + length
            last = index + 1
            if last == len(jobs) or jobs[last][3] != end:
                # Fast path: no adjacent write follows, as is usual under random I/O.
                self._backing.pwrite(payload, offset)  # type: ignore[arg-type]
                volume.applied(peer, seq)
                return last
            buffers = [payload]
            while last < len(jobs) and len(buffers) < 256:
                _, next_kind, _, next_offset, next_length, _, next_payload = jobs[last]
                if next_offset != end or next_kind not in _WRITES:
                    break
                buffers.append(next_payload)
                end += next_length
                last += 1
            self._backing.pwritev(buffers, offset)  # type: ignore[arg-type]
            for job in jobs[index:last]:
                volume.applied(job[0], job[2])
            return last
        if kind == Type.DIGEST:
            different = self._compare(offset, length, payload)
            volume.compared(peer, seq, offset, length, different)
            return index + 1
        if flags & FLAG_PUNCH:
            self._backing.punch(offset, length)
        else:
            self._backing.zero(offset, length)
        volume.applied(peer, seq)
        return index + 1

    def _read_back(self, applied: list[ApplyJob], unreadable: Bitmap) -> None:
        """Make the next sync verify that the blocks repaired by these jobs are readable."""
        for _peer, kind, _seq, offset, length, _flags, _payload in applied:
            if kind != Type.DIGEST and unreadable.any_in(offset, length):
                self._backing.read_back_at_sync(offset, length)
                unreadable.clear(offset, length)

    def _compare(self, offset: int, length: int, digests: object) -> bytes:
        """Return one bit per block, set where the local digest differs from the source's."""
        buffer = bytearray(length)
        mine = digests_of(buffer, self._block_bytes) if self._read(buffer, offset) else b""
        theirs = bytes(digests)  # type: ignore[call-overload]
        blocks = len(theirs) // DIGEST_BYTES
        number = 0
        if mine != theirs:
            for block in range(blocks):
                start = block * DIGEST_BYTES
                if mine[start : start + DIGEST_BYTES] != theirs[start : start + DIGEST_BYTES]:
                    number |= 1 << block
        return number.to_bytes((blocks + 7) >> 3, "little")

    def _read(self, buffer: bytearray, offset: int) -> bool:
        """Fill the buffer. Return False for a read error (EIO) on an inconsistent replica.

        The caller then reports the range as different, so the resync rewrites it. Only a write
        repairs a bad sector or a page whose writeback failed. If the read error failed the replica
        again, it could never rejoin. If the disk loses the new write or cannot read it back, the
        sync before the join fails.

        Raises OSError for all other errors, including `DataGone`.
        """
        try:
            self._backing.preadv([buffer], offset)
        except OSError as error:
            mendable = error.errno == errno.EIO and not isinstance(error, DataGone)
            if not mendable or not self._volume.record.inconsistent:
                raise
            if self._unreadable is None:
                remaining = self._volume.maps.remaining
                self._unreadable = Bitmap(
                    remaining.size_bytes, remaining.block_shift, remaining.page_bytes
                )
            self._unreadable.mark(offset, len(buffer))
            if not self._logged_unreadable:
                self._logged_unreadable = True
                text = f"the local replica cannot be read at {offset}: {error}"
                self._volume.note("warning", f"{text}; all such places are resynced")
            return False
        return True


def digests_of(data: bytearray, block_bytes: int) -> bytes:
    """Return the 16-byte BLAKE2b digests of consecutive blocks (the last may be short)."""
    digests = []
    zeroes, zero_digest = _zero_block(block_bytes)
    for start in range(0, len(data), block_bytes):
        block = data[start : start + block_bytes]
        # Most of a sparse volume is zeroes, and comparing costs a fiftieth of hashing.
        known = zero_digest if block == zeroes else None
        digests.append(known or blake2b(block, digest_size=DIGEST_BYTES).digest())
    return b"".join(digests)


@cache
def _zero_block(block_bytes: int) -> tuple[bytes, bytes]:
    zeroes = bytes(block_bytes)
    return zeroes, blake2b(zeroes, digest_size=DIGEST_BYTES).digest()
