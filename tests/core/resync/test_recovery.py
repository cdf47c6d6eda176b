"""Long crash-recovery resyncs: a node serves again before the comparison has ended."""

from __future__ import annotations

import pytest

from repl.core.model import intents
from repl.core.model.states import Phase
from repl.core.replication import receiver
from repl.core.resync import recovery
from repl.core.wire import Type
from tests.core.pair_of_cores import BLOCK, EXTENT, SIZE, Node, Pair, data, established_pair


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "LONG_RECOVERY_BYTES", EXTENT)
    monkeypatch.setattr(intents, "SCATTER_COMMITS", 1)
    monkeypatch.setattr(intents, "SCATTER_REGIONS", 0)


def scattered_pair() -> Pair:
    """Everything is hot. Block 1 is acknowledged and unsynced; block 2 reached only alpha."""
    pair = established_pair()
    for offset in (3 * EXTENT, 0):
        pair.alpha.write(offset, data(1, EXTENT))
        pair.run()
    pair.advance(2.5)
    unsynced = pair.alpha.write(BLOCK, data(2))
    pair.run()
    assert unsynced in pair.alpha.replies
    pair.beta.hold_incoming = True
    pair.alpha.write(2 * BLOCK, data(3))
    pair.run()
    pair.alpha.durable = pair.alpha.durable[: 2 * BLOCK] + bytes(pair.alpha.disk[2 * BLOCK :])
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
    for status in (each.volume.status() for each in pair.nodes):
        assert status["peers"][0]["out_of_sync_bytes"] == SIZE
        assert f"{node.other.name} is inconsistent" in status["why"]
    requests = node.write(EXTENT, data(4)), node.flush()
    pair.run()
    assert set(requests) <= set(node.replies)
    node.hold_copies = False
    pair.advance(1)
    assert node.peer_state.is_established and pair.equal()


@pytest.mark.parametrize(
    ("restarts", "power_loss"),
    [(("alpha",), False), (("alpha",), True), (("alpha", "beta"), False)],
)
def test_former_primary_resumes_at_once_with_every_acknowledged_write(
    restarts: tuple[str, ...], power_loss: bool
) -> None:
    pair = scattered_pair()
    for name in restarts:
        pair.restart(getattr(pair, name), power_loss=power_loss)
    pair.alpha.hold_copies = True
    meet(pair)
    assert compared_bytes(pair.beta) <= BLOCK
    assert pair.alpha.durable[BLOCK : 2 * BLOCK] == data(2)
    assert "RESUMED" in pair.alpha.codes
    assert_serves_before_the_end(pair, pair.alpha)


def test_former_primary_resumes_at_once_after_both_lost_power() -> None:
    pair = scattered_pair()
    for node in pair.nodes:
        pair.restart(node, power_loss=True)
    pair.alpha.hold_copies = True
    meet(pair)
    assert_serves_before_the_end(pair, pair.alpha)


def test_target_does_not_give_way_before_the_source_has_synced() -> None:
    pair = scattered_pair()
    for node in pair.nodes:
        pair.restart(node)
    pair.alpha.hold_syncs = True
    meet(pair)
    assert pair.alpha.peer_state.phase is Phase.SOURCE_STARTING
    assert not pair.beta.metadata.record.inconsistent


def test_survivor_can_be_promoted_at_once_if_the_former_primary_does_not_resume() -> None:
    pair = scattered_pair()
    pair.restart(pair.alpha)
    pair.alpha.demote()
    pair.beta.hold_copies = True
    meet(pair)
    pair.beta.promote()
    pair.run()
    assert_serves_before_the_end(pair, pair.beta)


@pytest.mark.parametrize("cause", ["forgotten", "restarted", "older-peer"])
def test_everything_is_compared_first_if_the_unsynced_writes_are_unknown(
    cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if cause == "forgotten":
        monkeypatch.setattr(receiver, "REMEMBERED_WRITES_MAX", 1)
    pair = scattered_pair()
    pair.restart(pair.alpha, power_loss=True)
    if cause == "restarted":
        pair.restart(pair.beta)
    elif cause == "older-peer":
        monkeypatch.setattr(recovery, "terms_to_json", lambda _peer: {})
    meet(pair)
    assert compared_bytes(pair.beta) >= SIZE
    assert pair.alpha.volume.serving and pair.equal()
    assert pair.alpha.disk[BLOCK : 2 * BLOCK] == data(2)
    assert pair.alpha.volume.state.intents.may_widen == (cause != "older-peer")


@pytest.mark.parametrize("is_removed", [False, True])
def test_returning_secondary_gets_only_what_the_primary_knows_it_may_lack(is_removed: bool) -> None:
    pair = scattered_pair()
    pair.alpha.flush()
    pair.run()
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
    getattr(pair, refusing).volume.state.wide_intents = False
    pair.cut()
    meet(pair)
    for offset in (3 * EXTENT, 0):
        pair.alpha.write(offset, data(1))
        pair.run()
    assert [node.volume.maps.intents.count for node in pair.nodes] == [2, 2]
    for node in pair.nodes:
        pair.restart(node)
    getattr(pair, refusing).volume.state.wide_intents = False
    pair.alpha.hold_copies = True
    meet(pair)
    assert pair.alpha.peer_state.phase is Phase.SOURCE
    assert not pair.beta.volume.record.inconsistent and not pair.alpha.volume.serving
