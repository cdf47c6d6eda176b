"""The rule that decides which replica of a block is damaged.

A valid stored digest describes the content that the block has on every replica that is in sync. So
the digest of one node also judges the other's block. Two valid digests that differ prove nothing.
"""

from __future__ import annotations

from dataclasses import dataclass

from repl.core.model.coverage import STORED_BYTES
from repl.core.model.verify_jobs import UNREADABLE, VerifyResult
from repl.core.verify.requests import stored_of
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
    for block, at in enumerate(range(0, len(found_here), STORED_BYTES)):
        bit, mine, theirs = (
            1 << block,
            found_here[at:][:STORED_BYTES],
            found_there[at:][:STORED_BYTES],
        )
        each = [stored_of(here, block), *([stored_of(there, block)] if is_in_sync else [])]
        valid = {digest for digest in each if digest}
        is_equal = not proof.unequal & bit
        if is_equal and (not valid or mine in valid):
            proof.adoptable |= bit * (set(each) != {mine})
            valid = {mine}
        elif is_equal or len(valid) == 1:
            for_here, for_there = bit & ~proof.unreadable_here, bit & ~proof.unreadable_there
            proof.good_here |= for_here * (mine in valid)
            proof.good_there |= for_there * (theirs in valid)
            proof.damaged_here |= for_here * (mine not in valid)
            proof.damaged_there |= for_there * (theirs not in valid)
            # With it, the damaged node still knows when its peer is away.
            proof.adoptable |= bit * (b"" in each)
        elif not is_in_sync and stored_of(there, block) not in (b"", theirs):
            proof.damaged_there |= bit & ~proof.unreadable_there  # it must supply nothing
        proof.expected += min(valid, default=bytes(STORED_BYTES))
    assert not proof.good_here & proof.damaged_here and not proof.good_there & proof.damaged_there
    return proof


def stored_form(digests: bytes) -> bytes:
    """Return the digests of blocks as they are stored."""
    return b"".join(digests[at : at + STORED_BYTES] for at in range(0, len(digests), DIGEST_BYTES))
