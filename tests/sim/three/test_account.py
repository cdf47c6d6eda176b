"""In a split-brain of three replicas, every node names the same sides and the same steps."""

import pytest

from repl.core.membership import account
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.sides import Beginning
from repl.core.model.states import Phase
from tests.sim.advice import advice_of
from tests.sim.three.advised_cases import LOSE_DATA, cut_power, lose_etcd
from tests.sim.three.cases import FAILOVER_S, in_sync

pytestmark = pytest.mark.slow


def split_off_the_follower(three):
    a, b, c = three.a, three.b, three.c
    three.part(c, a, b)
    three.write(a, 0)
    three.hide_etcd(c)
    three.run(FAILOVER_S)
    three.world.promote(c, PromoteRequest(peer_dead=f"{a.name},{b.name}"))
    three.write(c)


def meet(three):
    three.world.trio.parted.clear()
    three.run(5.0)


def accounts(three):
    """Return the different explanations and steps that the three nodes give."""
    nodes = three.world.every.values()
    return {(node.core.status()["why"], advice_of(node)) for node in nodes}


def sides_on(node):
    found = account.sides(node.core.state)
    return {(frozenset(side.nodes), side.writers, side.beginning) for side in found}


def side(beginning, writer, *others):
    return frozenset(node.name for node in (writer, *others)), (writer.name,), beginning


def says_split_brain(node):
    status = node.core.status()
    return any(each["split_brain"] for each in (*status["peers"], status["replicas"]["third"]))


def way_that_keeps(three, node):
    ways = three.scenario.operators.advice.open_ways(advice_of(node), node)
    discarding = [{step.node for step in way if "--discard" in step.command} for way in ways]
    return next(way for way, lost in zip(ways, discarding, strict=True) if node.name not in lost)


def test_all_nodes_name_the_nodes_and_the_writes_of_both_sides():
    with in_sync() as three:
        split_off_the_follower(three)
        meet(three)
        assert sides_on(three.b) == {
            side(Beginning.CONTINUED, three.a, three.b),
            side(Beginning.FORCED, three.c),
        }
        assert len(accounts(three)) == 1


@pytest.mark.parametrize("reached", ["a", "b"])
def test_a_node_that_cannot_reach_the_other_side_gives_the_same_account(reached):
    with in_sync() as three:
        split_off_the_follower(three)
        three.rejoin(getattr(three, reached), three.c)
        three.run(5.0)
        assert len(accounts(three)) == 1
        assert all(map(says_split_brain, three.world.every.values()))


def test_the_former_follower_counts_to_the_side_that_it_has_joined():
    with in_sync() as three:
        a, b, c = three.a, three.b, three.c
        three.part(a, b, c)
        three.hide_etcd(b)
        three.write(a)
        three.run(FAILOVER_S)
        three.world.promote(b, LOSE_DATA)
        three.write(b)
        three.until(lambda: b.phase_towards(c) is Phase.ESTABLISHED)
        meet(three)
        assert sides_on(a) == {side(Beginning.CONTINUED, a), side(Beginning.FORCED, b, c)}
        assert len(accounts(three)) == 1


def test_a_side_that_has_only_kept_its_power_is_not_said_to_have_continued():
    with in_sync() as three:
        a, c = three.a, three.c
        lose_etcd(three)
        cut_power(three, a, three.b)
        a.start()
        three.world.promote(a, LOSE_DATA)
        three.write(a, 0)
        c.start()
        three.run(5.0)
        assert side(Beginning.FORCED, a) in sides_on(c)
        assert Beginning.UNFLUSHED in [each.beginning for each in account.sides(c.core.state)]


@pytest.mark.parametrize("kept", ["a", "c"])
def test_the_steps_for_either_side_end_the_split_brain(kept):
    with in_sync() as three:
        split_off_the_follower(three)
        three.world.register.heal()
        meet(three)
        node = getattr(three, kept)
        three.scenario.operators.advice.take(way_that_keeps(three, node))
        three.until(lambda: three.world.trio.is_in_sync, 60.0)
        assert node.serving


def test_the_kept_secondary_reports_no_split_brain_while_the_discarded_node_is_filled():
    with in_sync() as three:
        a, b, c = three.a, three.b, three.c
        split_off_the_follower(three)
        meet(three)
        a.held.add("reads")
        three.scenario.operators.advice.take(way_that_keeps(three, a))
        three.run(2.0)
        assert a.phase_towards(c) is Phase.SOURCE
        assert not says_split_brain(b)
