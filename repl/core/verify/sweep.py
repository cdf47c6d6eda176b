"""The leader's pass over the range of a run, from its cursor on, for one term.

Both replicas hash large units while client writes go on. Equal digests settle a unit: a write in
flight can make equal replicas look different, but it hides only a difference that it overwrites.
Every other unit is a suspect, and `Pieces` compares it exactly. A repair visits only the ranges
that are known to differ.

Chunks end in any order, but are reported in ascending order, so that one cursor describes the run.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from repl.core.model.differences import BLOCK_BYTES, Differences, Span, first_behind
from repl.core.model.findings import Run
from repl.core.model.throttle import BURST_S, Throttle, ThrottleSettings
from repl.core.model.verify_jobs import Result
from repl.core.verify import pieces
from repl.core.verify.pair import Pair
from repl.core.verify.pieces import Outcome, Pieces
from repl.core.verify.requests import UNIT_BYTES_MAX, Request, Step

#: One request covers a chunk, and gets a digest for each unit of it.
UNIT_BYTES = UNIT_BYTES_MAX
CHUNK_UNITS = 4
#: The chunks that are read at once, and the pieces that are checked at once.
READS_MAX = 4
CHECKS_MAX = 4
#: The chunks that may wait for an earlier one.
CHUNKS_MAX = 16
#: While clients make requests, one unit is read at a time. A rest follows it that lasts this many
#: times as long as the read, but no longer than `REST_S_MAX`.
REST_FACTOR = 7
REST_S_MAX = 2.0

_NO_LIMIT = ThrottleSettings()


class Listener(Protocol):
    """What a sweep reports to."""

    def on_compared(self, start: int, end: int, left: list[Span]) -> None:
        """The cursor has passed start..end, where the spans `left` differ."""

    def on_repaired(self, offset: int, count_bytes: int) -> None:
        """So many bytes of the piece at `offset` were copied."""

    def on_swept(self) -> None:
        """The cursor has reached the end of the run."""

    def on_sweep_failed(self, reason: str) -> None:
        """The run cannot go on."""


@dataclass(slots=True)
class _Chunk:
    """A range from its first read until it is reported. `pending` counts its reads and checks."""

    start: int
    end: int
    pending: int
    left: list[Span] = field(default_factory=list)


class Sweep:
    """One pass. After an interruption it is over, and a new one begins at the cursor."""

    def __init__(
        self,
        pair: Pair,
        checks: Pieces,
        run: Run,
        known: Differences,
        client_requests: Callable[[], int],
        listener: Listener,
    ) -> None:
        self.is_over = False
        self._pair = pair
        self._pieces = checks
        self._volume = pair.peer.volume
        self._run = run
        self._known = known
        self._listener = listener
        self._position = run.cursor
        self._chunks: deque[_Chunk] = deque()
        self._suspects: deque[tuple[_Chunk, Span]] = deque()
        self._reads = self._checks = 0
        limit = ThrottleSettings(rate_bytes_per_s=run.rate_bytes_per_s)
        self._throttle = Throttle(limit, self._volume.now)
        self._client_requests = client_requests
        self._requests_seen = client_requests()
        #: Whether clients made a request between the ends of the last two reads.
        self._has_clients = False
        self._is_resting = False

    def start(self) -> None:
        """Begin the pass."""
        if self._known:
            # An interrupted pass may have left a repair that reads as equal and is not durable.
            self._is_resting = True
            self._pair.ask_both(Request(Step.SYNC), self._on_synced)
        else:
            self.advance()

    def _on_synced(self, here: Result, there: Result) -> None:
        self.is_over |= here.is_declined or there.is_declined
        self._end_rest()

    def advance(self) -> None:
        """Report the chunks that are done, and start as much work as the limits allow."""
        while not self.is_over and self._chunks and not self._chunks[0].pending:
            chunk = self._chunks.popleft()
            self._listener.on_compared(chunk.start, chunk.end, chunk.left)
        while self._may_start(self._checks, CHECKS_MAX) and self._suspects:
            chunk, span = self._suspects.popleft()
            self._checks += 1
            then = partial(self._on_checked, chunk, span[0], self._volume.now)
            self._pieces.check(span, self._run.source_id, then)
        while self._may_start(self._reads, READS_MAX) and not self._suspects:
            if len(self._chunks) >= CHUNKS_MAX or (span_to_read := self._next()) is None:
                break
            if not self._throttle.may_read(_NO_LIMIT, self._volume.now):
                break
            self._read(*span_to_read)
        if not self.is_over and not self._chunks and self._next() is None:
            self.is_over = True
            self._listener.on_swept()

    def _may_start(self, started: int, limit: int) -> bool:
        if self.is_over or self._is_resting:
            return False
        return not (self._reads or self._checks) if self._has_clients else started < limit

    def _next(self) -> tuple[int, int] | None:
        """Return the start and the end of the next chunk, if there is one."""
        run = self._run
        start, end = self._position, run.end
        if run.source_id:
            if (difference := first_behind(self._known, start)) is None:
                return None
            start, end = max(start, difference.start), min(end, difference.end)
        longest = UNIT_BYTES if self._has_clients else UNIT_BYTES * CHUNK_UNITS
        if run.rate_bytes_per_s:
            burst_blocks = int(run.rate_bytes_per_s * BURST_S) // BLOCK_BYTES
            longest = min(longest, max(1, burst_blocks) * BLOCK_BYTES)
        return (start, min(end, start + longest)) if start < end else None

    def _read(self, start: int, end: int) -> None:
        chunk = _Chunk(start, end, pending=1)
        self._chunks.append(chunk)
        self._position = end
        self._reads += 1
        self._throttle.spent(end - start)
        request = Request(Step.DIGEST, start, end - start, UNIT_BYTES)
        self._pair.ask_both(request, partial(self._on_read, chunk, self._volume.now))

    def _on_read(self, chunk: _Chunk, began_s: float, here: Result, there: Result) -> None:
        self.is_over |= here.is_declined or there.is_declined
        if self.is_over:
            return
        differing, bad_here, bad_there = pieces.compare(here.data, there.data)
        for unit, start in enumerate(range(chunk.start, chunk.end, UNIT_BYTES)):
            if (differing | bad_here | bad_there) >> unit & 1:
                spans = pieces.split(start, min(start + UNIT_BYTES, chunk.end))
                self._suspects += [(chunk, span) for span in spans]
                chunk.pending += len(spans)
        if hole_end := min(here.hole_end, there.hole_end):
            self._throttle.spent(chunk.start - chunk.end)
            self._skip_to(hole_end)
        self._reads -= 1
        self._end_work(chunk, began_s)

    def _skip_to(self, hole_end: int) -> None:
        """Pass over the rest of a hole that both replicas have."""
        end = min(hole_end - hole_end % BLOCK_BYTES, self._run.end)
        if end > self._position:
            self._chunks.append(_Chunk(self._position, end, pending=0))
            self._position = end

    def _on_checked(self, chunk: _Chunk, offset: int, began_s: float, outcome: Outcome) -> None:
        if self.is_over:
            return
        if outcome.repaired_bytes:
            self._listener.on_repaired(offset, outcome.repaired_bytes)
        if not outcome.is_complete:
            self.is_over = True
            if outcome.error:
                self._listener.on_sweep_failed(outcome.error)
            return
        chunk.left += outcome.left
        self._checks -= 1
        self._end_work(chunk, began_s)

    def _end_work(self, chunk: _Chunk, began_s: float) -> None:
        """Count a read or a check as done, and make way for clients if there are any.

        A repair does not make way. The data stays bad until it ends, and it mostly waits for syncs.
        """
        chunk.pending -= 1
        if not self._is_resting and not self._run.source_id:
            seen, self._requests_seen = self._requests_seen, self._client_requests()
            self._has_clients = seen != self._requests_seen
        if self._has_clients and not self._is_resting:
            self._is_resting = True
            rest_s = min((self._volume.now - began_s) * REST_FACTOR, REST_S_MAX)
            self._pair.replica.wake(rest_s, self._end_rest)
        self.advance()

    def _end_rest(self) -> None:
        self._is_resting = False
        if not self.is_over and self._pair.check_term():
            self.advance()
