"""The listed damage that clients still get with `read_check = heal`, if no peer can supply it.

A mismatch that no peer can heal is listed, because only the list keeps a write, a crash or a resync
from spreading it. But this node has found it alone, and the digest may be at fault. So **that
listing alone makes no read fail.** A verify, a proven loss, a restart or the loss of the primary
role ends the exception.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final

from repl.core.model.differences import BLOCK_BYTES, Span, blocks_of, overlapping
from repl.core.model.read_check import ReadCheck
from repl.core.state.volume_state import VolumeState
from repl.core.verify.state import VerifyState

#: The reads of any further listed block fail.
BLOCKS_MAX: Final = 65536
PRUNE_S: Final = 10.0


class ServedDamage:
    """The blocks of one volume that only the checks of clients' reads have listed."""

    def __init__(self, volume: VolumeState, state: VerifyState) -> None:
        self._volume = volume
        self._state = state
        self._blocks: set[int] = set()
        self._pruned_s = volume.now

    def __bool__(self) -> bool:
        return bool(self._blocks)

    def __contains__(self, offset: int) -> bool:
        return offset in self._blocks

    def add(self, blocks: Iterable[int]) -> None:
        """Record that a read's check is about to list these blocks."""
        self._blocks.update(islice(blocks, BLOCKS_MAX - len(self._blocks)))

    def discard(self, blocks: Iterable[int]) -> None:
        """End the exception for these blocks."""
        self._blocks.difference_update(blocks)

    def check_role(self) -> None:
        """End the exception for all blocks if this node is not the primary."""
        # Another node may lead a verify now, and its results do not show what it has confirmed.
        if not self._volume.is_primary:
            self._blocks.clear()

    def tick(self) -> None:
        """Forget the blocks that have been healed or overwritten."""
        if self._blocks and self._volume.now - self._pruned_s >= PRUNE_S:
            self._pruned_s = self._volume.now
            self._blocks = set(filter(self._is_listed_with_digest, self._blocks))

    def still_lost(self, lost: list[Span], read: Span, *, has_supplier: bool) -> list[Span]:
        """Return the blocks for which a read fails, of those that no replica has supplied.

        Beside a replica in sync, a block passes only if the read will compare it with its digest.
        `CheckedReads.judge` then waits for that replica's answer.
        """
        mode = self._state.read_check
        if not self._blocks or mode is ReadCheck.STRICT:
            return lost
        left = []
        for offset in sorted(blocks_of(lost)):
            end = min(offset + BLOCK_BYTES, self._volume.size_bytes)
            is_compared = mode is ReadCheck.HEAL and read[0] <= offset and end <= sum(read)
            if not self._is_excepted(offset) or (has_supplier and not is_compared):
                left.append((offset, end - offset))
        return left

    def _is_excepted(self, offset: int) -> bool:
        coverage = self._volume.coverage
        is_proven = overlapping(coverage.lost, offset, offset + 1)
        is_condemned = coverage.condemned.within(offset, 1)
        is_only_doubted = offset in self._blocks and not (is_proven or is_condemned)
        return is_only_doubted and self._is_listed_with_digest(offset)

    def _is_listed_with_digest(self, offset: int) -> bool:
        is_listed = bool(overlapping(self._state.damaged, offset, offset + 1))
        return is_listed and not self._volume.coverage.uncovered.any_in(offset, 1)
