"""What the nodes know of verifying a volume: the differences, the damage, and the latest run.

`Results` is one immutable value. A node sends all of it to its peer and stores all of it, so every
copy is consistent in itself: the differences are those of the moment at which the run had reached
its cursor. An older copy therefore only repeats work. `merge` decides between two copies.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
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
    is_exact,
    overlapping,
    revise,
    union,
)
from repl.core.model.throttle import RATE_BYTES_PER_S_MAX
from repl.core.wire import Fields, PeerError

TEXT_CHARACTERS_MAX = 300
#: The most nodes whose damage is kept. Release 0.4 reads no more than a pair has.
NODES_MAX = 3
PAIR = 2
#: The most names in `VerifyRun.left_out`. Replicas can be replaced during a run.
LEFT_OUT_MAX = 8
_FIELDS_OF_THREE = ("three_ids", "left_out", "left_out_from")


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
    #: The ascending node ids of the three replicas that it has compared. Empty for a pair.
    three_ids: tuple[int, ...] = ()
    #: The nodes whose replicas were away for a part of it, and where the first such part begins.
    left_out: tuple[str, ...] = ()
    left_out_from: int = 0

    @property
    def kind(self) -> str:
        """The kind of run as the status spells it."""
        return "repair" if self.source_id else "verify"


@dataclass(frozen=True, slots=True)
class Results:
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
    #: The blocks that were damaged on every node. Their joined ranges of damage do not show that.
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

    @property
    def damaged(self) -> Differences:
        """The ranges that are damaged on any replica."""
        return union(*(each.ranges for each in self.damage))

    def damage_of(self, node_id: int) -> Damage:
        """Return the damage of a node's replica."""
        return next((each for each in self.damage if each.node_id == node_id), Damage(node_id))

    def casts_doubt_on(self, node_id: int) -> bool:
        """Return whether a replica is listed as damaged, or differs where no other one is."""
        if self.damage_of(node_id).ranges:
            return True
        elsewhere = self.damaged
        return not all(
            any(it.start <= each.start and each.end <= it.end for it in elsewhere)
            for each in self.differences
        )

    def record(
        self, seen: Seen, repaired_bytes: int, now_s: int, replica_count: int = PAIR
    ) -> Results:
        """Replace what is known of a range. One replica alone says nothing of differences."""
        is_alone = len(seen.node_ids) == 1
        is_of_all = len(seen.node_ids) >= replica_count
        differences, passes = self.differences, self.verified_number
        if is_of_all:
            differences = revise(differences, seen.start, seen.end, seen.left, repaired_bytes)
        elif not is_alone:
            differences = self._differences_after_two_of_three(seen)
        everywhere = seen.damaged_everywhere()
        if not is_of_all:
            everywhere = [each for each in everywhere if overlapping(self.lost, each[0], sum(each))]
        lost = revise(self.lost, seen.start, seen.end, everywhere, 0)
        damage = [self.damage_of(each).revise(seen, passes, now_s) for each in seen.node_ids]
        if not is_of_all:
            damage += [each for each in self.damage if each.node_id not in seen.node_ids]
        has_news = self.has_news or (is_alone and any(seen.damaged.values()))
        kept = _kept(damage, max(replica_count, len(self.damage)))
        return replace(self, differences=differences, damage=kept, has_news=has_news, lost=lost)

    def _differences_after_two_of_three(self, seen: Seen) -> Differences:
        """Keep each difference that has no proof, because the unread replica may be part of it."""
        proven = [
            Difference(start, end, end - start)
            for node_id in seen.node_ids
            for each in overlapping(self.damage_of(node_id).ranges, seen.start, seen.end)
            if is_exact(each)
            for start, end in [(max(each.start, seen.start), min(each.end, seen.end))]
        ]
        found = revise((), seen.start, seen.end, seen.left, 0)
        if self.running is not None and self.running.source_id:
            # A repair can accept damage as right, and the unread replica knows nothing of that.
            return union(self.differences, found, *[(each,) for each in proven])
        return union(_without(self.differences, proven), found)

    def note(self, seen: Seen, now_s: int, replica_count: int = PAIR) -> Results:
        """Record what was found outside a run. New damage on the source of a repair stops that."""
        if self._has_listed(seen):
            return self  # this is most reads around damage, and the lists are long
        new = self.record(seen, 0, now_s, replica_count)
        if new == self:
            return self
        new = new.stop_on_new_damage(self, now_s)
        return replace(new, revision=self.revision + 1, has_news=True)

    def stop_on_new_damage(self, earlier: Results, now_s: int) -> Results:
        """Stop a repair if its source has damage that the `earlier` results have not counted.

        The repair would keep that damage, of which its operator has not been warned. That includes
        damage behind its cursor, because the cursor goes back when a third replica joins.
        """
        source_id = 0 if self.running is None else self.running.source_id
        if self.damage_of(source_id).found_bytes > earlier.damage_of(source_id).found_bytes:
            return self.stop(now_s, "new damage was found on its source")
        return self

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

    def begin(self, run: VerifyRun) -> Results:
        """Replace the latest run."""
        return replace(self, number=self.number + 1, revision=0, run=run)

    def advance(self, cursor: int, repaired_bytes: int) -> Results:
        """Move the cursor over a range that has been compared, and perhaps repaired."""
        run = self.running
        assert run is not None and run.cursor <= cursor <= run.end, "the cursor only advances"
        run = replace(run, cursor=cursor, repaired_bytes=run.repaired_bytes + repaired_bytes)
        return replace(self, revision=self.revision + 1, run=run)

    def extend(self, end: int) -> Results:
        """Give the run a larger range, because the volume has grown."""
        run = self.running
        assert run is not None and run.end < end
        run = replace(run, end=end, cursor=run.cursor - run.cursor % BLOCK_BYTES)
        return replace(self, revision=self.revision + 1, run=run)

    def leave_out(self, node: str) -> Results:
        """Record that the run goes on without the replica of a node."""
        run = self.running
        assert run is not None
        first = min(run.left_out_from, run.cursor) if run.left_out else run.cursor
        names = tuple(sorted({*run.left_out, node}))[:LEFT_OUT_MAX]
        return self._with_run(replace(run, left_out=names, left_out_from=first))

    def include_all(self, node_ids: tuple[int, ...]) -> Results:
        """Record that the run goes on with every replica. It goes back to what one has missed."""
        run = self.running
        assert run is not None
        three_ids = tuple(sorted(node_ids)) if len(node_ids) > PAIR else ()
        cursor = min(run.left_out_from, run.cursor) if run.left_out else run.cursor
        if three_ids and three_ids != run.three_ids:
            cursor = run.start
        if cursor != run.cursor:
            cursor -= cursor % BLOCK_BYTES
        run = replace(run, cursor=cursor, three_ids=three_ids, left_out=(), left_out_from=0)
        return self._with_run(run)

    def _with_run(self, run: VerifyRun) -> Results:
        return self if run == self.run else replace(self, revision=self.revision + 1, run=run)

    def finish(self, now_s: int, *, has_read_all: bool = True) -> Results:
        """End the run, whose cursor has reached its end. `has_read_all`: every replica."""
        run = self.running
        assert run is not None and run.cursor == run.end, "a run ends at its end"
        is_verified = run.is_whole and not run.source_id and has_read_all and not run.left_out
        return replace(
            self,
            revision=self.revision + 1,
            run=replace(run, state=RunState.FINISHED, ended_s=now_s),
            verified_s=now_s if is_verified else self.verified_s,
            verified_number=self.number if is_verified else self.verified_number,
        )

    def stop(self, now_s: int, reason: str) -> Results:
        """End the run where it is, if there is one. Either node may do that."""
        if (run := self.running) is None:
            return self
        reason = reason[:TEXT_CHARACTERS_MAX]
        return replace(self, run=replace(run, state=RunState.STOPPED, ended_s=now_s, reason=reason))

    def void(self, now_s: int, source_id: int = 0) -> Results:
        """Forget all but the damage of its source, because a full resync equals the replicas."""
        damage = [d if d.node_id == source_id else replace(d, ranges=()) for d in self.damage]
        if not self.differences and self.running is None and tuple(damage) == self.damage:
            return self
        stopped = self.stop(now_s, "a full resync compares the replicas instead")
        number = self.number + 1
        stopped = replace(stopped, differences=(), damage=tuple(damage), lost=())
        return replace(stopped, number=number, revision=0)

    def without_damage_of(self, node_id: int) -> Results:
        """Forget the damage of one of three replicas, because it is overwritten or gone."""
        gone = self.damage_of(node_id).ranges
        if not gone:
            return self
        damage = tuple(replace(d, ranges=()) if d.node_id == node_id else d for d in self.damage)
        differences = _without(self.differences, filter(is_exact, gone))
        return replace(self, revision=self.revision + 1, damage=damage, differences=differences)

    def for_a_pair(self) -> Results:
        """Return what a node can read whose release knows only pairs."""
        return replace(self, damage=_kept(list(self.damage), PAIR))

    @property
    def is_of_three(self) -> bool:
        """Whether they have anything that the results of a pair cannot have."""
        run = self.run
        return len(self.damage) > PAIR or (run is not None and bool(run.three_ids or run.left_out))

    def with_damage_of(self, mine: Results) -> Results:
        """Complete the copy of a peer that knows nothing of damage."""
        run, known = self.run, mine.run
        if run is not None and known is not None and run.id == known.id:
            run = replace(run, heals=known.heals, alone_id=known.alone_id)
        number = mine.verified_number if self.verified_s == mine.verified_s else self.number
        return replace(self, run=run, damage=mine.damage, lost=mine.lost, verified_number=number)


def _without(differences: Differences, ranges: Iterable[Difference]) -> Differences:
    for start, end, _ in ranges:
        differences = revise(differences, start, end, (), 0)
    return differences


def _kept(damage: list[Damage], count_max: int) -> tuple[Damage, ...]:
    """Return the records that say something, of the nodes with the latest damage."""
    latest = sorted(damage, key=lambda each: (-each.found_s, each.node_id))
    filled = [each for each in latest if each.found_bytes or each.ranges]
    filled.sort(key=lambda each: not each.ranges)  # a former replica makes way first
    # Release 0.5 goes by the time alone, and would bring back each record that is dropped here.
    after_s = max([each.found_s + 1 for each in filled[count_max:] if not each.ranges], default=0)
    kept = [
        replace(each, found_s=max(each.found_s, after_s)) if each.ranges else each
        for each in filled[:count_max]
    ]
    return tuple(sorted(kept, key=lambda each: each.node_id))


def merge(one: Results, other: Results, replica_count: int = PAIR) -> Results:
    """Return the results that both nodes keep. The order of the arguments does not matter."""
    older, newer = sorted((one, other), key=_age)
    damage = {each.node_id: each for each in newer.damage}
    # A copy that has never counted a finding cannot know that it was healed.
    missed = [e for e in older.damage if e.found_bytes > newer.damage_of(e.node_id).found_bytes]
    for each in older.damage:
        both = newer.damage_of(each.node_id).with_counts_of(each)
        is_news = older.has_news or each in missed
        ranges = union(both.ranges, each.ranges) if is_news else both.ranges
        damage[each.node_id] = replace(both, ranges=ranges)
    newer = replace(newer, has_news=False)
    lost = union(newer.lost, older.lost) if older.has_news or missed else newer.lost
    count_max = max(replica_count, len(one.damage), len(other.damage))
    if (kept := _kept(list(damage.values()), count_max)) != newer.damage or lost != newer.lost:
        newer = replace(newer, damage=kept, lost=lost, revision=newer.revision + 1)
    ended, run = older.run, newer.running
    if ended and run and ended.id == run.id and ended.state is RunState.STOPPED:
        return newer.stop(ended.ended_s, ended.reason)
    return newer


def merge_returned(primary: Results, returned: Results) -> Results:
    """Merge the copy of one of three replicas that has just connected to the primary.

    It may have a later run, and know nothing of what the other two have found meanwhile.
    """
    merged = merge(replace(primary, has_news=True), returned, NODES_MAX)
    differences = union(merged.differences, primary.differences)
    if differences == merged.differences:
        return merged
    return replace(merged, differences=differences, revision=merged.revision + 1)


def keep_own_damage(merged: Results, own: Results, node_id: int) -> Results:
    """Put back the damage that the others forgot when this replica was taken out of the volume."""
    known, left = own.damage_of(node_id), merged.damage_of(node_id)
    if left.ranges or not known.ranges or left.healed_bytes > known.healed_bytes:
        return merged
    others = [each for each in merged.damage if each.node_id != node_id]
    damage = _kept([*others, replace(left, ranges=known.ranges)], NODES_MAX)
    return replace(merged, damage=damage, revision=merged.revision + 1, has_news=True)


def _age(results: Results) -> tuple[int, int, bool, int, int, bool, str]:
    run = results.run
    run_id, state = (0, 0) if run is None else (run.id, run.state)
    is_finished, is_merged = state == RunState.FINISHED, not results.has_news
    # The text only breaks ties, as between two nodes that both stopped a run.
    return results.number, run_id, is_finished, results.revision, state, is_merged, repr(results)


def to_json(results: Results) -> dict[str, Any]:
    """Return the body of a VERIFY_STATE frame, which is also the stored form."""
    return {
        "number": results.number,
        "revision": results.revision,
        "runs": [_run_to_json(run) for run in [results.run] if run],
        "differences": _flat(results.differences),
        "verified_s": results.verified_s,
        "damage": [asdict(each) | {"ranges": _flat(each.ranges)} for each in results.damage],
        "has_news": results.has_news,
        "lost": _flat(results.lost),
        "verified_number": results.verified_number,
    }


def _run_to_json(run: VerifyRun) -> dict[str, Any]:
    body = asdict(run) | {"state": int(run.state)}
    if run.three_ids or run.left_out:
        return body | {"three_ids": list(run.three_ids), "left_out": list(run.left_out)}
    return {key: value for key, value in body.items() if key not in _FIELDS_OF_THREE}


def _flat(differences: Differences) -> list[int]:
    return [number for each in differences for number in each]


def from_json(body: dict[str, Any]) -> Results:
    """Parse what `to_json` returned. Raises `PeerError` for a missing or impossible field."""
    fields = Fields("VERIFY_STATE", body)
    runs = [_run_from(each) for each in fields.objects("runs", 1)]
    damage = fields.objects("damage", NODES_MAX) if fields.has("damage") else []
    return Results(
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
    if fields.has("three_ids"):
        run = replace(
            run,
            three_ids=fields.numbers("three_ids", NODES_MAX),
            left_out=fields.texts("left_out", LEFT_OUT_MAX, TEXT_CHARACTERS_MAX),
            left_out_from=fields.number("left_out_from"),
        )
    if run.left_out and run.left_out_from < run.start:
        raise PeerError("VERIFY_STATE: the part that was left out begins before the run")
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
