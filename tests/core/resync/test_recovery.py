"""Recovery after a crash: exact if one node has its memory, and else beside the clients."""

from __future__ import annotations

from dataclasses import replace

import pytest

from repl.core.membership.promotion import PromoteRequest
from repl.core.model import intents, write_log
from repl.core.model.damage import Damage
from repl.core.model.differences import Difference
from repl.core.model.pins import Trust
from repl.core.model.record import Bitmaps, PeerRecord, VolumeRecord
from repl.core.model.states import Phase
from repl.core.model.undo import UndoCause
from repl.core.model.verify_results import Results
from repl.core.replication import eager
from repl.core.resync import recovery
from repl.core.volume import Volume
from repl.core.wire import Type
from tests.core.pair_of_cores import (
    BETA_ID,
    BLOCK,
    EXTENT,
    SIZE,
    Node,
    Pair,
    data,
    established_pair,
)

#: A byte of old data, and what it turns into.
COLD, ROT = 3 * EXTENT + 8 * BLOCK, 0xEE
#: A block whose write does not reach beta.
UNSENT = (Difference(COLD, COLD + BLOCK, BLOCK),)
ON_BETA = Results(differences=UNSENT, damage=(Damage(BETA_ID, UNSENT),))


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "LONG_RECOVERY_BYTES", EXTENT)
    monkeypatch.setattr(eager, "EAGER_BYTES_MAX", EXTENT)
    monkeypatch.setattr(intents, "SCATTER_COMMITS", 1)
    monkeypatch.setattr(intents, "SCATTER_REGIONS", 0)


def scattered_pair() -> Pair:
    """Everything is hot. Block 1 is acknowledged and unsynced; block 2 is in flight."""
    pair = established_pair()
    for offset in (3 * EXTENT, 0):
        pair.alpha.write(offset, data(1, EXTENT))
        pair.run()
    pair.advance(3.5)
    unsynced = pair.alpha.write(BLOCK, data(2))
    pair.run()
    assert unsynced in pair.alpha.replies
    pair.beta.hold_incoming = True
    pair.alpha.write(2 * BLOCK, data(3))
    pair.run()
    pair.beta.hold_incoming = False
    assert [node.volume.maps.intents.set_bytes for node in pair.nodes] == [SIZE, SIZE]
    return pair


def meet(pair: Pair) -> None:
    """Connect, and connect again if a node closes the connection."""
    for _ in range(2):
        if not pair.alpha.connected:
            pair.cut()
            pair.connect()
            pair.run()


def compared_bytes(node: Node) -> int:
    kinds = (Type.DIGEST, Type.RESYNC_ZERO)
    return sum(header.length for header in node.sent if header.type in kinds)


def assert_serves_before_the_end(pair: Pair, node: Node) -> None:
    assert node.volume.serving and node.peer_state.phase is Phase.SOURCE
    assert node.other.metadata.record.inconsistent
    for each in pair.nodes:
        assert each.volume.status()["peers"][0]["out_of_sync_bytes"] == SIZE
        assert each.situation()["long-recovery"].fields["target"] == node.other.name
    requests = node.write(EXTENT, data(4)), node.flush()
    pair.run()
    assert set(requests) <= set(node.replies)
    node.hold_copies = False
    pair.advance(1)
    assert node.peer_state.is_established and pair.equal()


@pytest.mark.parametrize("power_loss", [False, True])
@pytest.mark.parametrize("survivor", ["runs", "has-folded-its-log", "is-restarted-cleanly"])
def test_crashed_primary_gets_only_its_last_writes_and_overwrites_nothing(
    survivor: str, power_loss: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if survivor == "has-folded-its-log":
        monkeypatch.setattr(write_log, "ENTRIES_MAX", 0)
    pair = scattered_pair()
    pair.alpha.disk[COLD] = ROT
    pair.alpha.durable = pair.alpha.durable[:COLD] + bytes([ROT]) + pair.alpha.durable[COLD + 1 :]
    pair.restart(pair.alpha, power_loss=power_loss)
    if survivor == "is-restarted-cleanly":
        pair.beta.begin_turn().close()
        pair.run()
        pair.restart(pair.beta)
    before = bytes(pair.beta.disk)
    meet(pair)
    assert (compared_bytes(pair.beta), compared_bytes(pair.alpha)) == (BLOCK, 0)
    assert pair.beta.disk == before and "RESYNC_STARTED" in pair.alpha.codes
    assert pair.alpha.durable[BLOCK : 2 * BLOCK] == data(2)
    assert pair.alpha.volume.serving and pair.alpha.peer_state.is_established


def test_write_that_never_left_an_eager_primary_is_undone_from_the_survivor() -> None:
    pair = established_pair()
    pair.advance(0.5)
    pair.beta.hold_incoming = True
    pair.alpha.write(BLOCK, data(1))
    pair.run()
    assert pair.alpha.disk[BLOCK] == 1
    pair.restart(pair.alpha)
    pair.beta.hold_incoming = False
    meet(pair)
    assert compared_bytes(pair.beta) and not compared_bytes(pair.alpha)
    assert pair.alpha.volume.serving and not any(pair.alpha.disk)


def test_takeover_leaves_only_the_last_writes_to_resync() -> None:
    pair = scattered_pair()
    pair.restart(pair.alpha, power_loss=True)
    pair.beta.promote(PromoteRequest(peer_dead="alpha"))
    pair.advance(5)
    meet(pair)
    assert compared_bytes(pair.beta) == BLOCK
    assert pair.beta.peer_state.is_established and pair.equal()


@pytest.mark.parametrize("power_loss", [False, True])
def test_former_primary_resumes_at_once_after_both_crashed(power_loss: bool) -> None:
    pair = scattered_pair()
    for node in pair.nodes:
        pair.restart(node, power_loss=power_loss)
    pair.alpha.hold_copies = True
    meet(pair)
    assert "RESUMED" in pair.alpha.codes
    assert_serves_before_the_end(pair, pair.alpha)


def test_target_does_not_give_way_before_the_source_has_synced() -> None:
    pair = scattered_pair()
    for node in pair.nodes:
        pair.restart(node)
    pair.alpha.hold_syncs = True
    meet(pair)
    assert pair.alpha.peer_state.phase is Phase.SOURCE_STARTING
    assert not pair.beta.metadata.record.inconsistent


@pytest.mark.parametrize("is_promoted", [False, True])
def test_node_with_the_cache_can_serve_at_once_or_else_the_former_primary_resumes(
    is_promoted: bool,
) -> None:
    pair = scattered_pair()
    pair.restart(pair.alpha, power_loss=True)
    pair.restart(pair.beta)
    pair.beta.hold_copies = True
    meet(pair)
    if is_promoted:
        pair.beta.promote()
        pair.run()
        assert_serves_before_the_end(pair, pair.beta)
    else:
        pair.beta.hold_copies = False
        pair.advance(1)
    assert pair.alpha.volume.serving != is_promoted and not pair.alpha.volume.resume_pending
    assert pair.equal() and pair.alpha.disk[BLOCK : 2 * BLOCK] == data(2)


@pytest.mark.parametrize(
    ("power_losses", "is_spared"), [((), True), (("alpha", "beta"), True), (("beta",), False)]
)
def test_long_recovery_spares_a_listed_difference_or_keeps_an_undo_version(
    power_losses: tuple[str, ...], is_spared: bool
) -> None:
    pair = scattered_pair()
    for node in pair.nodes:
        pair.restart(node, power_loss=node.name in power_losses)
        node.volume.verification.open(Results(differences=(Difference(COLD, COLD + BLOCK, BLOCK),)))
    pair.alpha.disk[COLD] = ROT
    meet(pair)
    pair.advance(1)
    assert pair.alpha.peer_state.is_established
    assert pair.beta.disk[COLD] == (1 if is_spared else ROT)
    assert pair.beta.versions == ([] if is_spared else [UndoCause.RESYNC])
    assert pair.beta.disk[:COLD] == pair.alpha.disk[:COLD]


@pytest.mark.parametrize(
    ("meanwhile", "is_spared"),
    [("", True), ("write", False), ("crash", False), ("power loss of the peer", False)],
)
def test_crashed_node_that_goes_on_alone_keeps_its_listed_damage_to_itself(meanwhile, is_spared):
    pair = scattered_pair()
    pair.restart(pair.alpha)
    pair.restart(pair.beta, power_loss=meanwhile.startswith("power"))
    pair.alpha.disk[COLD] = ROT
    pair.alpha.promote(PromoteRequest(peer_dead="beta"))
    pair.advance(3)
    pair.alpha.write(COLD + BLOCK * (meanwhile != "write"), data(ROT))
    pair.run()
    if meanwhile == "crash":
        pair.restart(pair.alpha)
    for node in pair.nodes:
        node.volume.verification.open(Results(differences=(Difference(COLD, COLD + BLOCK, BLOCK),)))
    meet(pair)
    pair.advance(1)
    assert pair.alpha.peer_state.is_established
    assert pair.beta.disk[COLD] == (1 if is_spared else ROT)
    assert pair.beta.versions == ([] if is_spared else [UndoCause.RESYNC])
    for part in (slice(COLD), slice(COLD + BLOCK, None)):
        assert pair.beta.disk[part] == pair.alpha.disk[part]


def crash_with_a_guarded_write(results: Results) -> Pair:
    """Recover a pair that guards the block of its unsent write, and starts with these results."""
    pair = scattered_pair()
    for node in pair.nodes:
        node.volume.verification.digests.guard(UNSENT)
    pair.run()
    for node in pair.nodes:
        pair.restart(node)
        node.volume.verification.open(results)
    pair.alpha.disk[COLD : COLD + BLOCK] = data(4)
    meet(pair)
    pair.advance(1)
    return pair


@pytest.mark.parametrize("results", [Results(), ON_BETA], ids=["forgotten", "on the target"])
def test_recovery_copies_a_listed_block_that_is_not_disputed(results: Results) -> None:
    assert crash_with_a_guarded_write(results).equal()


def test_target_keeps_an_undo_version_of_a_listed_block_that_is_not_disputed() -> None:
    assert crash_with_a_guarded_write(ON_BETA).beta.versions == [UndoCause.RESYNC]


@pytest.mark.parametrize("trust", [Trust.DATED, Trust.UNPROVEN])
def test_backing_with_less_evidence_is_the_target_after_two_crashes(trust: Trust) -> None:
    pair = scattered_pair()
    pair.restart(pair.beta)
    pair.alpha.boot(pair.alpha.boot_id, trust=trust)
    pair.alpha.disk[COLD] = ROT
    meet(pair)
    pair.advance(1)
    assert pair.alpha.volume.serving and pair.equal() and pair.beta.disk[COLD] == 1


def test_rewritten_pins_cost_no_comparison_of_wide_intents() -> None:
    record = VolumeRecord(1, 1 << 30, lineage=established_pair().alpha.volume.record.lineage)
    record = replace(record, clean=False, peers=(PeerRecord("beta", BETA_ID),))
    for marked_bytes, compared in ((256 << 20, 256 << 20), (1 << 30, 0)):
        maps = Bitmaps.empty(record.size_bytes, ("beta",))
        maps.intents.mark(0, marked_bytes)
        clock = {"now_s": 0.0, "wall_clock_s": 0}
        Volume("r0", "alpha", record, maps, boot_id="b", random_id=int, trust=Trust.DATED, **clock)
        assert maps.remaining.set_bytes == compared


def test_full_resync_of_a_refuted_backing_keeps_its_listed_blocks_for_an_undo() -> None:
    pair = scattered_pair()
    pair.cut()
    pair.beta.boot("another", trust=Trust.REFUTED)
    pair.beta.volume.verification.open(Results(differences=(Difference(0, BLOCK, BLOCK),)))
    meet(pair)
    assert pair.beta.versions == [UndoCause.RESYNC]


def test_primary_without_its_member_returns_to_single_extents() -> None:
    pair = scattered_pair()
    pair.cut()
    pair.advance(5)
    assert pair.alpha.volume.record.alone
    for offset in (3 * EXTENT, EXTENT):
        pair.alpha.write(offset, data(7))
        pair.run()
    assert pair.alpha.metadata.maps().intents.count <= 3
    assert pair.alpha.volume.state.intents.doublings == 0
    assert pair.alpha.volume.maps.dirty["beta"].set_bytes <= 4 * BLOCK


@pytest.mark.parametrize("is_removed", [False, True])
def test_returning_secondary_gets_only_what_the_primary_knows_it_may_lack(is_removed: bool) -> None:
    pair = scattered_pair()
    pair.advance(4)
    pair.alpha.write(5 * BLOCK, data(5))
    pair.run()
    pair.restart(pair.beta, power_loss=True)
    if is_removed:
        pair.alpha.write(5 * BLOCK, data(6))
        pair.advance(2)
    assert pair.alpha.volume.record.alone == is_removed
    meet(pair)
    pair.advance(3)
    assert compared_bytes(pair.alpha) == BLOCK
    assert pair.alpha.peer_state.is_established and pair.equal()


def test_wide_regions_cool_after_a_minute_without_writes() -> None:
    pair = scattered_pair()
    pair.advance(20)
    assert [node.volume.maps.intents.set_bytes for node in pair.nodes] == [SIZE, SIZE]
    pair.advance(45)
    for node in pair.nodes:
        assert (node.metadata.maps().intents.count, node.volume.state.intents.doublings) == (0, 0)


@pytest.mark.parametrize("refusing", ["alpha", "beta"])
def test_either_node_can_refuse_wide_intents_and_the_pair_then_stays_redundant(
    refusing: str,
) -> None:
    pair = established_pair()
    getattr(pair, refusing).volume.state.intents.allows_wide = False
    pair.cut()
    meet(pair)
    for offset in (3 * EXTENT, 0):
        pair.alpha.write(offset, data(1))
        pair.run()
    assert [node.volume.maps.intents.count for node in pair.nodes] == [2, 2]
    for node in pair.nodes:
        pair.restart(node)
    getattr(pair, refusing).volume.state.intents.allows_wide = False
    pair.alpha.hold_copies = True
    meet(pair)
    assert pair.alpha.peer_state.phase is Phase.SOURCE
    assert not pair.beta.volume.record.inconsistent and not pair.alpha.volume.serving
