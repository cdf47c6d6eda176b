"""The blocks of one replica that are proven to be damaged, and how often that has happened."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from repl.core.model.differences import (
    BLOCK_BYTES,
    Differences,
    Span,
    blocks_of,
    revise,
    total_bytes,
    union,
)

#: Damage is a new episode if a verify of the whole volume has ended since the last was found, or
#: after this time. So one incident counts once, however many runs it takes to find all of it.
EPISODE_GAP_S = 30 * 86400
#: The episodes are counted anew after this long without damage.
EPISODES_KEPT_S = 180 * 86400
#: From this many episodes on, the disk should be replaced.
EPISODES_REPEATED = 2


@dataclass(frozen=True, slots=True)
class Damage:
    """The damage of one node's replica. The counts of bytes only rise."""

    node_id: int
    ranges: Differences = ()
    found_bytes: int = 0
    healed_bytes: int = 0
    episodes: int = 0
    #: When damage was last found, and `Results.verified_number` at that time.
    found_s: int = 0
    found_number: int = 0

    def is_repeated(self, now_s: int) -> bool:
        """Whether this disk has damaged data again and again."""
        return self.episodes >= EPISODES_REPEATED and now_s - self.found_s < EPISODES_KEPT_S

    def revise(self, seen: Seen, number: int, now_s: int) -> Damage:
        """Replace what is known of the range that was seen."""
        left, healed = seen.damaged.get(self.node_id, []), seen.healed.get(self.node_id, [])
        healed_bytes = sum(length for _offset, length in healed)
        found = revise((), seen.start, seen.end, [*left, *healed], 0)
        new_bytes = (
            total_bytes(union(self.ranges, found)) - total_bytes(self.ranges) if found else 0
        )
        ranges = revise(self.ranges, seen.start, seen.end, left, healed_bytes)
        if ranges == self.ranges and not found:
            return self
        revised = replace(self, ranges=ranges, healed_bytes=self.healed_bytes + healed_bytes)
        if new_bytes <= 0:
            return revised
        quiet_s = now_s - self.found_s
        is_new = number != self.found_number or quiet_s >= EPISODE_GAP_S
        return replace(
            revised,
            found_bytes=self.found_bytes + new_bytes,
            episodes=1 if quiet_s >= EPISODES_KEPT_S else max(1, self.episodes + is_new),
            found_s=now_s,
            found_number=number,
        )

    def with_counts_of(self, other: Damage) -> Damage:
        """Take the counts of another copy of this record, where they are higher."""
        latest = max(self, other, key=lambda each: (each.found_bytes, each.found_s, each.episodes))
        healed_bytes = max(self.healed_bytes, other.healed_bytes)
        return replace(latest, ranges=self.ranges, healed_bytes=healed_bytes)


@dataclass(slots=True)
class Seen:
    """What checks have shown of the bytes from `start` to `end`."""

    start: int
    end: int
    #: The nodes whose replicas were read.
    node_ids: tuple[int, ...]
    #: The blocks that still differ, or that a replica cannot read.
    left: list[Span] = field(default_factory=list)
    #: By node id: the blocks that are proven to be damaged, and those that were and are healed.
    damaged: dict[int, list[Span]] = field(default_factory=dict)
    healed: dict[int, list[Span]] = field(default_factory=dict)

    def damaged_everywhere(self) -> list[Span]:
        """Return the blocks that are damaged on every replica that was read."""
        first, *others = (self.damaged.get(each, []) for each in self.node_ids)
        blocks = blocks_of(first).intersection(*map(blocks_of, others))
        return [(at, min(BLOCK_BYTES, self.end - at)) for at in sorted(blocks)]

    def within(self, span: Span) -> Seen:
        """Return what is known of a part, which begins and ends on a block."""
        start, end = span[0], sum(span)

        def cut(spans: list[Span]) -> list[Span]:
            parts = [(max(at, start), min(at + length, end)) for at, length in spans]
            return [(first, last - first) for first, last in parts if first < last]

        damaged = {node_id: cut(spans) for node_id, spans in self.damaged.items()}
        healed = {node_id: cut(spans) for node_id, spans in self.healed.items()}
        return Seen(start, end, self.node_ids, cut(self.left), damaged, healed)

    def of_leader(self) -> Seen:
        """Return what is known of the first replica alone."""
        node_id = self.node_ids[0]
        damaged = {node_id: self.damaged.get(node_id, [])}
        healed = {node_id: self.healed.get(node_id, [])}
        return Seen(self.start, self.end, (node_id,), damaged=damaged, healed=healed)

    def update(self, later: Seen) -> None:
        """Take the differences and the damage that a later check has shown of this range."""
        start, end = max(self.start, later.start), min(self.end, later.end)
        if start >= end:
            return
        before = self.within((self.start, start - self.start))
        inside = later.within((start, end - start))
        behind = self.within((end, self.end - end))
        if set(self.node_ids) <= set(later.node_ids):
            self.left = before.left + inside.left + behind.left
        for node_id in set(self.node_ids) & set(later.node_ids):
            parts = (before, inside, behind)
            self.damaged[node_id] = [span for it in parts for span in it.damaged.get(node_id, ())]

    def add_healed(self, part: Seen) -> None:
        """Add the blocks that the check of a part has healed."""
        for node_id, spans in part.healed.items():
            self.healed[node_id] = [*self.healed.get(node_id, ()), *spans]
