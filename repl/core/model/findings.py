"""What both nodes know of verifying a volume: the differences, the damage, and the latest run.

`Findings` is one immutable value. A node sends all of it to its peer and stores all of it, so every
copy is consistent in itself: the differences are those of the moment at which the run had reached
its cursor. An older copy therefore only repeats work. `merge` decides between two copies.
"""

from __future__ import annotations

import enum
from dataclasses import asdict, dataclass, replace
from itertools import pairwise
from typing import Any

from repl.core.model.damage import Damage, Seen
from repl.core.model.differences import (
    BLOCK_BYTES,
    RANGES_MAX,
    Difference,
    Differences,
    agrees,
    overlapping,
    revise,
    union,
)
from repl.core.model.throttle import RATE_BYTES_PER_S_MAX
from repl.core.wire import Fields, PeerError

TEXT_CHARACTERS_MAX = 300
#: The most nodes whose damage is kept.
NODES_MAX = 2


class RunState(enum.IntEnum):
    """The state of a run. It only rises: a stopped run continues as a new one."""

    RUNNING = 0
    STOPPED = 1
    FINISHED = 2


@dataclass(frozen=True, slots=True)
class VerifyRun:
    """A verify or a repair of the bytes from `start` to `end`. All times are wall-clock times."""

    id: int
    #: For a repair, the node id of the replica that is kept. 0 for a verify.
    source_id: int
    start: int
    end: int
    #: Everything before this offset is done.
    cursor: int
    #: Whether the range is the whole volume. Such a verify grows with the volume.
    is_whole: bool
    by: str
    started_s: int
    #: 0 means no limit, for both.
    rate_bytes_per_s: int = 0
    until_s: int = 0
    repaired_bytes: int = 0
    state: RunState = RunState.RUNNING
    ended_s: int = 0
    #: Why it was stopped.
    reason: str = ""
    #: A verify that also overwrites the blocks that are proven to be damaged.
    heals: bool = False
    #: For a self-check, the id of the node that checks its own replica. Otherwise 0.
    alone_id: int = 0

    @property
    def kind(self) -> str:
        """The kind of run as the status spells it."""
        return "repair" if self.source_id else "verify"


@dataclass(frozen=True, slots=True)
class Findings:
    """The differences and the latest run. `number` counts the runs, `revision` a run's steps."""

    number: int = 0
    revision: int = 0
    run: VerifyRun | None = None
    differences: Differences = ()
    #: When the last verify of the whole volume ended, or 0.
    verified_s: int = 0
    #: By ascending node id.
    damage: tuple[Damage, ...] = ()
    #: It lists damage that was found without the peer, or outside a run. No merge drops that.
    has_news: bool = False
    #: The blocks that were damaged on both nodes. Their joined ranges of damage do not show that.
    lost: Differences = ()
    #: The `number` of the run that has set `verified_s`.
    verified_number: int = 0

    @property
    def is_blank(self) -> bool:
        """Whether nothing was ever run or found."""
        return not (self.number or self.revision)

    @property
    def ranges(self) -> Differences:
        """The ranges that differ or are damaged."""
        return union(self.differences, *(each.ranges for each in self.damage))

    def damage_of(self, node_id: int) -> Damage:
        """Return the damage of a node's replica."""
        return next((each for each in self.damage if each.node_id == node_id), Damage(node_id))

    def record(self, seen: Seen, repaired_bytes: int, now_s: int) -> Findings:
        """Replace what is known of a range. One replica alone says nothing of differences."""
        is_pair = len(seen.node_ids) > 1
        differences, passes = self.differences, self.verified_number
        if is_pair:
            differences = revise(differences, seen.start, seen.end, seen.left, repaired_bytes)
        everywhere = seen.damaged_everywhere()
        if not is_pair:
            everywhere = [each for each in everywhere if overlapping(self.lost, each[0], sum(each))]
        lost = revise(self.lost, seen.start, seen.end, everywhere, 0)
        damage = [self.damage_of(each).revise(seen, passes, now_s) for each in seen.node_ids]
        damage += [
            each for each in self.damage if not is_pair and each.node_id not in seen.node_ids
        ]
        has_news = self.has_news or (not is_pair and any(seen.damaged.values()))
        return replace(
            self, differences=differences, damage=_kept(damage), has_news=has_news, lost=lost
        )

    def note(self, seen: Seen, now_s: int) -> Findings:
        """Record what was found outside a run."""
        if self._has_listed(seen):
            return self  # this is most reads around damage, and the lists are long
        new = self.record(seen, 0, now_s)
        return self if new == self else replace(new, revision=self.revision + 1, has_news=True)

    def _has_listed(self, seen: Seen) -> bool:
        lists = [(self.damage_of(each).ranges, spans) for each, spans in seen.damaged.items()]
        if len(seen.node_ids) > 1:
            lists += [(self.differences, seen.left), (self.lost, seen.damaged_everywhere())]
        is_known = all(agrees(ranges, seen.start, seen.end, spans) for ranges, spans in lists)
        return is_known and not any(seen.healed.values())

    @property
    def running(self) -> VerifyRun | None:
        """The run, unless it has ended."""
        return self.run if self.run is not None and self.run.state is RunState.RUNNING else None

    def begin(self, run: VerifyRun) -> Findings:
        """Replace the latest run."""
        return replace(self, number=self.number + 1, revision=0, run=run)

    def advance(self, cursor: int, repaired_bytes: int) -> Findings:
        """Move the cursor over a range that has been compared, and perhaps repaired."""
        run = self.running
        assert run is not None and run.cursor <= cursor <= run.end, "the cursor only advances"
        run = replace(run, cursor=cursor, repaired_bytes=run.repaired_bytes + repaired_bytes)
        return replace(self, revision=self.revision + 1, run=run)

    def extend(self, end: int) -> Findings:
        """Give the run a larger range, because the volume has grown."""
        run = self.running
        assert run is not None and run.end < end
        run = replace(run, end=end, cursor=run.cursor - run.cursor % BLOCK_BYTES)
        return replace(self, revision=self.revision + 1, run=run)

    def finish(self, now_s: int, *, has_read_all: bool = True) -> Findings:
        """End the run, whose cursor has reached its end. `has_read_all`: every replica."""
        run = self.running
        assert run is not None and run.cursor == run.end, "a run ends at its end"
        is_verified = run.is_whole and not run.source_id and has_read_all
        return replace(
            self,
            revision=self.revision + 1,
            run=replace(run, state=RunState.FINISHED, ended_s=now_s),
            verified_s=now_s if is_verified else self.verified_s,
            verified_number=self.number if is_verified else self.verified_number,
        )

    def stop(self, now_s: int, reason: str) -> Findings:
        """End the run where it is, if there is one. Either node may do that."""
        if (run := self.running) is None:
            return self
        reason = reason[:TEXT_CHARACTERS_MAX]
        return replace(self, run=replace(run, state=RunState.STOPPED, ended_s=now_s, reason=reason))

    def void(self, now_s: int, source_id: int = 0) -> Findings:
        """Forget all but the damage of its source, because a full resync equals the replicas."""
        damage = [d if d.node_id == source_id else replace(d, ranges=()) for d in self.damage]
        if not self.differences and self.running is None and tuple(damage) == self.damage:
            return self
        stopped = self.stop(now_s, "a full resync compares the replicas instead")
        number = self.number + 1
        stopped = replace(stopped, differences=(), damage=tuple(damage), lost=())
        return replace(stopped, number=number, revision=0)

    def with_damage_of(self, mine: Findings) -> Findings:
        """Complete the copy of a peer that knows nothing of damage."""
        run, known = self.run, mine.run
        if run is not None and known is not None and run.id == known.id:
            run = replace(run, heals=known.heals, alone_id=known.alone_id)
        number = mine.verified_number if self.verified_s == mine.verified_s else self.number
        return replace(self, run=run, damage=mine.damage, lost=mine.lost, verified_number=number)


def _kept(damage: list[Damage]) -> tuple[Damage, ...]:
    """Return the records that say something, of the nodes with the latest damage."""
    latest = sorted(damage, key=lambda each: (-each.found_s, each.node_id))
    filled = [each for each in latest if each.found_bytes or each.ranges]
    return tuple(sorted(filled[:NODES_MAX], key=lambda each: each.node_id))


def merge(one: Findings, other: Findings) -> Findings:
    """Return the findings that both nodes keep. The order of the arguments does not matter."""
    older, newer = sorted((one, other), key=_age)
    damage = {each.node_id: each for each in newer.damage}
    for each in older.damage:
        both = newer.damage_of(each.node_id).with_counts_of(each)
        ranges = union(both.ranges, each.ranges) if older.has_news else both.ranges
        damage[each.node_id] = replace(both, ranges=ranges)
    newer = replace(newer, has_news=False)
    lost = union(newer.lost, older.lost) if older.has_news else newer.lost
    if (kept := _kept(list(damage.values()))) != newer.damage or lost != newer.lost:
        newer = replace(newer, damage=kept, lost=lost, revision=newer.revision + 1)
    ended, run = older.run, newer.running
    if ended and run and ended.id == run.id and ended.state is RunState.STOPPED:
        return newer.stop(ended.ended_s, ended.reason)
    return newer


def _age(findings: Findings) -> tuple[int, int, bool, int, int, bool, str]:
    run = findings.run
    run_id, state = (0, 0) if run is None else (run.id, run.state)
    is_finished, is_merged = state == RunState.FINISHED, not findings.has_news
    # The text only breaks ties, as between two nodes that both stopped a run.
    return findings.number, run_id, is_finished, findings.revision, state, is_merged, repr(findings)


def to_json(findings: Findings) -> dict[str, Any]:
    """Return the body of a VERIFY_STATE frame, which is also the stored form."""
    return {
        "number": findings.number,
        "revision": findings.revision,
        "runs": [asdict(run) | {"state": int(run.state)} for run in [findings.run] if run],
        "differences": _flat(findings.differences),
        "verified_s": findings.verified_s,
        "damage": [asdict(each) | {"ranges": _flat(each.ranges)} for each in findings.damage],
        "has_news": findings.has_news,
        "lost": _flat(findings.lost),
        "verified_number": findings.verified_number,
    }


def _flat(differences: Differences) -> list[int]:
    return [number for each in differences for number in each]


def from_json(body: dict[str, Any]) -> Findings:
    """Parse what `to_json` returned. Raises `PeerError` for a missing or impossible field."""
    fields = Fields("VERIFY_STATE", body)
    runs = [_run_from(each) for each in fields.objects("runs", 1)]
    damage = fields.objects("damage", NODES_MAX) if fields.has("damage") else []
    return Findings(
        fields.number("number"),
        fields.number("revision"),
        runs[0] if runs else None,
        _differences_from(fields.numbers("differences", 3 * RANGES_MAX)),
        fields.number("verified_s"),
        tuple(_damage_from(each) for each in damage),
        fields.has("has_news") and fields.flag("has_news"),
        _differences_from(fields.numbers("lost", 3 * RANGES_MAX)) if fields.has("lost") else (),
        fields.number("verified_number") if fields.has("verified_number") else 0,
    )


def _damage_from(fields: Fields) -> Damage:
    return Damage(
        node_id=fields.number("node_id"),
        ranges=_differences_from(fields.numbers("ranges", 3 * RANGES_MAX)),
        found_bytes=fields.number("found_bytes"),
        healed_bytes=fields.number("healed_bytes"),
        episodes=fields.number("episodes"),
        found_s=fields.number("found_s"),
        found_number=fields.number("found_number"),
    )


def _run_from(fields: Fields) -> VerifyRun:
    if (state := fields.number("state")) > max(RunState):
        raise PeerError("VERIFY_STATE: the run has an unknown state")
    run = VerifyRun(
        id=fields.number("id"),
        source_id=fields.number("source_id"),
        start=fields.number("start"),
        end=fields.number("end"),
        cursor=fields.number("cursor"),
        is_whole=fields.flag("is_whole"),
        by=fields.text("by", TEXT_CHARACTERS_MAX),
        started_s=fields.number("started_s"),
        rate_bytes_per_s=fields.number("rate_bytes_per_s"),
        until_s=fields.number("until_s"),
        repaired_bytes=fields.number("repaired_bytes"),
        state=RunState(state),
        ended_s=fields.number("ended_s"),
        reason=fields.text("reason", TEXT_CHARACTERS_MAX),
        heals=fields.has("heals") and fields.flag("heals"),
        alone_id=fields.number("alone_id") if fields.has("alone_id") else 0,
    )
    is_aligned = run.cursor == run.end or not run.cursor % BLOCK_BYTES
    is_cursor = run.start <= run.cursor <= run.end and is_aligned
    if not is_cursor or run.rate_bytes_per_s > RATE_BYTES_PER_S_MAX:
        raise PeerError("VERIFY_STATE: the run's cursor or rate is out of range")
    return run


def _differences_from(numbers: tuple[int, ...]) -> Differences:
    triples = zip(numbers[::3], numbers[1::3], numbers[2::3], strict=False)
    differences = tuple(Difference(*triple) for triple in triples)
    if (
        len(numbers) % 3
        or any(first.end > second.start for first, second in pairwise(differences))
        or any(not 0 < count <= end - start for start, end, count in differences)
        or any(each.start % BLOCK_BYTES for each in differences)
    ):
        raise PeerError("VERIFY_STATE: the differences are not ascending ranges of blocks")
    return differences
