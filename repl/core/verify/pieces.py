"""The exact comparison of a small piece of the volume, and the copying of its blocks.

A piece is reserved first. The reservation is granted when all earlier writes to it are applied on
both replicas, and later writes wait for it. So both replicas stand still there: a block that
differs is a real difference, and a copy holds every acknowledged write.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from repl.core.model.differences import BLOCK_BYTES, Span
from repl.core.model.liveness import SYNC_TIMEOUT_FACTOR
from repl.core.model.verify_jobs import UNREADABLE, Result
from repl.core.replication.writes import ClientWrites, Reservation
from repl.core.verify.pair import Pair
from repl.core.verify.requests import PIECE_BYTES_MAX, Request, Step, span_bytes, spans_of
from repl.core.wire import DIGEST_BYTES

PIECE_BYTES = PIECE_BYTES_MAX


@dataclass(slots=True)
class Outcome:
    """What the check of a piece has found and done."""

    #: False if it was interrupted. Only `is_declined`, `repaired_bytes` and `error` count then.
    is_complete: bool = False
    #: A node declined a request of the check, for example because it is changing its role.
    is_declined: bool = False
    #: The blocks that still differ, or that a replica cannot read.
    left: list[Span] = field(default_factory=list)
    is_readable_here: bool = False
    repaired_bytes: int = 0
    #: Why a block could not be written.
    error: str = ""


class Pieces:
    """The checks of pieces that are in flight on the leader."""

    def __init__(self, pair: Pair, writes: ClientWrites) -> None:
        self._pair = pair
        self._writes = writes
        self._volume = pair.peer.volume
        #: Each check, and when it began.
        self._checks: dict[_Check, float] = {}

    def __len__(self) -> int:
        return len(self._checks)

    def check(self, span: Span, source_id: int, then: Callable[[Outcome], None]) -> None:
        """Compare a piece, and rewrite the blocks that only one replica can read.

        With `source_id`, also copy the blocks that differ from that node's replica.
        """

        def end(outcome: Outcome) -> None:
            del self._checks[check]
            self._writes.release(check.reservation)
            then(outcome)

        check = _Check(self._pair, span, source_id, end)
        self._checks[check] = self._volume.now
        self._writes.reserve(check.reservation)

    def abort(self) -> None:
        """End all checks, because the term has ended."""
        checks = list(self._checks)
        for check in checks:
            check.is_over = True  # releasing one reservation may grant the next
        for check in checks:
            check.end(check.outcome)

    def tick(self) -> None:
        """End the term if clients may have waited for a reservation as long as for a lost peer.

        A disk can take many seconds to give up on a bad sector, so a check that holds no write back
        gets as long as a sync.
        """
        volume = self._volume
        held_s = volume.now - min(self._checks.values(), default=volume.now)
        factor = 1 if self._writes.has_blocked_write else SYNC_TIMEOUT_FACTOR
        if held_s > factor * volume.timeouts.peer_timeout_s:
            self._pair.end_term()


class _Check:
    """One piece: reserve, compare, and after each copy compare again."""

    def __init__(
        self, pair: Pair, span: Span, source_id: int, end: Callable[[Outcome], None]
    ) -> None:
        self._pair = pair
        self._offset, self._length = span
        self._source_id = source_id
        #: The kinds of copy that were made: (step, whether to the peer). None is repeated.
        self._tried: set[tuple[Step, bool]] = set()
        self.end = end
        self.outcome = Outcome()
        self.is_over = False
        self.reservation = Reservation(self._offset, self._length, self._compare)

    def _compare(self) -> None:
        if not self.is_over:
            request = Request(Step.DIGEST, self._offset, self._length, BLOCK_BYTES)
            self._pair.ask_both(request, self._on_compared)

    def _goes_on(self, *results: Result) -> bool:
        if not self.is_over and any(result.is_declined for result in results):
            self.outcome.is_declined = True
            self._finish()
        return not self.is_over

    def _finish(self) -> None:
        self.is_over = True
        self.end(self.outcome)

    def _on_compared(self, here: Result, there: Result) -> None:
        if not self._goes_on(here, there):
            return
        differing, bad_here, bad_there = compare(here.data, there.data)
        copies = {(Step.MEND, False): self._current_there(bad_here & ~bad_there)}
        if self._pair.peer.is_established:
            copies[Step.MEND, True] = bad_there & ~bad_here
        if self._source_id:
            copies[Step.REPAIR, self._source_id != self._pair.peer.node_id] = differing
        for (step, to_peer), mask in copies.items():
            if mask and (step, to_peer) not in self._tried:
                self._tried.add((step, to_peer))
                read = Request(Step.READ, self._offset, self._length, mask)
                then = partial(self._on_read, step, to_peer, mask)
                self._pair.ask(read, then, is_remote=not to_peer)
                return
        self.outcome.left = spans_of(self._offset, self._length, differing | bad_here | bad_there)
        self.outcome.is_readable_here = not bad_here
        self.outcome.is_complete = True
        self._finish()

    def _current_there(self, mask: int) -> int:
        """Return those of the blocks that the peer may supply. A resync's target lacks some."""
        source = self._pair.peer.source
        if source is None:
            return mask
        for unit in range(mask.bit_length()):
            offset = self._offset + unit * BLOCK_BYTES
            if mask >> unit & 1 and not source.target_has(offset, BLOCK_BYTES):
                mask ^= 1 << unit
        return mask

    def _on_read(self, step: Step, to_peer: bool, mask: int, result: Result) -> None:
        if not self._goes_on(result):
            return
        if result.error:
            self._compare()
            return
        assert self.reservation.epoch >= 0, "a repair without a reservation"
        write = Request(step, self._offset, self._length, mask, result.data)
        self._pair.ask(write, partial(self._on_written, write, to_peer), is_remote=to_peer)

    def _on_written(self, write: Request, to_peer: bool, result: Result) -> None:
        if not self._goes_on(result):
            return
        if result.error:
            peer = self._pair.peer
            node = peer.name if to_peer else peer.volume.node
            self.outcome.error = f"{node} cannot write at byte {self._offset}: {result.error}"
            self._finish()
            return
        if write.step is Step.REPAIR:
            self.outcome.repaired_bytes = span_bytes(write.spans)
        self._compare()


def compare(here: bytes, there: bytes) -> tuple[int, int, int]:
    """Return masks of the units that are readable and differ, and unreadable here, and there."""
    differing = bad_here = bad_there = 0
    for unit, start in enumerate(range(0, len(here), DIGEST_BYTES)):
        mine, theirs = here[start : start + DIGEST_BYTES], there[start : start + DIGEST_BYTES]
        bad_here |= (mine == UNREADABLE) << unit
        bad_there |= (theirs == UNREADABLE) << unit
        differing |= (mine != theirs) << unit
    return differing & ~(bad_here | bad_there), bad_here, bad_there


def split(start: int, end: int) -> list[Span]:
    """Return the pieces that make up a range."""
    return [(at, min(PIECE_BYTES, end - at)) for at in range(start, end, PIECE_BYTES)]
