"""Seeds with three replicas: their plans, their steps, and their drills."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from repl.core import actions as commands
from repl.core.failover.forcing import FORCED_WAIT_S
from repl.core.membership.promotion import PromoteRequest
from tests.sim import actions
from tests.sim.actions import ACTIONS, AIMS, Values, action
from tests.sim.plan import NODE_NAMES, Plan, Step
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.scenario import Scenario

#: What can happen to the third node.
_FAULTS = (
    *("crash", "kill", "power", "fuse", "stop", "pause", "hang", "slow", "fill"),
    *("metadata-fails", "disk-fails", "new-disk", "arbiter", "promote"),
)
#: The steps whose settings are refused with three replicas, or that assume two machines.
_REFUSED = frozenset({"engine", "force-unseen", "unmounted", "freeze", "vouch", "come-back"})
#: How long the clients of a drill may wait beyond the lease and its head start.
MARGIN_S = 3.0
#: A replica that the settings lack for longer counts as retired, so no node marks changes for it.
EXCLUDED_S_MAX = 8.0


def with_three(plan: Plan) -> Plan:
    """Return the plan with a third replica, and with faults of that node and of single links."""
    choice = random.Random(f"three {plan.seed}")

    def step(name: str) -> Step:
        wait_s = choice.choice((0.0, 0.05, 0.3, 1.0, 3.0)) * choice.random() * 2
        return Step(name, choice.choice(NODE_NAMES), wait_s, ACTIONS[name].draw(choice))

    rounds = []
    for steps in plan.rounds:
        kept = [each for each in steps if _name_of(each) not in _REFUSED]
        for _ in range(choice.randint(3, 7)):
            name = choice.choice(
                ("third", "third", "lose-link", "lose-link", "exchange", "lose-member", "shrink")
            )
            kept.insert(choice.randint(0, len(kept)), step(name))
        rounds.append(tuple(kept))
    policy = replace(plan.policies[0], serve_after_outage_s=0.0)
    return replace(
        plan,
        rounds=tuple(rounds),
        policies=(policy, policy),
        alone_asks=False,
        image_on=(),
        drill="",
        three=True,
    )


def _name_of(step: Step) -> str:
    return cast(str, step.values[1]) if step.action in AIMS else step.action


# Steps.


def _draw_fault(choice: random.Random) -> Values:
    name = choice.choice(_FAULTS)
    return (name, *ACTIONS[name].draw(choice))


@action("third", _draw_fault, own_seeds=True)
def third(scenario: Scenario, _node: Node, values: Values) -> None:
    """A fault strikes the node that is not in the pair."""
    ACTIONS[cast(str, values[0])].do(scenario, scenario.world.trio.third, values[1:])


def _draw_link(choice: random.Random) -> Values:
    return (choice.random() < 0.5, choice.random() < 0.5, choice.choice((0.3, 2.0, 5.0, 12.0)))


@action("lose-link", _draw_link, own_seeds=True)
def lose_link(scenario: Scenario, node: Node, values: Values) -> None:
    """The link between two of the three nodes breaks, or goes silent, for a while."""
    world, trio = scenario.world, scenario.world.trio
    other = trio.third if values[0] else world.other(node)
    link, lasts_s = frozenset((node.name, other.name)), cast(float, values[2])
    world.fault("link", f"between {node.name} and {other.name} is lost")
    trio.parted.add(link)
    sockets = world.network.between(*link) if len(link) == 2 else []
    if values[1]:
        world.network.reset(sockets)
    else:
        for each in sockets:
            world.network.delay(each.incoming, lasts_s)
    world.clock.after(lasts_s, lambda: trio.parted.discard(link))


@action("exchange", own_seeds=True)
def exchange(scenario: Scenario, _node: Node, _values: Values) -> None:
    """The primary is told to make its follower the secondary."""
    primary = scenario.world.primary()
    if primary is not None and not primary.stopping:
        scenario.world.fault(primary.name, "exchanges its secondary and its follower")
        primary.command(commands.Exchange())


def _draw_loss(choice: random.Random) -> Values:
    return (choice.choice(("crash", "kill", "power", "stop")), choice.uniform(1.0, 8.0))


@action("lose-member", _draw_loss, own_seeds=True)
def lose_member(scenario: Scenario, node: Node, values: Values) -> None:
    """A member goes away for long enough that the third replica takes its place."""
    ACTIONS[cast(str, values[0])].do(scenario, node, ())
    scenario.run(cast(float, values[1]))


def _draw_shrink(choice: random.Random) -> Values:
    delays_s = [choice.choice((0.0, 0.0, 0.5, 4.0)) * choice.random() for _ in range(4)]
    return (choice.random() < 0.7, choice.uniform(1.0, 10.0), *delays_s)


@action("shrink", _draw_shrink, own_seeds=True)
def shrink(scenario: Scenario, node: Node, values: Values) -> None:
    """The settings lose one replica for a while. Each node learns of each change in its own time.

    The replica is mostly the third one. But the catalogue may lag, so it can also be a member.
    """
    world, trio = scenario.world, scenario.world.trio
    leaving = trio.third if values[0] else node
    lasts_s, *delays_s = cast(tuple[float, ...], values[1:])
    first, second = (each for each in world.every.values() if each is not leaving)
    world.fault("world", f"{leaving.name} is to give up its replica")
    for staying, other in ((first, second), (second, first)):
        shrinks_s, grows_s = delays_s.pop(), delays_s.pop()
        # Mostly the replica is only excluded, as in a move, and not yet retired.
        unlinked = leaving.name if lasts_s < EXCLUDED_S_MAX else ""
        trio.place_later(shrinks_s, staying, (other.name,), unlinked)
        trio.place_later(shrinks_s + lasts_s + grows_s, staying, (other.name, leaving.name))


# Drills.


def drill(scenario: Scenario) -> None:
    """End the seed with losses of machines, under the promises that random faults would excuse."""
    world = scenario.world
    drills = (_lose_one_by_one, _lose_one_by_one, _lose_both_members)
    scenario.prepare_drill()
    scenario.run(3.0)
    drills[scenario.plan.seed % len(drills)](scenario)
    scenario.calm()
    world.say("world", "the drill has ended")


def _lose_one_by_one(scenario: Scenario) -> None:
    """Any machine dies, and later another. The first loss costs no redundancy and no full copy."""
    world, choice = scenario.world, scenario.world.dice.world
    first, second = choice.sample(list(world.every.values()), 2)
    alone, lines = world.primary().ledger.acked_alone, len(world.log)
    actions.power(scenario, first, ())
    _expect_writes(scenario, f"{first.name} lost power")
    scenario.run(3.0)
    if world.primary().ledger.acked_alone != alone:
        raise Violation(Rule.FOLLOWER, "after one failure, a write is acknowledged on one disk")
    if any("third-without-base" in line for line in world.log[lines:]):
        raise Violation(Rule.FOLLOWER, "after one failure, the whole volume is compared")
    actions.power(scenario, second, ())
    _expect_writes(scenario, f"{second.name} lost power too")


def _expect_writes(scenario: Scenario, what: str) -> None:
    world = scenario.world
    lease_s = world.alpha.policy.lease_s
    limit_s = lease_s + min(1.0, lease_s) + world.timeouts.reconnect_grace_s + MARGIN_S
    scenario.run(0.3)  # replies that were on their way
    acknowledged = world.acked_writes
    scenario.run_until(limit_s, lambda: world.acked_writes > acknowledged)
    if world.acked_writes == acknowledged:
        raise Violation(Rule.LIVENESS, f"no write is acknowledged {limit_s:g} s after {what}")


def _lose_both_members(scenario: Scenario) -> None:
    """Both members die at once. The follower waits for an operator, and has every write."""
    world, follower = scenario.world, scenario.world.trio.third
    members = list(world.nodes.values())
    world.fault("world", "both members are cut off from power")
    world.power_loss(*members)
    scenario.run(world.timeouts.peer_timeout_s + 5.0)
    if follower.core.is_primary:
        raise Violation(Rule.FOLLOWER, f"{follower.name} has taken over by itself")
    names = ",".join(node.name for node in members)
    world.promote(follower, PromoteRequest(peer_dead=names))
    scenario.run_until(FORCED_WAIT_S + 2.0, lambda: follower.serving)
    if not follower.serving:
        raise Violation(Rule.FOLLOWER, f"{follower.name} cannot be promoted by an operator")
    _expect_writes(scenario, f"{follower.name} was promoted")
