"""The catalogue keeps blank replicas from making a volume, and foreign ones from being used."""

from __future__ import annotations

from dataclasses import replace

import pytest

from repl.core import actions, queries
from repl.core.model.placement import Move, Placement
from repl.core.model.record import PEERS_MAX
from tests.core.pair_of_cores import Node, Pair, established_pair


def rule(node: Node) -> str:
    assert node.peer_state.decision is not None
    return node.peer_state.decision.rule


@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_blank_replicas_make_a_generation_only_once_both_may(name: str) -> None:
    pair = Pair()
    node = getattr(pair, name)
    node.ask(actions.TakePlacement(Placement(may_create=False)))
    pair.connect()
    pair.run()
    assert rule(pair.alpha) == rule(pair.beta) == "may-not-create"
    assert pair.alpha.volume.record.fresh and pair.beta.volume.record.fresh
    node.ask(actions.TakePlacement(Placement()))
    pair.run()
    pair.connect()
    pair.run()
    status = node.volume.status()
    assert int(status["volume_id"], 16) == node.other.volume.record.volume_id
    assert status["lineage"] == [status["generation"]["id"]]


def test_a_foreign_replica_is_neither_connected_nor_promoted() -> None:
    pair = established_pair(primary=False)
    own = pair.alpha.volume.record.volume_id
    pair.alpha.ask(actions.TakePlacement(Placement(may_create=False, volume_id=own)))
    pair.run()
    assert pair.alpha.peer_state.is_established
    pair.alpha.ask(actions.TakePlacement(Placement(volume_id=own + 1)))
    pair.run()
    pair.connect()
    pair.run()
    assert rule(pair.alpha) == rule(pair.beta) == "foreign-replica"
    assert pair.alpha.volume.status()["promotable"]["code"] == "PROMOTE_FOREIGN"


def test_a_foreign_replica_does_not_fill_a_blank_one() -> None:
    pair = Pair(known_zeroes=False)
    pair.alpha.adopt()
    pair.run()
    pair.beta.ask(
        actions.TakePlacement(Placement(volume_id=pair.alpha.volume.record.volume_id + 1))
    )
    pair.connect()
    pair.run()
    assert rule(pair.beta) == "foreign-replica"
    assert pair.beta.volume.record.fresh


def test_a_blank_replica_joins_no_volume_that_its_node_has_under_another_name() -> None:
    pair = Pair(known_zeroes=False)
    pair.alpha.adopt()
    pair.run()
    taken_ids = (pair.alpha.volume.record.volume_id,)
    pair.beta.ask(actions.TakePlacement(Placement(taken_ids=taken_ids)))
    pair.connect()
    pair.run()
    assert rule(pair.alpha) == rule(pair.beta) == "renamed-on-one"
    assert pair.beta.volume.record.fresh


def place_move(node: Node, newcomer: str, **fields: bool) -> dict:
    node.ask(actions.TakePlacement(Placement(move=Move("beta", newcomer, **fields)), "beta"))
    node.pair.run()
    return node.volume.status()["move"]


def test_more_newcomers_than_slots_never_displace_the_peer() -> None:
    pair = established_pair()
    known = pair.alpha.volume.record.peer("beta")
    for name in ("c", "d", "e", "f", "g", "c"):
        assert place_move(pair.alpha, name)["state"] == "waiting"
        assert pair.alpha.volume.query(queries.wanted_peers) == ["beta", name]
        assert place_move(pair.alpha, name, is_cancelled=True)["state"] == "cancelled"
        assert pair.alpha.volume.query(queries.wanted_peers) == ["beta"]
        assert len(pair.alpha.volume.stored_record.peers) <= PEERS_MAX
    assert pair.alpha.volume.record.peer("beta") == known
    assert pair.alpha.peer_state.is_established


def test_no_move_begins_beside_a_peer_that_could_not_leave() -> None:
    pair = established_pair()
    peer = pair.alpha.peer_state
    peer.their_hello = replace(peer.their_hello, moves=False)
    move = place_move(pair.alpha, "gamma")
    assert move["state"] == "waiting" and move["why"]
    assert pair.alpha.volume.query(queries.wanted_peers) == ["beta"]


def test_only_a_primary_connects_to_a_newcomer() -> None:
    pair = established_pair(primary=False)
    assert place_move(pair.alpha, "gamma")["state"] == "waiting"
    assert pair.alpha.volume.query(queries.wanted_peers) == ["beta"]


def test_settings_alone_do_not_change_the_peer_of_a_running_volume() -> None:
    pair = established_pair()
    place_move(pair.alpha, "gamma")
    pair.alpha.ask(actions.TakePlacement(Placement(), "gamma"))
    pair.run()
    assert pair.alpha.volume.peer_names == ("beta",)
    assert pair.alpha.peer_state.is_established
