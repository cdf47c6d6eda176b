"""Carrying out the jobs of a verify or a repair.

Reads run in threads of their own and bypass the `DiskQueue`, so no client request waits behind one.
The core knows which reads may overlap a write. A repair's write does go through the queue, which
orders it before every later write to its range.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Protocol

from nbdserver.disk.queue import DiskQueue, Io
from nbdserver.disk.threads import Done
from repl.core.model.differences import Span
from repl.core.model.findings import Findings
from repl.core.model.verify_jobs import (
    UNREADABLE,
    Digest,
    Exempt,
    Keep,
    Read,
    Result,
    VerifyJob,
    Wake,
    Write,
)
from repl.store.backing import Backing, is_bad_sector, is_no_space
from repl.store.uncached import READ_BYTES_MAX, digest_of, digest_of_zeroes


class Host(Protocol):
    """The clock, threads and files that the jobs need. Each callback runs in a turn of its own."""

    def in_thread(self, work: Callable[[], Result], done: Done[Result]) -> None: ...
    def after(self, delay_s: float, action: Callable[[], None]) -> None: ...
    def hole_end(self, offset: int) -> int: ...
    def read(self, offset: int, length: int) -> memoryview: ...
    def exempt(self, spans: list[Span]) -> None: ...
    def keep(self, findings: Findings) -> None: ...


class VerifyJobs:
    """An executor of `VerifyJob`s. An error other than a bad sector or a full disk is `failed`."""

    def __init__(
        self,
        host: Host,
        backing: Backing,
        disk: DiskQueue,
        done: Callable[[int, Result], None],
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
            elif isinstance(job, Read):
                host.in_thread(partial(self._read, job), partial(self._on_read, job.number))
            elif isinstance(job, Write):
                start, end = job.spans[0][0], sum(job.spans[-1])
                work = partial(self._write, job)
                self._disk.call(start, end - start, work, self._on_written, job, changes=True)
            elif isinstance(job, Wake):
                host.after(job.delay_s, partial(self._done, job.number, Result()))
            elif isinstance(job, Exempt):
                host.exempt(job.spans)
            elif isinstance(job, Keep):
                host.keep(job.findings)
            else:
                host.after(0.0, partial(self._failed, job.reason))

    def _digest(self, job: Digest) -> Result:
        end, hole_end = job.offset + job.length, self._host.hole_end(job.offset)
        # The blocks of a piece take one read, unless one of them is bad.
        is_piece = job.unit_bytes < job.length <= READ_BYTES_MAX and hole_end < end
        piece = self._try(job.offset, end) if is_piece else None
        digests = []
        for start in range(job.offset, end, job.unit_bytes):
            stop = min(start + job.unit_bytes, end)
            if piece is not None:
                digests.append(digest_of(piece[start - job.offset : stop - job.offset]))
            elif stop <= hole_end:
                digests.append(digest_of_zeroes(stop - start))
            else:
                data = self._try(start, stop)
                digests.append(UNREADABLE if data is None else digest_of(data))
        return Result(b"".join(digests), hole_end if hole_end >= end else 0)

    def _try(self, start: int, end: int) -> memoryview | None:
        """Return the content of a range, or None if it has a bad sector."""
        try:
            return self._host.read(start, end - start)
        except OSError as error:
            if not is_bad_sector(error):
                raise
            return None

    def _read(self, job: Read) -> Result:
        parts = []
        for offset, length in job.spans:
            if (data := self._try(offset, offset + length)) is None:
                return Result(error=f"byte {offset} cannot be read")
            parts.append(bytes(data))
        return Result(b"".join(parts))

    def _on_read(self, number: int, result: Result | None, error: Exception | None) -> None:
        if result is not None:
            self._done(number, result)
        else:
            assert isinstance(error, OSError), error
            self._failed(f"read for a verify: {error}")

    def _write(self, job: Write) -> None:
        data = memoryview(job.data)
        for offset, length in job.spans:
            if job.is_mend:
                self._backing.rewrite(data[:length], offset)
            else:
                self._backing.pwritev([data[:length]], offset)
            data = data[length:]

    def _on_written(self, io: Io) -> None:
        assert isinstance(io.context, Write)
        if io.error is None:
            self._done(io.context.number, Result())
        elif is_no_space(io.error):
            self._done(io.context.number, Result(error="no space is left for its replica"))
        else:
            self._failed(f"write for a repair: {io.error}")
