"""A peer under a new name is known by its node id, and a stranger under that name is not."""

from __future__ import annotations

from copy import deepcopy

import pytest

from repl.core.membership.peer_names import configure_peers
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.outbox import Commit, MapName, MapPage
from repl.core.model.record import PeerRecord, VolumeRecord
from repl.core.replication.checkpoint import CHECKPOINT_INTERVAL_S
from tests.core.asking import promote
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


def configure(node: Node, peer_name: str) -> None:
    """Restart a node with this name for its peer, as the engine opens it."""
    metadata = node.metadata
    maps = metadata.maps()
    record = configure_peers(metadata.record, maps, (peer_name,), 4)
    dirty = maps.dirty[peer_name]
    pages = [MapPage(MapName.DIRTY, peer_name, n, dirty.page(n)) for n in dirty.take_changed()]
    metadata.store(Commit(0, record, pages))
    node.peer_name = peer_name
    node.boot(node.boot_id, peers=(peer_name,))
    node.pair.run()


def rename(node: Node, *names: str) -> None:
    """Rename a node in both configurations, several times before they connect again."""
    node.pair.cut()
    for name in names:
        node.name = name
        node.boot(node.boot_id, peers=(node.peer_name,))
        configure(node.other, name)


def meet(pair: Pair) -> str:
    """Connect the two until they stay connected, and return the handshake's rule."""
    for _ in range(3):
        if not pair.alpha.connected:
            pair.cut()
            pair.connect()
            pair.advance(20.0)
    assert pair.alpha.peer_state.decision is not None and not pair.alpha.broken
    return pair.alpha.peer_state.decision.rule


def write_alone(pair: Pair, offset: int) -> None:
    """Let alpha write without its peer, until only the dirty bitmap remembers that."""
    pair.advance(10.0)  # after a restart, it first waits for its peer
    written = pair.alpha.write(offset, data(7))
    pair.advance(10 * CHECKPOINT_INTERVAL_S)
    assert written in pair.alpha.replies and not pair.alpha.metadata.maps().intents.count


def put_in_betas_place(pair: Pair, node: Node) -> None:
    pair.cut()
    pair.beta, pair.nodes = node, (pair.alpha, node)
    configure(pair.alpha, node.name)


def stranger(pair: Pair, name: str, node_id: int) -> Node:
    record = VolumeRecord(node_id, SIZE, known_zeroes=True, peers=(PeerRecord("alpha"),))
    return Node(pair, name, "alpha", record)


@pytest.mark.parametrize(
    "names", [("gamma",), ("gamma", "delta"), ("gamma", "beta"), tuple("cdefgh")], ids="-".join
)
@pytest.mark.parametrize("is_behind", [False, True])
def test_renamed_peer_gets_only_what_it_lacks(names: tuple[str, ...], is_behind: bool) -> None:
    pair = established_pair(primary=is_behind)
    if is_behind:
        pair.cut()
        write_alone(pair, 0)
    rename(pair.beta, *names[:1])
    if is_behind:
        write_alone(pair, EXTENT)
    rename(pair.beta, *names[1:])
    assert meet(pair) == ("ancestor" if is_behind else "equal")
    assert pair.equal() and pair.alpha.peer_state.is_established
    assert pair.alpha.session.resync_sent_bytes < (3 * BLOCK if is_behind else 1)
    known = [peer.name for peer in pair.alpha.metadata.record.peers if peer.node_id]
    assert known == [names[-1]] and "PEER_REFUSED" not in pair.beta.codes
    assert promote(pair.alpha) in ("", "ALREADY")


def test_both_renamed_keep_what_was_in_flight() -> None:
    pair = established_pair()
    pair.alpha.write(0, data(7))
    pair.run()
    pair.restart(pair.beta, power_loss=True)
    rename(pair.beta, "gamma")
    rename(pair.alpha, "delta")
    assert meet(pair) == "equal-unsettled"
    assert pair.equal() and pair.beta.disk[:BLOCK] == data(7)


def test_new_name_proves_nothing_before_a_handshake() -> None:
    pair = established_pair(primary=False)
    rename(pair.beta, "gamma")
    assert promote(pair.alpha, PromoteRequest(peer_dead="gamma")) == "PROMOTE_NO_EVIDENCE"


def test_stranger_gets_everything_and_stands_for_no_member() -> None:
    pair = established_pair()
    pair.alpha.write(0, data(7))
    pair.advance(10 * CHECKPOINT_INTERVAL_S)
    put_in_betas_place(pair, stranger(pair, "gamma", 33))
    assert meet(pair) == "one-fresh" and pair.equal()
    assert promote(pair.alpha) == "PROMOTE_NO_EVIDENCE"
    assert "PEER_RENAMED" not in pair.alpha.codes
    assert pair.alpha.metadata.record.peer("beta").node_id == BETA_ID


def test_restored_image_under_a_new_name_is_refused() -> None:
    pair = established_pair(primary=False)
    image = deepcopy(pair.beta.metadata)
    pair.cut()
    meet(pair)
    pair.beta.metadata = image
    rename(pair.beta, "gamma")
    assert meet(pair) == "no-common-contact"


@pytest.mark.parametrize("is_the_old_one", [False, True])
def test_name_of_a_replaced_node_is_used_again(is_the_old_one: bool) -> None:
    pair = established_pair()
    beta = pair.beta
    pair.cut()
    write_alone(pair, 0)
    put_in_betas_place(pair, stranger(pair, "gamma", 33))
    assert meet(pair) == "one-fresh"
    pair.cut()
    write_alone(pair, EXTENT)
    if is_the_old_one:
        put_in_betas_place(pair, beta)
    else:
        rename(pair.beta, "beta")
    assert meet(pair) == ("ancestor-without-base" if is_the_old_one else "ancestor")
    assert pair.equal() and pair.alpha.peer_state.is_established


def test_member_keeps_its_slot_however_many_strangers_come() -> None:
    pair = established_pair(primary=False)
    for number in range(6):
        put_in_betas_place(pair, stranger(pair, f"new{number}", 30 + number))
        assert meet(pair) == "one-fresh"
        assert [each["name"] for each in pair.alpha.volume.status()["removed_members"]] == ["beta"]
    assert len(pair.alpha.metadata.record.peers) == 4
