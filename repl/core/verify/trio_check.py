"""The exact comparison of a piece on three replicas that are in sync, and the copying of blocks.

One reservation holds for all three. Any replica can supply any other, through the primary.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial, reduce
from itertools import permutations
from typing import NamedTuple

from repl.core.model.damage import Seen
from repl.core.model.differences import Span
from repl.core.model.verify_jobs import VerifyResult
from repl.core.verify.pieces import Aim, Check, PieceOutcome
from repl.core.verify.proof import TrioProof, beyond_doubt, judge, judge_three, stored_form
from repl.core.verify.replicas import Replicas
from repl.core.verify.requests import VerifyRequest, VerifyStep, span_bytes
from repl.core.verify.trio import HERE, PLACES, Trio


class _Copy(NamedTuple):
    """Blocks, as a mask, that go from the replica at one place to that at another."""

    step: VerifyStep
    source: int
    target: int
    blocks: int


class TrioCheck(Check):
    """One piece: reserve, compare, and after each copy compare again."""

    def __init__(
        self, replicas: Replicas, span: Span, aim: Aim, end: Callable[[PieceOutcome], None]
    ) -> None:
        super().__init__(replicas, span, aim, end)
        assert isinstance(replicas, Trio)
        self._trio = replicas
        #: The place of the replica that an operator's repair keeps.
        self._kept = replicas.node_ids.index(aim.source_id) if aim.source_id else None
        #: The blocks of which a copy was tried, by its step and its target. None is repeated.
        self._tried: defaultdict[tuple[VerifyStep, int], int] = defaultdict(int)
        self._has_saved = False
        #: The blocks that a heal has written, by place.
        self._healed = [0 for _ in PLACES]

    def _compare(self) -> None:
        if not self.is_over:
            self._trio.ask_all(self._examination(), self._on_compared, self._on_two_answered)

    def _on_two_answered(self, answers: dict[int, VerifyResult]) -> None:
        """Add what two replicas prove to `healable`, because the third may never answer."""
        if self.is_over or HERE not in answers:
            return
        other = max(answers)
        proof = judge(answers[HERE], answers[other], is_in_sync=True)
        blocks = proof.damaged_here & proof.good_there | proof.damaged_there & proof.good_here
        node_ids = self._trio.node_ids[HERE], self._trio.node_ids[other]
        seen = Seen(self._offset, self._offset + self._length, node_ids, self._spans(blocks))
        for node_id, damaged in zip(
            node_ids, (proof.damaged_here, proof.damaged_there), strict=True
        ):
            seen.damaged[node_id] = self._spans(damaged)
        self.healable += map(seen.within, self._spans(blocks & ~self._chosen))

    def _on_compared(self, answers: list[VerifyResult]) -> None:
        if not self._goes_on(*answers):
            return
        proof = judge_three(answers)
        self._last_seen = partial(self._seen, proof)
        if self._kept is not None:
            self._limit_repair(answers[self._kept], proof.damaged[self._kept], proof.unequal)
        damaged = reduce(int.__or__, proof.damaged)
        self._note_healable(damaged & proof.good_anywhere, lambda: self._seen(proof))
        self._condemn(proof)
        if self.is_over:
            return
        if self._aim.fetches:
            self._fetch(proof)
            return
        if (overruled := self._overruled(proof)) and not self._has_saved:
            self._has_saved = True
            self._trio.ask_all(self._request(VerifyStep.SAVE, overruled), self._on_saved)
            return
        for copy in self._copies(proof):
            blocks = copy.blocks & ~self._tried[copy.step, copy.target]
            if blocks and self._may_copy(copy.step):
                self._begin_copy(copy._replace(blocks=blocks))
                return
        kept = self._still_listed(answers, proof.unequal, proof.good)
        self._note_lost(proof, proof.damaged[HERE] | kept[HERE])
        if self._aim.on_concluded is not None:
            self._conclude(self._seen(proof), answers[HERE], proof.good_anywhere)
            return
        if any(answer.stored for answer in answers):
            self._adopt(proof, answers[HERE])
        self._once_accepted(partial(self._complete, proof))

    def _condemn(self, proof: TrioProof) -> None:
        """Keep the condemnation rule."""
        undoubted = beyond_doubt(proof.answers, proof.unequal)
        lost = undoubted
        for place in PLACES:
            lost &= proof.unusable(place)
        accepted = proof.damaged[HERE] & ~proof.unequal & self._chosen
        for place, answer in enumerate(proof.answers):
            unprotected = self._unprotected(answer, good=proof.good_anywhere, undoubted=undoubted)
            request = self._sentence(
                answer,
                damaged=proof.damaged[place],
                unreadable=proof.unreadable[place],
                wrong=lost | unprotected,
                accepted=accepted,
            )
            if request is not None and not self.is_over:
                self._trio.ask_one(place, request, lambda _result: None)

    def _overruled(self, proof: TrioProof) -> int:
        """Return the good blocks that an operator's repair replaces with proven damage."""
        if self._kept is None:
            return 0
        return proof.damaged[self._kept] & proof.good_anywhere & self._chosen

    def _on_saved(self, answers: list[VerifyResult]) -> None:
        if self._goes_on(*answers):
            self._compare()

    # Copies.

    def _copies(self, proof: TrioProof) -> Iterator[_Copy]:
        """Yield the copies that the aim calls for, the most urgent first."""
        kept = self._kept
        if kept is not None:
            # The operator's choice also holds for a block that only a damaged replica can read.
            for target in PLACES:
                blocks = proof.unreadable[target] & ~proof.unreadable[kept] & self._chosen
                yield _Copy(VerifyStep.MEND, kept, target, blocks)
        for source, target in permutations(PLACES, 2):
            blocks = proof.unreadable[target] & ~proof.unusable(source)
            yield _Copy(VerifyStep.MEND, source, target, blocks)
        if self._aim.heals:
            for source, target in permutations(PLACES, 2):
                blocks = proof.damaged[target] & proof.good[source]
                yield _Copy(VerifyStep.HEAL, source, target, blocks)
        if kept is not None:
            for target in PLACES:
                blocks = proof.differing(kept, target) & self._chosen
                yield _Copy(VerifyStep.REPAIR, kept, target, blocks)

    def _begin_copy(self, copy: _Copy) -> None:
        self._tried[copy.step, copy.target] |= copy.blocks
        read = self._request(VerifyStep.READ, copy.blocks)
        if copy.step is not VerifyStep.MEND:
            # A READ marks the blocks for the next backup, which the remaining replica may make.
            (remaining,) = set(PLACES) - {copy.source, copy.target}
            self._trio.ask_one(remaining, read, lambda _result: None)
        self._trio.ask_one(copy.source, read, partial(self._on_read, copy))

    def _on_read(self, copy: _Copy, result: VerifyResult) -> None:
        if not self._goes_on(result):
            return
        if result.error:
            self._compare()
            return
        assert self.reservation.epoch >= 0, "a repair without a reservation"
        write = self._request(copy.step, copy.blocks, result.data)
        self._trio.ask_one(copy.target, write, partial(self._on_written, copy, write), copy.source)

    def _on_written(self, copy: _Copy, write: VerifyRequest, result: VerifyResult) -> None:
        if not self._goes_on(result):
            return
        if result.error:
            self._fail_to_write(self._trio.name_of(copy.target), result.error)
            return
        if copy.step is not VerifyStep.MEND:
            self.outcome.repaired_bytes += span_bytes(write.spans)
        if copy.step is VerifyStep.HEAL:
            self._healed[copy.target] |= copy.blocks
        self._compare()

    # A read of damaged blocks.

    def _fetch(self, proof: TrioProof) -> None:
        """Read elsewhere what is damaged here, or differs and is not proven to be good here."""
        supplied = 0
        doubted = 0
        reads: list[tuple[int, int]] = []
        for place in PLACES:
            unproven = proof.differing(HERE, place) & ~proof.judged
            doubted |= unproven
            # The read that follows may succeed, and return the damage.
            unread = proof.unreadable[HERE] & ~proof.unusable(place)
            if blocks := (proof.damaged[HERE] & proof.good[place] | unproven | unread) & ~supplied:
                reads.append((place, blocks))
                supplied |= blocks
        self._note_lost(proof, proof.damaged[HERE] & ~supplied)

        def read_next() -> None:
            if reads:
                place, blocks = reads.pop()
                request = self._request(VerifyStep.READ, blocks)
                self._trio.ask_one(place, request, partial(on_read, blocks))
            else:
                self._complete(proof, is_certain=not doubted)

        def on_read(blocks: int, result: VerifyResult) -> None:
            if self._goes_on(result):
                self._take_patches(blocks, result)
                read_next()

        read_next()

    # The end.

    def _note_lost(self, proof: TrioProof, damaged: int) -> None:
        certain = beyond_doubt(proof.answers, proof.unequal)
        self.outcome.lost = self._spans(damaged & certain | proof.unsupplied(HERE))

    def _adopt(self, proof: TrioProof, here: VerifyResult) -> None:
        """Have the digests stored that the replicas lack. The reservation keeps them true."""
        accepted = proof.damaged[HERE] & ~proof.unequal & self._chosen
        self._has_accepted = bool(accepted)
        proof.damaged = [blocks & ~accepted for blocks in proof.damaged]
        for blocks, digests in (
            (proof.adoptable & ~accepted, proof.expected),
            (accepted, stored_form(here.data)),
        ):
            if blocks and not self.is_over:
                request = self._request(VerifyStep.ADOPT, blocks, digests)
                self._trio.ask_all(request, lambda _answers: None)

    def _complete(self, proof: TrioProof, *, is_certain: bool = True) -> None:
        if self.is_over:
            return
        self.outcome.seen = self._seen(proof) if is_certain else None
        self.outcome.is_readable_here = not proof.unreadable[HERE]
        self.outcome.is_complete = True
        self._finish()

    def _seen(self, proof: TrioProof) -> Seen:
        node_ids = self._trio.node_ids
        seen = Seen(self._offset, self._offset + self._length, node_ids, self._spans(proof.unequal))
        kept = self._still_listed(proof.answers, proof.unequal, proof.good)
        for place, node_id in enumerate(node_ids):
            damaged = proof.damaged[place] | proof.unsupplied(place) | kept[place]
            seen.damaged[node_id] = self._spans(damaged)
            seen.healed[node_id] = self._spans(self._healed[place] & ~damaged)
        return seen
