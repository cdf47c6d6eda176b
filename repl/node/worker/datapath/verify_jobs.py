"""Carrying out the jobs of a verify or a repair.

Reads run in threads of their own and bypass the `DiskQueue`, so no client request waits behind one.
The core knows which reads may overlap a write. A repair's write does go through the queue, which
orders it before every later write to its range.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from typing import Protocol

from nbdserver.disk.queue import DiskQueue, Io
from nbdserver.disk.threads import Done
from repl.core.model.differences import BLOCK_BYTES, Span
from repl.core.model.verify_jobs import (
    UNREADABLE,
    CheckedBlocks,
    Digest,
    DigestOffer,
    Exempt,
    Keep,
    ReadBlocks,
    StoreDigests,
    VerifyJob,
    VerifyResult,
    Wake,
    WriteBlocks,
)
from repl.core.model.verify_results import Results
from repl.disk.replica.backing import Backing, is_bad_sector, is_no_space
from repl.disk.replica.digests import (
    DigestFile,
    Expected,
    stored_digests_of,
    stored_digests_of_zeroes,
)
from repl.disk.replica.uncached import READ_BYTES_MAX, digest_of, digest_of_zeroes


class JobHost(Protocol):
    """The clock, threads and files that the jobs need. Each callback runs in a turn of its own."""

    @property
    def digests(self) -> DigestFile: ...
    def in_thread(self, work: Callable[[], VerifyResult], done: Done[VerifyResult]) -> None: ...
    def after(self, delay_s: float, action: Callable[[], None]) -> None: ...
    def hole_end(self, offset: int) -> int: ...
    def read(self, offset: int, length: int) -> memoryview: ...
    def exempt(self, spans: list[Span]) -> None: ...
    def keep(self, results: Results, then: Callable[[str], None]) -> None: ...


class _Check:
    """The comparison of the units of one job with their stored digests."""

    def __init__(self, expected: Expected, makes_offers: bool) -> None:
        self._expected, self._makes_offers = expected, makes_offers
        self._contradicted = 0
        self._offers: list[DigestOffer] = []

    def add(self, offset: int, length: int, digest: bytes, data: memoryview | None) -> None:
        """Check a unit with this digest. `data` is None for a hole."""
        expected = self._expected
        if not self._makes_offers:
            return  # the core compares the blocks of a piece itself
        if digest == digest_of_zeroes(length):
            data = None

        @cache
        def of_blocks() -> bytes:
            return stored_digests_of_zeroes(length) if data is None else stored_digests_of(data)

        first, every = (
            (offset - expected.offset) // BLOCK_BYTES,
            (1 << -(-length // BLOCK_BYTES)) - 1,
        )
        self._contradicted |= expected.contradicted(offset, length, digest, of_blocks) << first
        if ~expected.valid >> first & every:
            self._offers.append(
                DigestOffer(offset, length, digest, b"" if data is None else of_blocks())
            )

    def result(self) -> CheckedBlocks:
        expected = self._expected
        return CheckedBlocks(expected.digests, expected.valid, self._contradicted, self._offers)


class VerifyJobs:
    """An executor of `VerifyJob`s. An error other than a bad sector or a full disk is `failed`."""

    def __init__(
        self,
        host: JobHost,
        backing: Backing,
        disk: DiskQueue,
        done: Callable[[int, VerifyResult], None],
        failed: Callable[[str], None],
    ) -> None:
        self._host = host
        self._backing = backing
        self._disk = disk
        self._done = done
        self._failed = failed

    def carry_out(self, jobs: list[VerifyJob]) -> None:
        """Start a turn's jobs. Call it before that turn's commit and other disk work."""
        host = self._host
        for job in jobs:
            if isinstance(job, Digest):
                host.in_thread(partial(self._digest, job), partial(self._on_read, job.number))
            elif isinstance(job, StoreDigests):
                host.in_thread(partial(self._store, job), partial(self._on_read, job.number))
            elif isinstance(job, ReadBlocks):
                host.in_thread(partial(self._read, job), partial(self._on_read, job.number))
            elif isinstance(job, WriteBlocks):
                start, end = job.spans[0][0], sum(job.spans[-1])
                if not job.is_mend:
                    self._backing.expect_writes(job.spans)
                work = partial(self._write, job)
                self._disk.call(start, end - start, work, self._on_written, job, changes=True)
            elif isinstance(job, Wake):
                host.after(job.delay_s, partial(self._done, job.number, VerifyResult()))
            elif isinstance(job, Exempt):
                host.exempt(job.spans)
            elif isinstance(job, Keep):
                host.keep(job.results, partial(self._on_kept, job))
            else:
                host.after(0.0, partial(self._failed, job.reason))

    def _on_kept(self, job: Keep, error: str) -> None:
        if job.number is not None:
            self._done(job.number, VerifyResult(error=error))

    def _digest(self, job: Digest) -> VerifyResult:
        end, hole_end = job.offset + job.length, self._host.hole_end(job.offset)
        # The blocks of a piece take one read, unless one of them is bad.
        is_piece = job.unit_bytes < job.length <= READ_BYTES_MAX and hole_end < end
        piece = self._try(job.offset, end) if is_piece else None
        check = job.cover and _Check(self._host.digests.expected(job.cover), job.makes_offers)
        digests = []
        for start in range(job.offset, end, job.unit_bytes):
            stop, data = min(start + job.unit_bytes, end), None
            if piece is not None:
                data = piece[start - job.offset : stop - job.offset]
            elif stop > hole_end and (data := self._try(start, stop)) is None:
                digests.append(UNREADABLE)
                continue
            digests.append(digest_of_zeroes(stop - start) if data is None else digest_of(data))
            if check:
                check.add(start, stop - start, digests[-1], data)
        if job.cover is not None:
            hole_end = 0 if job.cover.may_accuse_hole else min(hole_end, job.cover.untabled_end)
        checked = check.result() if check else None
        return VerifyResult(b"".join(digests), hole_end if hole_end >= end else 0, checked=checked)

    def _store(self, job: StoreDigests) -> VerifyResult:
        try:
            self._host.digests.store(job)
        except OSError as error:
            return VerifyResult(error=error.strerror or str(error))
        return VerifyResult()

    def _try(self, start: int, end: int) -> memoryview | None:
        """Return the content of a range, or None if it has a bad sector."""
        try:
            return self._host.read(start, end - start)
        except OSError as error:
            if not is_bad_sector(error):
                raise
            return None

    def _read(self, job: ReadBlocks) -> VerifyResult:
        parts = []
        for offset, length in job.spans:
            if (data := self._try(offset, offset + length)) is None:
                return VerifyResult(error=f"byte {offset} cannot be read")
            parts.append(bytes(data))
        return VerifyResult(b"".join(parts))

    def _on_read(self, number: int, result: VerifyResult | None, error: Exception | None) -> None:
        if result is not None:
            self._done(number, result)
        else:
            assert isinstance(error, OSError), error
            self._failed(f"read for a verify: {error}")

    def _write(self, job: WriteBlocks) -> None:
        data = memoryview(job.data)
        for offset, length in job.spans:
            if job.is_mend:
                self._backing.rewrite(data[:length], offset)
            else:
                self._backing.pwritev([data[:length]], offset)
            data = data[length:]

    def _on_written(self, io: Io) -> None:
        assert isinstance(io.context, WriteBlocks)
        if io.error is None:
            self._done(io.context.number, VerifyResult())
        elif is_no_space(io.error):
            self._done(io.context.number, VerifyResult(error="no space is left for its replica"))
        else:
            self._failed(f"write for a repair: {io.error}")
