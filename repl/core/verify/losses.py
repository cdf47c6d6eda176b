"""The last step of the lost-block rule: a resync's target must hold the digests of lost blocks.

It follows the copy of the blocks around them. Above 1 TiB, several blocks share a bit of
`uncovered`. The copy of one of them sets that bit, and only the digests of all of them clear it.

No reservation is needed, for the reason that `zeroes.py` gives.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

from repl.core.model.differences import BLOCK_BYTES, Span
from repl.core.model.verify_jobs import VerifyResult
from repl.core.verify.pair import Pair
from repl.core.verify.requests import PIECE_BYTES_MAX, VerifyRequest, VerifyStep, stored_of


def share_digests(pair: Pair, blocks: Iterable[int], then: Callable[[bool], None]) -> None:
    """Have the peer store this node's digests of the blocks, unless it has them.

    `then` learns whether it has all of them now. It may be called at once.
    """
    left = _ranges_with(pair, blocks)

    def go_on(is_shared: bool) -> None:
        if not (is_shared and left):
            then(is_shared)
        elif pair.check_term():
            _share(pair, left.pop(), go_on)
        else:
            then(False)

    go_on(True)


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


def _share(pair: Pair, span: Span, then: Callable[[bool], None]) -> None:
    examination = VerifyRequest(VerifyStep.EXAMINE, *span, BLOCK_BYTES)

    def examine_here(there: VerifyResult) -> None:
        if there.is_declined:
            then(False)
        else:
            pair.ask(examination, partial(send, there), is_remote=False)

    def send(there: VerifyResult, here: VerifyResult) -> None:
        digests = _stored_in(here, examination.units)
        if not all(digests):
            then(False)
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
