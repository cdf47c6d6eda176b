"""A copy becomes a line of its own by an operator's word, once, and whenever its node dies."""

from __future__ import annotations

from dataclasses import replace

import pytest

from repl.core.membership.promotion import PromoteRequest
from repl.core.model.lineage import Generation, Origin
from repl.core.model.record import VolumeRecord
from tests.sim.node import Node
from tests.sim.violation import Violation
from tests.sim.world import World

#: More effects than a promotion has.
EFFECTS_MAX = 60
LOSE_DATA = PromoteRequest(lose_data=True)


def _run(world: World, seconds: float = 1.0) -> None:
    world.clock.run_until(world.clock.now_s + seconds)


def _apart() -> tuple[World, Node]:
    """Two copies that were in sync and lost each other; the one that was secondary."""
    world = World(1)
    for node in world.nodes.values():
        node.make_metadata(known_zeroes=True)
        node.start()
    assert world.clock.run_until(world.clock.now_s + 20.0, world.established)
    world.promote(world.alpha)
    _run(world)
    assert world.primary() is world.alpha
    world.network.cut = True
    world.network.reset()
    _run(world)
    return world, world.beta


def _forced() -> tuple[World, Node, VolumeRecord]:
    """The same after an operator accepted a loss of data, and what the copy has stored then."""
    world, beta = _apart()
    world.promote(beta, LOSE_DATA)
    _run(world)
    record = beta.stored_facts()
    assert record.generation.origin is Origin.DATA_LOST and len(world.lines.all) == 2
    # A plain promotion was granted meanwhile: it is the last thing that was asked for.
    beta.request = PromoteRequest()
    return world, beta, record


def _with_front(record: VolumeRecord, generation: Generation, *, instead: bool) -> VolumeRecord:
    """These facts with this as the current generation, in front of the present one or instead."""
    return replace(record, lineage=(generation, *record.lineage[instead:]))


def test_storing_the_mark_of_a_forced_generation_begins_no_line() -> None:
    world, beta, record = _forced()
    line = beta.ledger
    marked = replace(record.generation, answered=True)
    assert marked != record.generation
    world.lines.stored(beta, record, _with_front(record, marked, instead=True))
    assert beta.ledger is line and len(world.lines.all) == 2


def test_going_back_to_a_forced_generation_begins_no_line() -> None:
    world, beta, record = _forced()
    line = beta.ledger
    beta.request = LOSE_DATA  # a second order, which is not carried out yet
    newer = replace(record.generation, counter=9, id=9, origin=Origin.PROMOTED)
    world.lines.stored(beta, _with_front(record, newer, instead=False), record)
    assert beta.ledger is line and len(world.lines.all) == 2


def test_a_forced_copy_is_a_line_of_its_own_wherever_its_node_died() -> None:
    stored_and_known = set()
    for effects in range(1, EFFECTS_MAX):
        world, beta = _apart()
        world.promote(beta, LOSE_DATA)
        beta.fuse = effects
        _run(world)
        died = not beta.running
        known = beta.ledger is not world.alpha.ledger
        if died:
            beta.start()
        stored = beta.stored_facts().generation.origin is Origin.DATA_LOST
        assert (beta.ledger is not world.alpha.ledger) == stored, f"died after {effects} effects"
        assert len(world.lines.all) == 1 + stored
        stored_and_known.add((stored, known))
        if not died:
            break
    # It died before the commit, between the commit and the process's knowing of it, and never.
    assert stored_and_known == {(False, False), (True, False), (True, True)}


def test_a_copy_that_its_source_has_let_go_keeps_its_line() -> None:
    """It hears that it is to be made equal when the other one is promoted as it is already."""
    world, _beta, _record = _forced()
    line = world.alpha.ledger
    world.overwritten(world.alpha)
    assert world.alpha.ledger is line


@pytest.mark.parametrize(
    ("is_discarded", "has_met_another"), [(False, False), (False, True), (True, False)]
)
def test_a_late_time_of_contact_is_a_violation_unless_it_concerns_a_discarded_replicas_successor(
    is_discarded: bool, has_met_another: bool
) -> None:
    world, beta = _apart()
    beta.ledger.behind.add(beta.name)
    world.lines.fell_behind(beta.name, world.alpha)
    if is_discarded:
        world.lines.discarded_ids.add(world.alpha.node_id)
    record = beta.stored_facts()
    known = replace(record.peer("alpha"), contact_lost_s=world.clock.wall_clock_s + 1)
    if has_met_another:
        known = replace(known, node_id=known.node_id + 100)
    with pytest.raises(Violation, match="lost contact 1 s after"):
        world.lines.stored(beta, record, replace(record, peers=(known,)))
