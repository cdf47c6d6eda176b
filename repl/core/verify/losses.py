"""The last step of the lost-block rule: a resync's target must hold the digests of lost blocks.

It follows the copy of the blocks around them. Above 1 TiB, several blocks share a bit of
`uncovered`. The copy of one of them sets that bit, and only the digests of all of them clear it.

No reservation is needed, for the reason that `zeroes.py` gives.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable
from functools import partial

from repl.core.model.coverage import mask_of, spans_of
from repl.core.model.differences import BLOCK_BYTES, Span
from repl.core.model.verify_jobs import VerifyResult
from repl.core.verify.pair import Pair
from repl.core.verify.proof import compare
from repl.core.verify.requests import (
    PIECE_BYTES_MAX,
    VerifyRequest,
    VerifyStep,
    can_condemn,
    condemned_in,
    stored_of,
)


def share_digests(pair: Pair, blocks: Iterable[int], then: Callable[[bool], None]) -> None:
    """Have the peer store this node's digests of the blocks, unless it has them.

    `then` learns whether it has all of them now. It may be called at once.
    """
    blocks = sorted(blocks)
    left = _ranges_with(pair, blocks)

    def go_on(is_shared: bool) -> None:
        if not (is_shared and left):
            then(is_shared)
        elif pair.check_term():
            start, length = left.pop()
            inside = blocks[bisect_left(blocks, start) : bisect_left(blocks, start + length)]
            wanted = sum(1 << (at - start) // BLOCK_BYTES for at in set(inside))
            _share(pair, (start, length), wanted, go_on)
        else:
            then(False)

    go_on(True)


def certainly_lost(here: VerifyResult) -> int:
    """Return the examined blocks that this replica lacks, and that no write has touched since."""
    unreadable = compare(here.data, here.data).unreadable_here
    untouched = sum(
        1 << block for block in range(unreadable.bit_length()) if stored_of(here, block)
    )
    return condemned_in(here) | unreadable & untouched


def condemn_there(
    pair: Pair, span: Span, blocks: int, here: VerifyResult, then: Callable[[bool], None]
) -> None:
    """Have the peer condemn some blocks of a span, which this replica has just examined.

    `then` learns whether it has. It cannot, unless all of them are `certainly_lost`.
    """
    if blocks & ~certainly_lost(here) or not blocks or not can_condemn(pair.peer):
        then(False)
        return
    pieces = [
        (at, min(PIECE_BYTES_MAX, offset + length - at))
        for offset, length in spans_of(*span, blocks)
        for at in range(offset, offset + length, PIECE_BYTES_MAX)
    ]
    answers: list[VerifyResult] = []

    def on_answered(answer: VerifyResult) -> None:
        answers.append(answer)
        if len(answers) == len(pieces):
            then(not any(each.is_declined for each in answers))

    # All are sent in this turn, and so before a write that would release the blocks.
    for piece in pieces:
        request = VerifyRequest(VerifyStep.CONDEMN, *piece, mask_of(piece[0], [piece]))
        pair.ask(request, on_answered, is_remote=True)


def _ranges_with(pair: Pair, blocks: Iterable[int]) -> list[Span]:
    """Return ranges of whole bits of `uncovered` that hold these blocks."""
    uncovered = pair.volume.coverage.uncovered
    bit_bytes = 1 << uncovered.block_shift
    ranges: list[Span] = []
    for start in sorted({offset - offset % bit_bytes for offset in blocks}):
        end = min(start + bit_bytes, uncovered.size_bytes)
        if ranges and sum(ranges[-1]) == start and end - ranges[-1][0] <= PIECE_BYTES_MAX:
            start = ranges.pop()[0]
        ranges.append((start, end - start))
    return ranges


def _share(pair: Pair, span: Span, wanted: int, then: Callable[[bool], None]) -> None:
    examination = VerifyRequest(VerifyStep.EXAMINE, *span, BLOCK_BYTES)

    def examine_here(there: VerifyResult) -> None:
        if there.is_declined:
            then(False)
        else:
            pair.ask(examination, partial(send, there), is_remote=False)

    def send(there: VerifyResult, here: VerifyResult) -> None:
        digests = _stored_in(here, examination.units)
        if not all(digests):
            condemn_there(pair, span, wanted, here, then)
        elif digests == _stored_in(there, examination.units):
            then(True)
        else:
            request = VerifyRequest(VerifyStep.LOST, *span, 0, b"".join(digests))
            pair.ask(request, lambda answer: then(not answer.is_declined), is_remote=True)

    if examination.length <= PIECE_BYTES_MAX:
        pair.ask(examination, examine_here, is_remote=True)
    else:
        examine_here(VerifyResult())  # a peer examines no more than a piece


def _stored_in(answer: VerifyResult, block_count: int) -> list[bytes]:
    return [stored_of(answer, block) for block in range(block_count)]
