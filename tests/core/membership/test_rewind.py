"""The record of a copy that gives up its own writes: what it covers, and that it is one commit."""

from __future__ import annotations

import pytest

from repl.core.membership.rewind import discard_unacknowledged, rewind
from repl.core.model.outbox import MapName
from repl.core.model.states import Phase
from tests.core.every_phase import at, split_pair
from tests.core.pair_of_cores import BLOCK, EXTENT, Node, data


def beta_in_split_brain() -> Node:
    return at("split-brain").other


def test_the_record_names_the_fork_and_everything_the_copy_changed() -> None:
    node = beta_in_split_brain()
    volume = node.begin_turn()
    fork = volume.record.lineage[1]
    dirty = [first for first, _ in volume.maps.dirty["alpha"].runs()]
    assert dirty
    rewind(node.peer_state)
    assert volume.record.generation == fork
    assert volume.record.inconsistent and not volume.record.everything_suspect
    assert volume.record.source_generation == node.other.volume.record.generation.id
    assert all(volume.maps.remaining.is_set(block) for block in dirty)


def test_the_record_covers_every_extent_with_an_intent() -> None:
    pair = split_pair()
    node = pair.beta
    node.hold_disk = True
    node.write(EXTENT + BLOCK, data(5))
    pair.run()
    pair.restart(node)
    pair.run()
    pair.connect()
    pair.run()
    assert node.peer_state.phase is Phase.SPLIT_BRAIN
    rewind(node.peer_state)
    blocks = EXTENT // BLOCK
    assert all(node.volume.maps.remaining.is_set(n) for n in range(blocks, 2 * blocks))


def test_without_a_base_everything_counts_as_changed() -> None:
    node = beta_in_split_brain()
    volume = node.begin_turn()
    volume.state.set_base("alpha", 0)
    rewind(node.peer_state)
    assert volume.maps.remaining.set_bytes == volume.size_bytes


def test_facts_and_map_go_into_one_commit() -> None:
    node = beta_in_split_brain()
    volume = node.begin_turn()
    rewind(node.peer_state)
    volume.state.commits.request(with_maps=True)
    commit = volume.take().commit
    assert commit is not None and commit.record is not None
    assert commit.record.inconsistent
    assert MapName.REMAINING in {page.map for page in commit.pages}


def test_what_was_answered_is_never_given_up_without_a_person() -> None:
    node = beta_in_split_brain()
    before = node.volume.record
    discard_unacknowledged(node.peer_state, node.volume.parts.roles)
    assert node.volume.record is before
    assert node.peer_state.phase is Phase.DOWN


@pytest.mark.parametrize("again", [1, 2])
def test_the_record_survives_a_restart_at_any_time(again: int) -> None:
    node = beta_in_split_brain()
    fork = node.volume.record.lineage[1]
    rewind(node.peer_state)
    node.volume.state.commits.request(with_maps=True)
    node.pair.run()
    for _ in range(again):
        node.pair.restart(node)
        node.pair.run()
        assert node.volume.record.generation == fork
        assert node.volume.maps.remaining.set_bytes > 0
