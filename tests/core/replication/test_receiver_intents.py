"""Which extents a receiver marks, and when it may forget them."""

from __future__ import annotations

import pytest

from repl.core.model.states import Phase
from repl.core.replication import receiver
from repl.core.wire import Type
from tests.core.every_phase import at
from tests.core.fed_nodes import feed_write, feed_writes, generation_of, run_alone, secondary
from tests.core.pair_of_cores import BLOCK, EXTENT, data


def test_intents_are_cleared_only_up_to_what_is_durable_here_too() -> None:
    node = secondary()
    feed_write(node, 1, 0)
    run_alone(node)
    node.feed(Type.CLEAR_INTENTS, 1)
    assert node.volume.maps.intents.count == 1, "not durable here yet"
    node.feed(Type.SYNC, 1)
    run_alone(node)
    node.feed(Type.CLEAR_INTENTS, 1)
    run_alone(node)
    assert node.volume.maps.intents.count == 0
    assert node.metadata.maps().intents.count == 0


def test_intents_of_a_broken_connection_stay_until_a_settle() -> None:
    node = secondary()
    pair = node.pair
    pair.alpha.write(0, data(1))
    pair.run()
    pair.cut()
    assert list(node.volume.state.intents.suspect.runs()) == [(0, 1)]
    pair.connect()
    pair.run()
    assert node.peer_state.decision is not None
    assert node.peer_state.decision.rule == "equal-unsettled"
    assert not node.volume.state.intents.suspect.count


def test_the_intents_of_a_finished_resync_are_cleared_while_nobody_writes() -> None:
    """Else a secondary that crashes after a full copy has the whole volume compared again."""
    node = at("target")
    node.other.hold_copies = False
    node.pair.run()
    node.pair.advance(10.0)
    assert node.peer_state.phase is Phase.ESTABLISHED
    assert node.volume.maps.intents.count == 0


def test_intents_of_a_frame_whose_connection_ends_in_its_turn_are_committed() -> None:
    node = secondary()
    run_alone(node)
    feed_writes(node, (1, 3 * EXTENT))
    node.volume.peer_down(node.peer_name, "test")
    run_alone(node)
    assert not node.volume.state.intents.coming
    assert node.metadata.maps().intents.is_set(3)


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize(
    ("stage", "kind", "marked"),
    [
        ("target", Type.RESYNC_WRITE, 3),
        ("target", Type.WRITE, 4),
        ("settle-target", Type.RESYNC_WRITE, 4),
    ],
)
def test_only_what_is_copied_where_nobody_may_serve_has_its_own_measure_ahead(
    monkeypatch: pytest.MonkeyPatch, stage: str, kind: Type, marked: int, waits: bool
) -> None:
    """Clients' writes are not in order: with that measure they would fill the room."""
    monkeypatch.setattr(receiver, "RESYNC_AHEAD_EXTENTS", 1)
    node = at(stage)
    node.hold_commits = waits
    generation = generation_of(node.other)
    for seq, its_kind, offset in ((1, Type.RESYNC_WRITE, 0), (2, kind, EXTENT)):
        node.feed(its_kind, seq, offset, BLOCK, generation, 0, data(seq))
        run_alone(node)
    assert bool(node.session.receiver.backlog) == waits
    assert len(node.volume.state.intents.hot) == marked


@pytest.mark.parametrize(("rest_bytes", "marked"), [(BLOCK + 1, 2), (BLOCK, 1)])
def test_extents_stay_hot_beside_a_copy_until_much_of_it_is_durable(
    monkeypatch: pytest.MonkeyPatch, rest_bytes: int, marked: int
) -> None:
    """Else each of its syncs makes the next writes of all clients wait for a commit."""
    monkeypatch.setattr(receiver, "CLEAR_INTENTS_BYTES", rest_bytes)
    monkeypatch.setattr(receiver, "RESYNC_AHEAD_EXTENTS", 0)
    node = at("target")
    generation = generation_of(node.other)
    node.feed(Type.RESYNC_WRITE, 1, 0, BLOCK, generation, 0, data(1))
    run_alone(node)
    node.hold_syncs = True
    node.session.receiver.sync()
    node.feed(Type.WRITE, 2, 2 * EXTENT, BLOCK, generation, 0, data(2))
    run_alone(node)
    node.hold_syncs = False
    run_alone(node)
    assert len(node.volume.state.intents.hot) == marked


def test_hot_extents_are_bounded_beside_a_copy_that_is_held_back() -> None:
    """Clients write on for as long as an operator pauses it, and after a crash of this node all
    that is marked is looked at again."""
    node = at("target")
    node.volume.state.intents.limit = 2
    generation = generation_of(node.other)
    node.feed(Type.WRITE, 1, 0, BLOCK, generation, 0, data(1))
    run_alone(node)
    for seq in (2, 3, 4):
        node.hold_syncs = True
        node.session.receiver.sync()
        node.feed(Type.WRITE, seq, (seq - 1) * EXTENT, BLOCK, generation, 0, data(seq))
        run_alone(node)
        node.hold_syncs = False
        run_alone(node)
        assert len(node.volume.state.intents.hot) <= 2
    assert node.metadata.maps().intents.count <= 2
