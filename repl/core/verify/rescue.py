"""Asking a newcomer for a block before it gets zeroes in its place.

A block can be damaged after it was copied, and the newcomer then has the only good copy. See the
rescue rule in `docs/internals/moves.md`.

The question needs no reservation, so no client waits for it. Only the heal takes one, and only
after the newcomer has shown that it has the block.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from repl.core.model.coverage import spans_of
from repl.core.model.damage import Seen
from repl.core.model.differences import BLOCK_BYTES, Span, blocks_of, overlapping
from repl.core.model.procedure import Awaited, Procedure, Steps
from repl.core.model.verify_jobs import VerifyResult
from repl.core.state.volume_state import Peer, ResyncObserver, VolumeState
from repl.core.verify import pieces
from repl.core.verify.pieces import Aim, PieceOutcome, Pieces
from repl.core.verify.proof import UnitProof, judge
from repl.core.verify.requests import VerifyRequest, VerifyStep, stored_of
from repl.core.verify.state import VerifyState
from repl.core.verify.zeroes import RETRY_S, Zeroes

#: Gets the offsets of the blocks that stay lost, and of those that must not be overwritten.
Rescued = Callable[[set[int], set[int]], None]


class Rescue:
    """The questions to the newcomer, which are asked one at a time."""

    def __init__(
        self,
        volume: VolumeState,
        state: VerifyState,
        zeroes: Zeroes,
        on_started: Callable[[], None],
        on_seen: Callable[[Seen], None],
    ) -> None:
        self._volume = volume
        self._state = state
        self._zeroes = zeroes
        self._on_started = on_started
        self._on_seen = on_seen
        self._procedure = Procedure()
        self._waiting: deque[Steps] = deque()
        #: The resync for which the questions are asked.
        self._source: ResyncObserver | None = None

    @property
    def is_running(self) -> bool:
        """Whether `poll` has work."""
        return self._procedure.is_running or bool(self._waiting)

    def ask(self, newcomer: Peer, lost: list[Span], then: Rescued) -> None:
        """Heal these blocks from the newcomer if it has them. If its resync ends, drop `then`."""
        hello = newcomer.their_hello
        if hello is None or not (hello.verifies and newcomer.keeps_log):
            then(blocks_of(lost), set())
            return
        self._follow_resync()
        self._waiting.append(self._rescue(newcomer, lost, then))
        self._on_started()

    def poll(self) -> None:
        """Go on with the questions."""
        self._follow_resync()
        self._procedure.advance()
        while self._waiting and not self._procedure.is_running:
            self._procedure.start(self._waiting.popleft())
            self._procedure.advance()

    def _follow_resync(self) -> None:
        """Drop the questions of a resync that has ended."""
        extra = self._volume.extra
        source = None if extra is None else extra.source
        if source is not self._source:
            self._source = source
            self._procedure.abort()
            self._waiting.clear()

    def _rescue(self, newcomer: Peer, lost: list[Span], then: Rescued) -> Steps:
        checks = self._zeroes.checks_with(newcomer)
        # The newcomer may answer a verify request before it applies the frames sent earlier.
        # One of those may carry the good block, so the source waits for their acknowledgement.
        sent_seq = newcomer.sent_seq
        yield lambda: newcomer.acked_seq >= sent_seq
        spared: set[int] = set()
        for piece in [each for span in lost for each in pieces.split(span[0], sum(span))]:
            answers: list[VerifyResult] = []
            yield from self._examine(checks, piece, answers)
            here, there = answers
            proof = judge(here, there, is_in_sync=False)
            spared |= blocks_of(spans_of(*piece, proof.good_there | _unproven(proof, here, there)))
            if proof.good_there and checks.replicas.check_term():
                yield from self._heal(checks, piece)
        listed = {at for at in blocks_of(lost) if overlapping(self._state.damaged, at, at + 1)}
        then(listed, spared & listed)

    def _examine(self, checks: Pieces, piece: Span, answers: list[VerifyResult]) -> Steps:
        """Fill `answers` with those of this replica and of the newcomer."""
        request = VerifyRequest(VerifyStep.EXAMINE, *piece, BLOCK_BYTES)
        while True:
            yield checks.replicas.check_term
            checks.replicas.ask_both(request, lambda *both: answers.extend(both))
            yield lambda: bool(answers)
            if not any(each.is_declined or each.error for each in answers):
                return
            answers.clear()
            yield partial(self._is_past, self._volume.now + RETRY_S)

    def _is_past(self, time_s: float) -> bool:
        return self._volume.now >= time_s

    def _heal(self, checks: Pieces, piece: Span) -> Steps:
        outcome: Awaited[PieceOutcome] = Awaited()

        def on_checked(checked: PieceOutcome) -> None:
            if checked.seen is not None:
                self._on_seen(checked.seen.of_leader())
            outcome.set(checked)

        checks.check(piece, Aim(heals=True, is_tentative=True), on_checked)
        yield outcome


def _unproven(proof: UnitProof, here: VerifyResult, there: VerifyResult) -> int:
    """Return the blocks that may be good on the newcomer, although no digest can show that.

    Such a block became unreadable here before it had a digest. It has none, or the mark of a loss,
    which is all zeroes. A block that the newcomer was never sent still has its blank digest.
    """
    unreadable = proof.unreadable_here & ~proof.unreadable_there
    return sum(
        1 << block
        for block in range(unreadable.bit_length())
        if unreadable >> block & 1
        and not any(stored_of(here, block))
        and not any(stored_of(there, block))
    )
