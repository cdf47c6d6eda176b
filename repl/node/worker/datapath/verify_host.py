"""The threads, descriptor and file that verifying needs in a worker. They are made on first use."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from functools import partial
from typing import Final

from nbdserver.disk.threads import Done, IoThreads
from nbdserver.linux.shortage import retrying
from repl.core.model.coverage import Cover
from repl.core.model.differences import Span
from repl.core.model.verify_jobs import READS_MAX, VerifyResult
from repl.core.model.verify_results import Results
from repl.core.volume import Volume
from repl.disk.delta.files import File
from repl.disk.replica import digests
from repl.disk.replica.digests import Data, DigestFile, Expected
from repl.disk.replica.open import ReplicaFiles
from repl.disk.replica.results_file import ResultsFile
from repl.disk.replica.snapshots.patience import Patience
from repl.disk.replica.uncached import UncachedReader

#: The reads of a verify or a background pass count as ended after a pause of this length.
ENDED_AFTER_S: Final = 3.0


class VerifyHost:
    """The real `verify_jobs.JobHost`. `in_turn` runs its argument in a turn of the data path."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        volume: Volume,
        files: ReplicaFiles,
        in_turn: Callable[[Callable[[], None]], None],
    ) -> None:
        self._loop = loop
        self._volume = volume
        self._files = files
        self._in_turn = in_turn
        self._file: ResultsFile | None = None
        self._digests: DigestFile | None = None
        self._reader: UncachedReader | None = None
        self._reader_lock = threading.Lock()
        self._read_threads: IoThreads | None = None
        self._file_thread: IoThreads | None = None
        self._has_warned = False
        #: A verify waits for the end of a shortage as for a slow disk. It fails no replica.
        self._patience = Patience()
        #: Called between turns when the reads have ended, so that their buffers can be freed.
        self.on_reads_ended: Callable[[], None] = lambda: None
        self._end_timer: asyncio.TimerHandle | None = None

    def open(self, state_dir: str, *, keeps_digests: bool = True) -> None:
        """Give the core the results of the last process. Without this call it does not verify."""
        self._file = ResultsFile(state_dir, self._files.record.node_id)
        results, problem = self._file.load()
        if problem:
            self._volume.note("warning", f"{self._file.path} is ignored: {problem}")
        verification = self._volume.verification
        verification.open(results)
        verification.configure_digests(keeps_digests)
        self._digests = digests.in_state_dir(state_dir, self._volume.name)
        record = self._volume.record
        if not self._digests.open(record.digests_id, record.digests_serial):
            verification.on_digest_file_lost()

    @property
    def digests(self) -> DigestFile:
        assert self._digests is not None
        return self._digests

    def digest_file(self) -> File | None:
        """Return the open digest file, if there is one."""
        return None if self._digests is None else self._digests.file

    def expected(self, cover: Cover) -> Expected:
        """Return the stored digests of a range. Blocks."""
        return self.digests.expected(cover)

    def confirms(self, cover: Cover, data: Data) -> bool:
        """Return True if the data equals its stored digests. Blocks."""
        return self.digests.confirms(cover, data)

    def release_memory(self) -> None:
        """Free the buffers of the threads that read."""
        if self._reader is not None:
            self._reader.release_memory()

    def end_patience(self) -> None:
        """Let the reads fail that wait for a shortage to end."""
        self._patience.is_over = True

    def close(self) -> None:
        """Wait for the threads, and close the descriptor. No other thread may be in `read`."""
        self.end_patience()
        for threads in (self._read_threads, self._file_thread):
            if threads is not None:
                threads.close()
        self._cancel_end_timer()
        if self._reader is not None:
            self._reader.close()
            self._reader = None

    @property
    def is_storing(self) -> bool:
        """Whether results are on their way to the file."""
        return self._file_thread is not None and self._file_thread.pending > 0

    def in_thread(self, work: Callable[[], VerifyResult], done: Done[VerifyResult]) -> None:
        def on_done(result: VerifyResult | None, error: Exception | None) -> None:
            self._cancel_end_timer()
            self._end_timer = self._loop.call_later(ENDED_AFTER_S, self.on_reads_ended)
            self._in_turn(partial(done, result, error))

        self._read_threads = self._read_threads or IoThreads(self._loop, "verify", READS_MAX + 1)
        self._read_threads.run(work, done=on_done)

    def _cancel_end_timer(self) -> None:
        if self._end_timer is not None:
            self._end_timer.cancel()

    def after(self, delay_s: float, action: Callable[[], None]) -> None:
        self._loop.call_later(delay_s, self._in_turn, action)

    def hole_end(self, offset: int) -> int:
        return self._patience.insist(lambda: self._opened().hole_end(offset))

    def read(self, offset: int, length: int) -> memoryview:
        return self._patience.insist(lambda: self._opened().read(offset, length))

    def _opened(self) -> UncachedReader:
        with self._reader_lock:
            self._reader = self._reader or UncachedReader(self._files.backing)
            return self._reader

    def exempt(self, spans: list[Span]) -> None:
        self._files.exempt_from_samples(spans)

    def keep(self, results: Results, then: Callable[[str], None]) -> None:
        assert self._file is not None
        self._file_thread = self._file_thread or IoThreads(self._loop, "results", 1)
        done = partial(self._on_kept, then)
        self._file_thread.run(retrying, self._file.store, results, done=done)

    def _on_kept(self, then: Callable[[str], None], _result: None, error: Exception | None) -> None:
        if error is not None and not self._has_warned:
            text = f"the result of the verify will not survive a restart of this node: {error}"
            self._in_turn(partial(self._volume.note, "warning", text))
        self._has_warned = error is not None
        self._in_turn(partial(then, "" if error is None else repr(error)))
