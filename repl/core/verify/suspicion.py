"""What a check may conclude about blocks in which a client's read has met a mismatch.

**A mismatch is a suspicion, and never a verdict.** A block is proven to be damaged only if another
replica has it intact, or if all replicas were asked and differ in it.
Zeroes and a condemned copy count as a difference, for the reasons that `beyond_doubt` gives.
Any other mismatch is unhealed. `served_damage.py` says what becomes of it.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import reduce

from repl.core.model.coverage import STORED_BYTES, mask_of, spans_of
from repl.core.model.damage import Seen
from repl.core.model.differences import BLOCK_BYTES, blocks_of
from repl.core.model.read_check import Mismatches
from repl.core.model.verify_jobs import UNREADABLE, VerifyResult
from repl.core.verify.proof import beyond_doubt
from repl.core.verify.requests import stored_of
from repl.core.wire import DIGEST_BYTES


@dataclass(frozen=True, slots=True)
class Conclusion:
    """The result of one such check, for this node's replica."""

    #: What the results are to record.
    proven: list[Seen]
    healed_blocks: int
    #: The blocks that still contradict their digests. All replicas have the same content in them.
    agreed: Mismatches
    #: The remaining ones that are not proven to be damaged.
    unhealed: Mismatches
    #: What the check has shown of this replica alone.
    seen_here: Seen
    #: The replicas that have answered.
    node_ids: tuple[int, ...]


def conclude(
    seen: Seen, here: VerifyResult, *, good_elsewhere: int, has_asked_all: bool
) -> Conclusion:
    """Judge the last comparison of a piece. `here` is this replica's answer to it."""
    start, node_id = seen.start, seen.node_ids[0]
    unequal = beyond_doubt([here], mask_of(start, seen.left))
    damaged = mask_of(start, seen.damaged[node_id])
    listed = damaged & good_elsewhere
    if has_asked_all:
        listed |= damaged & unequal
    healed = reduce(int.__or__, (mask_of(start, spans) for spans in seen.healed.values()))

    agreed: Mismatches = {}
    unhealed: Mismatches = {}
    for block, digest in _contradicted(here).items():
        if has_asked_all and not unequal >> block & 1:
            agreed[start + block * BLOCK_BYTES] = digest
        elif not listed >> block & 1:
            unhealed[start + block * BLOCK_BYTES] = digest

    proven = [seen.within(span) for span in spans_of(start, seen.end - start, listed | healed)]
    healed_blocks = len(blocks_of(seen.healed[node_id]))
    return Conclusion(proven, healed_blocks, agreed, unhealed, seen.of_leader(), seen.node_ids)


def _contradicted(answer: VerifyResult) -> dict[int, bytes]:
    """Return, by its number, the digest of each block that differs from its own stored digest."""
    found = {}
    for block, at in enumerate(range(0, len(answer.data), DIGEST_BYTES)):
        digest = answer.data[at : at + DIGEST_BYTES]
        if digest != UNREADABLE and stored_of(answer, block) not in (b"", digest[:STORED_BYTES]):
            found[block] = digest[:STORED_BYTES]
    return found
