"""The checker of the condemnation rule, in both directions."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, cast

from repl.core.model import guards
from repl.core.model.differences import Span, overlapping
from tests.sim.disk import BLOCK_BYTES
from tests.sim.healing.disk import FlawedDisk, block_of
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node


class CondemnedBlocks:
    """The wrong blocks that each node's stored record condemns."""

    def __init__(self, reached: Counter[str]) -> None:
        self._reached = reached
        self._wrong: defaultdict[str, set[int]] = defaultdict(set)
        #: By node: the blocks of `on_given_flaw` that are still condemned.
        self._given: defaultdict[str, set[int]] = defaultdict(set)
        #: By node: the changes that have begun since one of its blocks was last condemned.
        self._changes: defaultdict[str, list[Span]] = defaultdict(list)

    def on_start(self, node: Node) -> None:
        coverage = node.core.coverage
        coverage.on_change = self._noting(node, coverage.on_change)
        coverage.on_hole_zeroed = self._noting(node, coverage.on_hole_zeroed)
        condemned = coverage.condemned
        condemned.cancel_release = partial(self._cancel, node, condemned.cancel_release)

    def _cancel(
        self, node: Node, cancel: Callable[[int, int], None], offset: int, length: int
    ) -> None:
        """A write that is abandoned before it lands is not acknowledged, even if it lands later."""
        changes = self._changes[node.name]
        for place in cast(FlawedDisk, node.data).in_range(offset, length):
            changes[:] = [part for each in changes for part in _without(each, block_of(place))]
        cancel(offset, length)

    def _noting(self, node: Node, change: Callable[[int, int], None]) -> Callable[[int, int], None]:
        def note(offset: int, length: int) -> None:
            if node.core.coverage.condemned.maybe_stored:
                self._changes[node.name].append((offset, length))
            change(offset, length)

        return note

    def on_repair(self, node: Node, block: int) -> None:
        """A repair releases its block only after the write."""
        self._wrong[node.name].discard(block)

    def on_given_flaw(self, node: Node, block: int) -> None:
        """A repair copies a flaw that no digest shows, so the node rightly releases the block."""
        self._given[node.name].add(block)

    def look(self, node: Node, *, may_release: Callable[[int], bool]) -> None:
        stored = guards.ranges_of(node.core.state.commits.stored.condemned)
        wrong, disk = self._wrong[node.name], cast(FlawedDisk, node.data)
        for block in sorted(wrong):
            is_flawed = bool(disk.in_range(block, BLOCK_BYTES))
            is_changed = self._is_changed(node, block)
            if not overlapping(stored, block, block + 1):
                wrong.remove(block)
                self._reached["released"] += 1
                if is_flawed and not (is_changed or may_release(block)):
                    raise Violation(Rule.LAUNDERED, f"{node.name} releases the lost byte {block}")
            elif is_changed and not is_flawed and not _is_being_written(node, block):
                text = f"a crash of {node.name} would leave the overwritten byte {block} unreadable"
                raise Violation(Rule.ACCUSED, text)
            elif not is_flawed:
                # A write to a part has replaced the flaw. A later one could not be seen to land.
                wrong.remove(block)
        given = self._given[node.name]
        given -= {block for block in given if not overlapping(stored, block, block + 1)}
        for start, end, _ in stored:
            for block in set(range(start, end, BLOCK_BYTES)) - wrong - given:
                is_kept = node.core.coverage.condemned.within(block, 1)
                if is_kept and disk.in_range(block, BLOCK_BYTES):
                    wrong.add(block)
                    self._reached["condemned"] += 1
                    changes = self._changes[node.name]
                    changes[:] = [part for each in changes for part in _without(each, block)]

    def _is_changed(self, node: Node, block: int) -> bool:
        end = min(block + BLOCK_BYTES, node.core.size_bytes)
        return any(at <= block and end <= at + length for at, length in self._changes[node.name])


def _is_being_written(node: Node, block: int) -> bool:
    """Return whether a change has released a block in memory, and so is still under way."""
    condemned = node.core.coverage.condemned
    return bool(condemned.is_releasing(block, 1) or condemned.holds_back(block, 1))


def _without(span: Span, block: int) -> list[Span]:
    start, end = span[0], sum(span)
    parts = [(start, min(end, block)), (max(start, block + BLOCK_BYTES), end)]
    return [(first, last - first) for first, last in parts if first < last]
