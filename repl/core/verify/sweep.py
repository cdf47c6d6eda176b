"""The leader's pass over the range of a run, from its cursor on, for one term.

Both replicas hash large units while client writes go on. Equal digests settle a unit: a write in
flight can make equal replicas look different, but it hides only a difference that it overwrites.
Every other unit is a suspect, and `Pieces` compares it exactly. A unit that differs from its stored
digests is a suspect too. The replicas store the digests of a unit in which they agree. `Trio`
presents the two receivers of three replicas as one peer.

A repair visits only the ranges that are known to differ. But a replica with a full set of condemned
ranges may condemn the good blocks between them, so a repair of that much damage verifies the gaps.

Chunks end in any order, but are reported in ascending order, so that one cursor describes the run.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Protocol

from repl.core.model import condemned
from repl.core.model.damage import Seen
from repl.core.model.differences import (
    BLOCK_BYTES,
    Difference,
    Differences,
    Span,
    first_behind,
    overlapping,
)
from repl.core.model.throttle import BURST_S, Throttle, ThrottleSettings
from repl.core.model.verify_jobs import READS_MAX, VerifyResult
from repl.core.model.verify_results import VerifyRun
from repl.core.verify import pieces, requests
from repl.core.verify.pieces import Aim, PieceOutcome, Pieces
from repl.core.verify.proof import compare
from repl.core.verify.requests import (
    CONTRADICTS,
    HAS_OFFER,
    UNIT_BYTES_MAX,
    VerifyRequest,
    VerifyStep,
)
from repl.core.wire import DIGEST_BYTES

#: One request covers a chunk, and gets a digest for each unit of it.
UNIT_BYTES = UNIT_BYTES_MAX
CHUNK_UNITS = 4
#: The pieces that are checked at once.
CHECKS_MAX = 4
#: With so many ranges of damage, the splits in those pieces can fill the set of condemned ranges.
CROWDED_RANGES = condemned.RANGES_MAX - CHECKS_MAX * pieces.PIECE_BYTES // BLOCK_BYTES // 2
#: The chunks that may wait for an earlier one.
CHUNKS_MAX = 16
#: While clients make requests, one unit is read at a time, and the node's budget sets the rest that
#: follows. In the background, a rest lasts at least this many times as long as the read.
BACKGROUND_REST_FACTOR = 100
#: The same for an urgent read, and only if a client of this volume made a request during it.
URGENT_REST_FACTOR = 50
REST_S_MAX = 2.0

_NO_LIMIT = ThrottleSettings()


class Listener(Protocol):
    """What a sweep reports to."""

    def on_compared(self, seen: Seen) -> None:
        """The cursor has passed this range."""

    def on_damage_seen(self, seen: Seen) -> None:
        """A check has left damage in a piece that is still reserved, ahead of the cursor.

        `on_compared` repeats that damage, but not the blocks that this check has healed. The
        sweep may be over, because its checks outlast it.
        """

    def on_repaired(self, offset: int, count_bytes: int) -> None:
        """So many bytes of the piece at `offset` were copied."""

    def on_swept(self) -> None:
        """The cursor has reached the end of the run."""

    def on_sweep_failed(self, reason: str) -> None:
        """The run cannot go on."""


@dataclass(frozen=True, slots=True)
class InBackground:
    """What a sweep needs to know if it is a part of a background pass."""

    #: Tells whether the extent at an offset should not wait long for its digests.
    is_urgent: Callable[[int], bool]
    #: Whether the pass ends with this sweep, and so has all its digests stored at once.
    is_last: bool


@dataclass(slots=True)
class _Chunk:
    """A range from its first read until it is reported. `pending` counts its reads and checks."""

    seen: Seen
    pending: int
    is_urgent: bool = False


class Sweep:
    """One pass. After an interruption it is over, and a new one begins at the cursor.

    With `only`, it visits just these ranges. With `background`, it makes more way for clients.
    """

    def __init__(
        self,
        checks: Pieces,
        run: VerifyRun,
        client_requests: Callable[[], int],
        listener: Listener,
        only: Differences | None = None,
        *,
        background: InBackground | None = None,
    ) -> None:
        self.is_over = False
        self._replicas = checks.replicas
        self.checks = checks
        self._volume = self._replicas.volume
        self._run = run
        self._aim = Aim(run.source_id, run.heals)
        self._only = only
        #: The parts of `_only` that a repair merely verifies.
        self._gaps: Differences = ()
        if only and run.source_id and self._is_crowded():
            self._gaps = _gaps_between(only)
            self._only = tuple(sorted([*only, *self._gaps]))
        self._background = background
        self._listener = listener
        self._position = run.cursor
        self._chunks: deque[_Chunk] = deque()
        self._suspects: deque[tuple[_Chunk, Span]] = deque()
        self._reads = self._checks = 0
        limit = ThrottleSettings(rate_bytes_per_s=run.rate_bytes_per_s)
        self._throttle = Throttle(limit, self._volume.now)
        self._client_requests = client_requests
        self._requests_seen = client_requests()
        #: Their number when the last read or check began.
        self._requests_before = self._requests_seen
        #: Whether clients made a request between the ends of the last two reads.
        self._has_clients = background is not None
        self._is_resting = self._is_ending = False

    def _is_crowded(self) -> bool:
        replica = self._replicas.replica
        lists = [replica.state.damaged, *(each.ranges for each in replica.results().damage)]
        return max(map(len, lists)) >= CROWDED_RANGES

    def _aim_at(self, offset: int) -> Aim:
        return Aim() if overlapping(self._gaps, offset, offset + 1) else self._aim

    def start(self, *, has_known_ranges: bool) -> None:
        """Begin the pass."""
        if has_known_ranges:
            # An interrupted pass may have left a repair that reads as equal and is not durable.
            self._is_resting = True
            self._replicas.ask_both(VerifyRequest(VerifyStep.SYNC), self._on_synced)
        else:
            self.advance()

    def on_noted(self, seen: Seen) -> None:
        """Take the result of another check, which the report of an older read must not undo."""
        for chunk in self._chunks:
            chunk.seen.update(seen)

    def _on_synced(self, here: VerifyResult, there: VerifyResult) -> None:
        self.is_over |= here.is_declined or there.is_declined
        self._end_rest()

    def _piece_bytes(self) -> int:
        """Return the size of a piece whose repair delays no ping, with `CHECKS_MAX` in flight."""
        sizes = (self._volume.link_load.piece_bytes(peer.name) for peer in self._replicas.others)
        return min(sizes, default=pieces.PIECE_BYTES)

    def _may_outvote(self, start: int, end: int) -> bool:
        """Return whether new digests of a range could accuse a replica that is not being read."""
        return self._replicas.lacks_a_replica and bool(overlapping(self._volume.listed, start, end))

    def advance(self) -> None:
        """Report the chunks that are done, and start as much work as the limits allow."""
        while not self.is_over and self._chunks and not self._chunks[0].pending:
            self._listener.on_compared(self._chunks.popleft().seen)
        # Pieces that end out of order would split a condemned range, and so close a gap.
        checks_max = 1 if self._gaps else CHECKS_MAX
        while self._may_start(self._checks, checks_max) and self._suspects:
            chunk, span = self._suspects.popleft()
            self._checks += 1
            self._requests_before = self._client_requests()
            then = partial(self._on_checked, chunk, span[0], self._volume.now)
            self.checks.check(span, self._aim_at(span[0]), then)
        while self._may_start(self._reads, READS_MAX) and not self._suspects:
            if len(self._chunks) >= CHUNKS_MAX or (span_to_read := self._next()) is None:
                break
            if not self._throttle.may_read(_NO_LIMIT, self._volume.now):
                break
            self._read(*span_to_read)
        if not (self.is_over or self._is_ending or self._chunks) and self._next() is None:
            self._is_ending = True
            is_last = self._background is None or self._background.is_last
            if is_last and self._replicas.replica.state.knows_digests:
                self._replicas.ask_both(VerifyRequest(VerifyStep.STORE), self._on_stored)
            else:
                self._on_stored(VerifyResult(), VerifyResult())

    def _on_stored(self, here: VerifyResult, there: VerifyResult) -> None:
        was_over, self.is_over = self.is_over, True
        if not (was_over or here.is_declined or there.is_declined):
            self._listener.on_swept()

    def _may_start(self, started: int, limit: int) -> bool:
        if self.is_over or self._is_resting:
            return False
        return not (self._reads or self._checks) if self._has_clients else started < limit

    def _next(self) -> tuple[int, int] | None:
        """Return the start and the end of the next chunk, if there is one."""
        run = self._run
        start, end = self._position, run.end
        if self._only is not None:
            if (difference := first_behind(self._only, start)) is None:
                return None
            start, end = max(start, difference.start), min(end, difference.end)
        longest = UNIT_BYTES if self._has_clients else UNIT_BYTES * CHUNK_UNITS
        if run.rate_bytes_per_s:
            burst_blocks = int(run.rate_bytes_per_s * BURST_S) // BLOCK_BYTES
            longest = min(longest, max(1, burst_blocks) * BLOCK_BYTES)
        if self._volume.coverage.is_on and start % UNIT_BYTES:
            longest = min(longest, -start % UNIT_BYTES)  # a whole extent is checked fastest
        return (start, min(end, start + longest)) if start < end else None

    def _read(self, start: int, end: int) -> None:
        chunk = _Chunk(Seen(start, end, self._replicas.node_ids), pending=1)
        chunk.is_urgent = self._background is not None and self._background.is_urgent(start)
        self._requests_before = self._client_requests()
        self._chunks.append(chunk)
        self._position = end
        self._reads += 1
        self._throttle.spent(end - start)
        step = VerifyStep.SCAN if self._replicas.replica.state.knows_digests else VerifyStep.DIGEST
        request = VerifyRequest(step, start, end - start, UNIT_BYTES)
        self._replicas.ask_both(request, partial(self._on_read, chunk, request, self._volume.now))

    def _on_read(
        self,
        chunk: _Chunk,
        request: VerifyRequest,
        began_s: float,
        here: VerifyResult,
        there: VerifyResult,
    ) -> None:
        self.is_over |= here.is_declined or there.is_declined
        if self.is_over:
            return
        unequal, end, agreed = compare(here.data, there.data).unequal, chunk.seen.end, b""
        for unit, start in enumerate(range(request.offset, end, UNIT_BYTES)):
            flags = b"".join(each.stored[unit : unit + 1] for each in (here, there))
            if unequal >> unit & 1 or any(each & CONTRADICTS for each in flags):
                spans = pieces.split(start, min(start + UNIT_BYTES, end), self._piece_bytes())
                self._suspects += [(chunk, span) for span in spans]
                chunk.pending += len(spans)
                agreed += bytes(DIGEST_BYTES)
            elif self._may_outvote(start, start + UNIT_BYTES):
                agreed += bytes(DIGEST_BYTES)
            else:
                agreed += here.data[unit * DIGEST_BYTES : (unit + 1) * DIGEST_BYTES]
        hole_end = min(here.hole_end, there.hole_end)
        if hole_end:
            self._throttle.spent(-request.length)
            self._skip_to(hole_end)
        self._reads -= 1
        if self._may_outvote(request.offset, hole_end):
            hole_end = 0
        if any(each & HAS_OFFER for each in here.stored + there.stored):
            self._store(chunk, requests.store_request(request, agreed, hole_end))
        self._end_work(chunk, began_s)

    def _store(self, chunk: _Chunk, request: VerifyRequest) -> None:
        """Have the agreed digests stored. The answer is late only if the file lags behind."""
        is_asking = True

        def on_answered(here: VerifyResult, there: VerifyResult) -> None:
            self.is_over |= here.is_declined or there.is_declined
            chunk.pending -= 1
            if not is_asking:
                self.advance()

        if self._replicas.other is None:
            self._replicas.replica.digests.keep_sole_copies(request.offset)
        chunk.pending += 1
        self._replicas.ask_both(request, on_answered)
        is_asking = False

    def _skip_to(self, hole_end: int) -> None:
        """Pass over the rest of a hole that both replicas have."""
        # A block of the bitmaps is covered only by one read of all of it.
        block_bytes = max(BLOCK_BYTES, 1 << self._volume.coverage.uncovered.block_shift)
        end = min(hole_end - hole_end % block_bytes, self._run.end)
        if end > self._position:
            self._chunks.append(_Chunk(Seen(self._position, end, self._replicas.node_ids), 0))
            self._position = end

    def _on_checked(
        self, chunk: _Chunk, offset: int, began_s: float, outcome: PieceOutcome
    ) -> None:
        if outcome.repaired_bytes and not self.is_over:
            self._listener.on_repaired(offset, outcome.repaired_bytes)
        seen = outcome.seen
        # A partial write would hide this damage before the chunk's other pieces are checked.
        if seen is not None and any(seen.damaged.values()):
            self._listener.on_damage_seen(seen)
        elif seen is not None:
            chunk.seen.add_healed(seen)
        if self.is_over:
            return
        if not outcome.is_complete:
            self.is_over = True
            if outcome.error:
                self._listener.on_sweep_failed(outcome.error)
            return
        assert seen is not None
        chunk.seen.update(seen)
        self._checks -= 1
        # A heal mostly waits for syncs, so it earns no rest.
        self._end_work(chunk, self._volume.now if outcome.repaired_bytes else began_s)

    def _end_work(self, chunk: _Chunk, began_s: float) -> None:
        """Count a read or a check as done, and make way for clients if there are any.

        A repair does not make way. The data stays bad until it ends, and it mostly waits for syncs.
        """
        chunk.pending -= 1
        budget, now_s = self._volume.budget, self._volume.now
        budget.on_work(now_s)
        if self._aim_at(chunk.seen.start).source_id:
            self._has_clients = False
        elif not self._is_resting:
            seen, self._requests_seen = self._requests_seen, self._client_requests()
            self._has_clients = seen != self._requests_seen or budget.has_clients(now_s)
        if self._has_clients and not self._is_resting:
            self._is_resting = True
            piece_s = now_s - began_s
            rest_s = max(budget.rest_after(now_s, piece_s), piece_s * self._rest_factor(chunk))
            self._replicas.replica.wake(min(rest_s, REST_S_MAX), self._end_rest)
        self.advance()

    def _rest_factor(self, chunk: _Chunk) -> int:
        """Return how many times as long as the work that has just ended a rest must last."""
        if self._background is None:
            return 0
        if not chunk.is_urgent:
            return BACKGROUND_REST_FACTOR
        return URGENT_REST_FACTOR if self._client_requests() != self._requests_before else 0

    def _end_rest(self) -> None:
        self._is_resting = False
        if not self.is_over and self._replicas.check_term():
            self.advance()


def _gaps_between(ranges: Differences) -> Differences:
    edges = ((first.end, second.start) for first, second in pairwise(ranges))
    return tuple([Difference(start, end, end - start) for start, end in edges if start < end])
