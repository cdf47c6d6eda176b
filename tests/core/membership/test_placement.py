"""The catalogue keeps blank replicas from making a volume, and foreign ones from being used."""

from __future__ import annotations

import pytest

from repl.core import actions
from repl.core.model.placement import Placement
from tests.core.pair_of_cores import Node, Pair, established_pair


def rule(node: Node) -> str:
    assert node.peer_state.decision is not None
    return node.peer_state.decision.rule


@pytest.mark.parametrize("name", ["alpha", "beta"])
def test_blank_replicas_make_a_generation_only_once_both_may(name: str) -> None:
    pair = Pair()
    node = getattr(pair, name)
    node.ask(actions.Place(Placement(may_create=False)))
    pair.connect()
    pair.run()
    assert rule(pair.alpha) == rule(pair.beta) == "may-not-create"
    assert pair.alpha.volume.record.fresh and pair.beta.volume.record.fresh
    node.ask(actions.Place(Placement()))
    pair.run()
    pair.connect()
    pair.run()
    status = node.volume.status()
    assert int(status["volume_id"], 16) == node.other.volume.record.volume_id
    assert status["lineage"] == [status["generation"]["id"]]


def test_a_foreign_replica_is_neither_connected_nor_promoted() -> None:
    pair = established_pair(primary=False)
    own = pair.alpha.volume.record.volume_id
    pair.alpha.ask(actions.Place(Placement(may_create=False, volume_id=own)))
    pair.run()
    assert pair.alpha.peer_state.is_established
    pair.alpha.ask(actions.Place(Placement(volume_id=own + 1)))
    pair.run()
    pair.connect()
    pair.run()
    assert rule(pair.alpha) == rule(pair.beta) == "foreign-replica"
    assert pair.alpha.volume.status()["promotable"]["code"] == "PROMOTE_FOREIGN"


def test_a_foreign_replica_does_not_fill_a_blank_one() -> None:
    pair = Pair(known_zeroes=False)
    pair.alpha.adopt()
    pair.run()
    pair.beta.ask(actions.Place(Placement(volume_id=pair.alpha.volume.record.volume_id + 1)))
    pair.connect()
    pair.run()
    assert rule(pair.beta) == "foreign-replica"
    assert pair.beta.volume.record.fresh
