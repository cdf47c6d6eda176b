"""Counts how far seeds get with blocks that regain their digest under a write intent."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.sim.node import Node


class UnderIntents:
    """By node, the blocks at each stage. A block drops out when its intent is found cleared."""

    def __init__(self, reached: Counter[str]) -> None:
        self._reached = reached
        self._storing: defaultdict[str, set[int]] = defaultdict(set)
        self._covered: defaultdict[str, set[int]] = defaultdict(set)
        self._rewritten: defaultdict[str, set[int]] = defaultdict(set)

    def on_storing(self, node: Node, blocks: list[int]) -> None:
        self._storing[node.name].update(blocks)

    def on_change(self, node: Node, block: int) -> None:
        if block in self._covered[node.name]:
            self._covered[node.name].remove(block)
            self._rewritten[node.name].add(block)
            self._reached["written again under its intent"] += 1

    def look(self, node: Node, *, is_new: bool) -> None:
        """The node has covered blocks. With `is_new`, it has started or has new maps instead."""
        intents, uncovered = node.core.maps.intents, node.core.coverage.uncovered
        for stage in (self._storing, self._covered, self._rewritten):
            stage[node.name] = {at for at in stage[node.name] if intents.any_in(at, 1)}
        if is_new:
            has_crashed = node.core.record.crashed and bool(self._rewritten[node.name])
            self._reached["crashed after that"] += has_crashed
            for stage in (self._storing, self._covered, self._rewritten):
                stage[node.name].clear()
            return
        covered = {at for at in self._storing[node.name] if not uncovered.any_in(at, 1)}
        self._storing[node.name] -= covered
        self._covered[node.name] |= covered
        self._reached["covered under an intent"] += len(covered)
