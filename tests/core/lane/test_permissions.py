"""Each condition of a grant refuses by itself.

In a running volume most of them come together, and Python checks again what the lane hands over. So
these tests force one fact at a time on a pair that is in sync.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

import pytest

from repl.core.lane.access import BUSY_RANGES_MAX, Permit
from repl.core.lane.permissions import is_sent_writes
from repl.core.model.lane import Conditions, Decline, SyncBy
from repl.core.model.read_check import ReadCheck
from repl.core.model.states import Phase
from repl.core.replication.trims import UNSURVEYED_BYTES_MAX
from repl.core.volume import Volume
from tests.core.lane.serving import serving
from tests.sim.world import World

Force = Callable[[object, str, object], None]

AGAINST_READS = [
    ("state.failed", "an error", Decline.ROLE),
    ("state.is_withheld", True, Decline.ROLE),
    ("parts.introduction.forwards", True, Decline.FORWARDING),
    ("state.unconfirmed_peers", {"beta"}, Decline.FROZEN),
    ("parts.writes.freezes.reasons", {"a cut"}, Decline.FROZEN),
    ("parts.writes.freezes.held", ["a request"], Decline.FROZEN),
    ("parts.writes._awaiting_lease", ["a read"], Decline.FROZEN),
    ("parts.writes.replies.are_suppressed", True, Decline.FROZEN),
    ("state.lease.is_resting", True, Decline.RESTING),
    ("state.lease.reads_wait", True, Decline.LEASE),
    ("parts.verification.state.damaged", ["a range"], Decline.DAMAGE),
]
AGAINST_CHANGES = [
    ("state.is_changing_role", True, Decline.ROLE),
    ("state.full", "no space", Decline.DISK_FULL),
    ("state.size_bytes", 4096, Decline.GROWTH),
    ("state.listed", ["a range"], Decline.DAMAGE),
    ("state.coverage.guards.ranges", ["a range"], Decline.DAMAGE),
    ("state.gate.is_closed", True, Decline.SNAPSHOT),
]
AGAINST_WRITES = [
    ("parts.writes.heals.suspected", ["a span"], Decline.DAMAGE),
    ("state.is_changing_generation", True, Decline.GENERATION),
    ("parts.writes.replies._may_acknowledge", lambda: False, Decline.GENERATION),
    ("parts.writes.replies.marked_ahead", 7, Decline.GENERATION),
    ("parts.writes.replies.held", ["a write"], Decline.GENERATION),
    ("parts.writes.replies.recovering_members", {"beta": 1}, Decline.MEMBER),
    ("state.named", list, Decline.MEMBER),
    ("parts.writes.slots.waiting", ["a write"], Decline.INTENT_SLOTS),
    *AGAINST_CHANGES,
]
AGAINST_FRAMES = [
    ("state.failed", "an error", Decline.ROLE),
    ("state.abandoned_writes", {"a write"}, Decline.ROLE),
    ("state.lease.is_resting", True, Decline.RESTING),
    *AGAINST_CHANGES,
]


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    with serving() as script:
        script.play("run 0.5s")
        yield script.world


@pytest.fixture
def force(monkeypatch: pytest.MonkeyPatch) -> Force:
    """Give an attribute or a property a value, by its path from an object."""

    def force(start: object, path: str, value: object) -> None:
        owner, _, name = path.rpartition(".")
        kind = type(attrgetter(owner)(start) if owner else start)
        monkeypatch.setattr(kind, name, property(lambda _self: value), raising=False)

    return force


def _permit(volume: Volume, **conditions: Any) -> Permit:
    return volume.lane.permit(Conditions(**conditions))


def test_a_pair_in_sync_is_permitted_everything(world: World) -> None:
    assert _permit(world.alpha.core).grant.writes is not None
    assert _permit(world.beta.core).grant.frames is not None


@pytest.mark.parametrize(("path", "value", "why"), AGAINST_READS)
def test_reads_are_refused(world: World, force: Force, path: str, value: Any, why: Decline) -> None:
    force(world.alpha.core, path, value)
    permit = _permit(world.alpha.core)
    assert (permit.refusal, permit.permits_any) == (why, False)


@pytest.mark.parametrize(("path", "value", "why"), AGAINST_WRITES)
def test_writes_are_refused(
    world: World, force: Force, path: str, value: Any, why: Decline
) -> None:
    force(world.alpha.core, path, value)
    permit = _permit(world.alpha.core)
    assert (permit.refusal, permit.grant.writes, permit.grant.may_read) == (why, None, True)


@pytest.mark.parametrize(("path", "value", "why"), AGAINST_FRAMES)
def test_frames_are_refused(
    world: World, force: Force, path: str, value: Any, why: Decline
) -> None:
    force(world.beta.core, path, value)
    permit = _permit(world.beta.core)
    assert (permit.refusal, permit.permits_any) == (why, False)


@pytest.mark.parametrize(
    "facts",
    [{"is_in_sync": False}, {"phase": Phase.JOINING, "is_in_sync": True}],
    ids=["behind", "joining"],
)
def test_writes_need_a_settled_member(world: World, force: Force, facts: dict[str, Any]) -> None:
    for name, value in facts.items():
        force(world.alpha.core.state.peers["beta"], name, value)
    assert _permit(world.alpha.core).refusal is Decline.MEMBER


@pytest.mark.parametrize(
    ("is_inconsistent", "saves", "why"),
    [(True, True, Decline.RESYNC), (True, False, None), (False, True, None)],
)
def test_frames_are_refused_on_a_resync_target_that_saves_old_blocks(
    world: World, force: Force, is_inconsistent: bool, saves: bool, why: Decline | None
) -> None:
    force(world.beta.core, "state.record.inconsistent", is_inconsistent)
    force(world.beta.core, "state.gate.saves", saves)
    assert _permit(world.beta.core).refusal is why


def test_writes_are_refused_beside_a_named_extra_that_no_flush_awaits(
    world: World, force: Force
) -> None:
    state = world.alpha.core.state
    awaited = state.named()
    extra = SimpleNamespace(
        phase=Phase.ESTABLISHED, is_named=True, is_in_sync=True, mirroring=False
    )
    force(state, "named", lambda: awaited)
    force(state, "extra", extra)
    assert _permit(world.alpha.core).refusal is Decline.MEMBER


def test_frames_need_a_receiving_connection(world: World, force: Force) -> None:
    force(world.beta.core.state.peers["alpha"], "receiving", False)
    assert not _permit(world.beta.core).permits_any


def test_an_obstacle_of_the_data_path_stops_all_changes(world: World) -> None:
    assert _permit(world.alpha.core, obstacle=Decline.UNDO).grant.writes is None
    assert _permit(world.beta.core, obstacle=Decline.UNDO).grant.frames is None


def test_the_grant_lists_what_python_has_claimed_or_blocked(world: World, force: Force) -> None:
    core = world.alpha.core
    force(core, "parts.writes.locks.ranges.all", lambda: [(0, 512)])
    force(core, "parts.writes.locks.blocked", [SimpleNamespace(offset=4096, length=512)])
    assert _permit(core).grant.busy == [(0, 512, False), (4096, 4608, False)]


def test_too_many_busy_ranges_stop_the_lane(world: World) -> None:
    on_disk = ((0, 1, True),) * (BUSY_RANGES_MAX + 1)
    assert _permit(world.alpha.core, on_disk=on_disk).refusal is Decline.LIMIT


def test_frames_wait_behind_those_of_python(world: World, force: Force) -> None:
    core = world.beta.core
    assert _permit(core, has_waiting_frames=True).grant.frames.must_wait
    force(core.parts.sessions["alpha"].receiver, "backlog", 1)
    assert _permit(core).grant.frames.must_wait


@pytest.mark.parametrize(
    ("is_wanted", "is_round_due", "may_sync", "by"),
    [
        (False, False, True, SyncBy.LANE),
        (True, False, True, SyncBy.CORE),
        (False, True, True, SyncBy.ON_REQUEST),
        (False, False, False, SyncBy.ON_REQUEST),
    ],
)
def test_the_lane_starts_only_plain_syncs(
    world: World, force: Force, is_wanted: bool, is_round_due: bool, may_sync: bool, by: SyncBy
) -> None:
    core = world.alpha.core
    force(core, "state.syncs.is_wanted", is_wanted)
    force(core, "parts.pinning.is_round_due", lambda: is_round_due)
    assert _permit(core, may_sync=may_sync).grant.syncs.by is by


@pytest.mark.parametrize("path", ["volume.commits.generation_id", "connection_number"])
def test_the_epoch_changes_with_the_terms(world: World, force: Force, path: str) -> None:
    core = world.alpha.core
    before = _permit(core).epoch
    force(core.state.peers["beta"], path, 12345)
    assert _permit(core).epoch != before


@pytest.mark.parametrize(
    ("is_mirroring", "is_keeping_up", "is_sent"),
    [(True, True, True), (True, False, False), (False, True, False)],
)
def test_a_newcomer_is_sent_writes_while_it_keeps_up(
    is_mirroring: bool, is_keeping_up: bool, is_sent: bool
) -> None:
    source = SimpleNamespace(is_keeping_up=is_keeping_up)
    extra: Any = SimpleNamespace(
        mirroring=is_mirroring, is_named=False, is_extra=True, source=source
    )
    assert is_sent_writes(extra) == is_sent


def _trims(volume: Volume, unit_bytes: int = 4096) -> object:
    blocks = _permit(volume, hole_unit_bytes=unit_bytes).grant.blocks
    assert blocks is not None
    return blocks.trims


@pytest.mark.parametrize("node", ["alpha", "beta"])
def test_small_trims_are_permitted_if_the_backing_can_punch(world: World, node: str) -> None:
    core = getattr(world, node).core
    assert _trims(core) == (4096, UNSURVEYED_BYTES_MAX)
    assert _trims(core, 0) is None


@pytest.mark.parametrize("node", ["alpha", "beta"])
def test_trims_are_refused_beside_snapshots(world: World, force: Force, node: str) -> None:
    core = getattr(world, node).core
    force(core, "state.gate.is_on", True)
    assert _trims(core) is None


@pytest.mark.parametrize(
    ("mode", "has_digests", "is_checked"),
    [
        (ReadCheck.HEAL, True, True),
        (ReadCheck.STRICT, True, True),
        (ReadCheck.OFF, True, False),
        (ReadCheck.HEAL, False, False),
    ],
)
def test_reads_are_checked_if_that_is_wanted_and_digests_are_kept(
    world: World, force: Force, mode: ReadCheck, has_digests: bool, is_checked: bool
) -> None:
    core = world.alpha.core
    force(core, "parts.verification.state.read_check", mode)
    force(core, "state.coverage.is_on", has_digests)
    assert (_permit(core).grant.digests is not None) == is_checked


def test_the_lane_is_told_of_a_batch_of_digests(world: World, force: Force) -> None:
    core = world.alpha.core
    force(core, "parts.verification.state.read_check", ReadCheck.HEAL)
    force(core, "state.coverage.is_on", True)
    force(core, "parts.verification.digests.is_storing", True)
    assert _permit(core).grant.digests.is_storing
