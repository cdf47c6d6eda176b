"""The rule that decides which replica of a block is damaged.

A valid stored digest describes the content that the block has on every replica that is in sync. So
the digest of one node also judges the other's block. Two valid digests that differ prove nothing.

A condemned copy is damaged even without a digest, and so is each copy that equals it.

Of three replicas, two that agree prove nothing either: one may be a copy of the other's damage.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import reduce

from repl.core.model.coverage import LOSS_MARK, STORED_BYTES
from repl.core.model.verify_jobs import BLANK, UNREADABLE, VerifyResult
from repl.core.verify.requests import condemned_in, stored_of
from repl.core.wire import DIGEST_BYTES


@dataclass(slots=True)
class UnitProof:
    """What is known of the units of a range, as masks. "There" is the peer's replica."""

    #: Both replicas can read the unit, and they differ.
    differing: int = 0
    unreadable_here: int = 0
    unreadable_there: int = 0
    #: The block is not what was written.
    damaged_here: int = 0
    damaged_there: int = 0
    #: The block matches the stored digest.
    good_here: int = 0
    good_there: int = 0
    #: The block's right digest is beyond doubt, and a replica lacks it.
    adoptable: int = 0
    #: The right digest of each block, with zeroes where none is known.
    expected: bytes = b""

    @property
    def unequal(self) -> int:
        """The units that differ, or that a replica cannot read."""
        return self.differing | self.unreadable_here | self.unreadable_there

    def knows(self, answer: VerifyResult) -> int:
        """Return the blocks whose right digest the replica with this answer has stored."""
        return sum(
            (stored_of(answer, block) == self.expected[at : at + STORED_BYTES]) << block
            for block, at in enumerate(range(0, len(self.expected), STORED_BYTES))
        )


def compare(here: bytes, there: bytes) -> UnitProof:
    """Compare the digests of the units of two replicas."""
    proof = UnitProof()
    for unit, start in enumerate(range(0, len(here), DIGEST_BYTES)):
        mine, theirs = here[start : start + DIGEST_BYTES], there[start : start + DIGEST_BYTES]
        proof.unreadable_here |= (mine == UNREADABLE) << unit
        proof.unreadable_there |= (theirs == UNREADABLE) << unit
        proof.differing |= (UNREADABLE != mine != theirs != UNREADABLE) << unit
    return proof


def judge(here: VerifyResult, there: VerifyResult, *, is_in_sync: bool) -> UnitProof:
    """Judge two answers to `VerifyStep.EXAMINE`.

    Unless `is_in_sync`, the peer's replica may be older. Its digests then judge only itself.
    """
    proof = compare(here.data, there.data)
    found_here, found_there = stored_form(here.data), stored_form(there.data)
    condemned_here = condemned_in(here)
    condemned_there = condemned_in(there) if is_in_sync else 0
    for block, at in enumerate(range(0, len(found_here), STORED_BYTES)):
        bit, mine, theirs = (
            1 << block,
            found_here[at:][:STORED_BYTES],
            found_there[at:][:STORED_BYTES],
        )
        each = [stored_of(here, block), *([stored_of(there, block)] if is_in_sync else [])]
        valid = _binding([here, there], block) if is_in_sync else set(each) - {b""}
        is_equal = not proof.unequal & bit
        is_condemned = (condemned_here | condemned_there) & bit
        if is_equal and (mine in valid or not (valid or is_condemned)):
            proof.adoptable |= bit * (set(each) != {mine})
            valid = {mine}
        elif is_equal or len(valid) == 1:
            for_here, for_there = bit & ~proof.unreadable_here, bit & ~proof.unreadable_there
            proof.good_here |= for_here * (mine in valid)
            proof.good_there |= for_there * (theirs in valid)
            proof.damaged_here |= for_here * (mine not in valid)
            proof.damaged_there |= for_there * (theirs not in valid)
            # With it, the damaged node still knows when its peer is away.
            proof.adoptable |= bit * bool(valid and b"" in each)
        elif is_condemned:
            proof.damaged_here |= bit & condemned_here & ~proof.unreadable_here
            proof.damaged_there |= bit & condemned_there & ~proof.unreadable_there
        elif not is_in_sync and stored_of(there, block) not in (b"", theirs):
            proof.damaged_there |= bit & ~proof.unreadable_there  # it must supply nothing
        proof.expected += min(valid, default=bytes(STORED_BYTES))
    assert not proof.good_here & proof.damaged_here and not proof.good_there & proof.damaged_there
    return proof


def _binding(answers: list[VerifyResult], block: int) -> set[bytes]:
    """Return the stored digests of a block that judge every replica.

    The mark of a condemned copy says nothing of a different one, which may have been healed.
    But without any other digest, it judges beside a copy that may be an unrecorded loss.
    """
    binding = {
        digest
        for each in answers
        if (digest := stored_of(each, block))
        and not (digest == LOSS_MARK and condemned_in(each) >> block & 1)
    }
    if binding or not any(stored_of(each, block) for each in answers):
        return binding
    return {LOSS_MARK} if _may_hide_loss(answers, block) else set()


def _may_hide_loss(answers: list[VerifyResult], block: int) -> bool:
    """Return whether a replica that cannot condemn has content for which no other one vouches.

    That may be the zeroes or the older block that it has kept when a copy left the block out.
    """
    unit = slice(block * DIGEST_BYTES, (block + 1) * DIGEST_BYTES)
    vouched = {e.data[unit] for e in answers if e.can_condemn and not condemned_in(e) >> block & 1}
    return any(e.data[unit] not in (UNREADABLE, *vouched) for e in answers if not e.can_condemn)


@dataclass(slots=True)
class TrioProof:
    """What is known of the blocks of a piece on three replicas. Each list has a mask for each."""

    answers: list[VerifyResult]
    unreadable: list[int]
    damaged: list[int]
    good: list[int]
    #: The blocks in which any two replicas differ, or that one cannot read.
    unequal: int = 0
    #: Like the fields of `UnitProof`.
    adoptable: int = 0
    expected: bytes = b""

    @property
    def good_anywhere(self) -> int:
        """The blocks that match the stored digest on some replica."""
        return reduce(int.__or__, self.good)

    @property
    def judged(self) -> int:
        """The blocks for which a stored digest tells good from damaged."""
        return self.good_anywhere | reduce(int.__or__, self.damaged)

    def differing(self, one: int, other: int) -> int:
        """Return the blocks that two replicas can read, and in which they differ."""
        return compare(self.answers[one].data, self.answers[other].data).differing

    def unusable(self, place: int) -> int:
        """Return the blocks that a replica must not supply."""
        return self.unreadable[place] | self.damaged[place]

    def unsupplied(self, place: int) -> int:
        """Return the blocks that a replica cannot read, and that no other can supply."""
        blocks = self.unreadable[place]
        for other in range(len(self.answers)):
            blocks &= self.unusable(other)
        return blocks


def judge_three(answers: list[VerifyResult]) -> TrioProof:
    """Judge the answers of three replicas in sync to `VerifyStep.EXAMINE`."""
    unreadable = [compare(each.data, each.data).unreadable_here for each in answers]
    proof = TrioProof(answers, unreadable, [0 for _ in answers], [0 for _ in answers])
    proof.unequal = reduce(
        int.__or__, (compare(answers[0].data, each.data).unequal for each in answers)
    )
    condemned = [condemned_in(each) for each in answers]
    for block, at in enumerate(range(0, len(answers[0].data), DIGEST_BYTES)):
        bit = 1 << block
        found = [each.data[at : at + STORED_BYTES] for each in answers]
        stored = {stored_of(each, block) for each in answers}
        valid = _binding(answers, block)
        is_equal = not proof.unequal & bit
        wrong = {digest for digest, mask in zip(found, condemned, strict=True) if mask & bit}
        if is_equal and (found[0] in valid or not (valid or wrong)):
            valid = {found[0]}
            if stored != valid:
                proof.adoptable |= bit
        elif is_equal or len(valid) == 1:
            for place, digest in enumerate(found):
                verdicts = proof.good if digest in valid else proof.damaged
                verdicts[place] |= bit & ~unreadable[place]
            if valid and b"" in stored:
                proof.adoptable |= bit
        else:
            for place, digest in enumerate(found):
                proof.damaged[place] |= bit * (digest in wrong) & ~unreadable[place]
        proof.expected += min(valid, default=bytes(STORED_BYTES))
    return proof


def only_condemned(answer: VerifyResult) -> int:
    """Return the condemned blocks that have the mark of a loss in place of a digest."""
    condemned = condemned_in(answer)
    blocks = range(condemned.bit_length())
    return condemned & sum((stored_of(answer, block) == LOSS_MARK) << block for block in blocks)


def blank_in(answer: VerifyResult) -> int:
    """Return the blocks that are zeroes.

    A new replica has zeroes in place of a lost block. Once each replica has been replaced, all
    agree on those. So such an agreement casts no doubt on the stored digest.
    """
    starts = range(0, len(answer.data), DIGEST_BYTES)
    return sum(answer.data.startswith(BLANK, at) << block for block, at in enumerate(starts))


def beyond_doubt(answers: list[VerifyResult], unequal: int) -> int:
    """Return the blocks whose damage no agreement of the replicas excuses.

    If all replicas have the same content, the digest may be at fault. That does not hold for
    zeroes, or for a copy that is known not to be the data.
    """
    return reduce(int.__or__, map(condemned_in, answers), unequal | blank_in(answers[0]))


def unrefuted(answer: VerifyResult, *, unequal: int, good: int) -> int:
    """Return the blocks whose listed damage a comparison does not refute, even without a verdict.

    The replica cannot read them, or they contradict its digest while another digest differs too.
    """
    found = stored_form(answer.data)
    contradicted = sum(
        (stored_of(answer, block) not in (b"", found[at : at + STORED_BYTES])) << block
        for block, at in enumerate(range(0, len(found), STORED_BYTES))
    )
    return compare(answer.data, answer.data).unreadable_here | contradicted & unequal & ~good


def matching(answer: VerifyResult, digests: bytes) -> int:
    """Return the examined blocks whose content has these digests, which are in the stored form."""
    found = stored_form(answer.data)
    equal = sum(
        (found[at : at + STORED_BYTES] == digests[at : at + STORED_BYTES]) << block
        for block, at in enumerate(range(0, len(found), STORED_BYTES))
    )
    return equal & ~compare(answer.data, answer.data).unreadable_here


def stored_form(digests: bytes) -> bytes:
    """Return the digests of blocks as they are stored."""
    return b"".join(digests[at : at + STORED_BYTES] for at in range(0, len(digests), DIGEST_BYTES))
