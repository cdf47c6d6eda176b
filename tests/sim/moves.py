"""Seeds in which replicas move: their plans, their steps, and their drills."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, cast
from unittest import mock

from repl.core import queries
from repl.core.failover.forcing import FORCED_WAIT_S
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.failover import PACEMAKER
from repl.core.model.verify_results import RunState
from repl.core.resync import source
from tests.sim import actions
from tests.sim.actions import ACTIONS, Values, action
from tests.sim.disk import BLOCK_BYTES
from tests.sim.mover import HALF_COPIED, STAGES
from tests.sim.plan import NODE_NAMES, Plan, Step
from tests.sim.snapshots import seeds as snapshots
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.scenario import Scenario

#: How long a move may take once the faults have stopped.
MOVE_S = 90.0
PAUSE_S_MAX = 0.5
#: What can happen to any of the three nodes without an operator.
_FAULTS = ("crash", "power", "fuse", "stop", "pause", "hang", "slow", "fill", "metadata-fails")
_STRIKES = (*_FAULTS, "kill", "cut", "stall", "demote", "burst", "cancel-move")
#: What interrupts a copy. After some of these, the other node becomes primary for a while.
_BREAKS = ("crash", "power", "fuse", "stop", "cut", "stall", "pause", "hang", "demote")


def with_moves(plan: Plan) -> Plan:
    """Return the plan with moves among its steps, and with faults aimed at their swaps."""
    choice = random.Random(f"moves {plan.seed}")
    breaks = random.Random(f"broken copies {plan.seed}")

    def step(name: str, wait_s: float) -> Step:
        return Step(name, choice.choice(NODE_NAMES), wait_s, ACTIONS[name].draw(choice))

    rounds = []
    for steps in plan.rounds:
        kept = list(steps)
        for number in range(choice.randint(2, 4)):
            group = [step("at-swap", 0.0) for _ in range(choice.choice((0, 1, 1, 2)))]
            kind = "move-in-switch" if choice.random() < 0.25 else "move-replica"
            group.append(step(kind, choice.choice((0.05, 0.5, 2.0, 4.0))))
            extras = ("spare", "spare", "cancel-move", "promote-spare")
            group += [step(name, choice.random()) for name in extras if choice.random() < 0.25]
            if breaks.random() < 0.5:
                group.insert(0, Step("amid-copy", NODE_NAMES[0], 0.0, _draw_break(breaks)))
            place = choice.randint(0, len(kept)) if number else 0
            kept[place:place] = group
        rounds.append(tuple(kept))
    return replace(plan, rounds=tuple(rounds), rounds_wanted=1, moves=True)


@contextlib.contextmanager
def small_lag(plan: Plan) -> Iterator[None]:
    """Scale a newcomer's lag down to the simulated volume."""
    with mock.patch.object(source, "LAG_BYTES_MAX", plan.geometry.window_bytes * 2):
        yield


# Steps.


@action(
    "move-replica", lambda choice: (choice.random() < 0.35, choice.random() < 0.6), own_seeds=True
)
def move_replica(scenario: Scenario, node: Node, values: Values) -> None:
    """Move or replace the secondary's replica, or now and then the primary's."""
    world = scenario.world
    if world.mover.staying is not None or world.mover.spare.clients:
        return
    primary = world.primary()
    staying = node if primary is None or world.dice.world.random() < 0.15 else primary
    if values[0] and world.dice.world.random() < 0.7:
        actions.power(scenario, world.other(staying), ())
    world.mover.begin(staying, is_replacement=bool(values[0]), is_zeroes=bool(values[1]))


@action("move-in-switch", lambda choice: (choice.choice((0.5, 2.0, 6.0)),), own_seeds=True)
def move_in_switch(scenario: Scenario, _node: Node, values: Values) -> None:
    """Move the secondary's replica while the primary still starts its services."""
    mover, primary = scenario.world.mover, scenario.world.primary()
    if mover.staying is None and not mover.spare.clients and primary is not None:
        mover.begin(primary, is_replacement=False, is_zeroes=True, switch_s=cast(float, values[0]))


@action("cancel-move", own_seeds=True)
def cancel_move(scenario: Scenario, _node: Node, _values: Values) -> None:
    scenario.world.mover.cancel()


def _draw_fault(choice: random.Random, names: tuple[str, ...] = _FAULTS) -> Values:
    name = choice.choice(names)
    return (name, *ACTIONS[name].draw(choice))


@action("spare", _draw_fault, own_seeds=True)
def spare(scenario: Scenario, _node: Node, values: Values) -> None:
    """A fault strikes the third node."""
    if (node := scenario.world.mover.spare).started:
        ACTIONS[cast(str, values[0])].do(scenario, node, values[1:])


@action("promote-spare", own_seeds=True)
def promote_spare(scenario: Scenario, _node: Node, _values: Values) -> None:
    """A plain promotion of the newcomer, or of the retired replica."""
    scenario.world.promote(scenario.world.mover.spare)


def _draw_strike(choice: random.Random) -> Values:
    victim = choice.choice(("staying", "staying", "leaving", "newcomer"))
    return (choice.choice(STAGES), victim, *_draw_fault(choice, _STRIKES))


@action("at-swap", _draw_strike, own_seeds=True)
def at_swap(scenario: Scenario, _node: Node, values: Values) -> None:
    """A fault strikes one of the three nodes when the next move reaches a stage."""
    world, (stage, victim, name, *parameters) = scenario.world, values

    def strike() -> None:
        if (now := world.mover.move) is not None and not world.sheltered:
            names = {"leaving": now.leaving, "newcomer": now.newcomer}
            node = world.every[names[victim]] if victim in names else world.mover.staying
            scenario.struck_s = world.clock.now_s
            ACTIONS[cast(str, name)].do(scenario, node, tuple(parameters))

    world.mover.on_stage[cast(str, stage)] = strike


def _draw_break(choice: random.Random) -> Values:
    victim = choice.choice(("staying", "newcomer"))
    return (victim, *_draw_fault(choice, _BREAKS))


@action("amid-copy", _draw_break, own_seeds=True)
def amid_copy(scenario: Scenario, node: Node, values: Values) -> None:
    """A fault strikes when the newcomer of the next move has synced a part of its copy."""
    at_swap(scenario, node, (HALF_COPIED, *values))


# Calm.


def settle(scenario: Scenario) -> None:
    """The faults have stopped: the move must end, if the staying node is primary."""
    world, mover = scenario.world, scenario.world.mover
    mover.on_stage.clear()
    until_s = world.clock.now_s + MOVE_S
    while (staying := mover.staying) is not None:
        scenario.wait_until_served()
        if mover.staying is None:
            return
        status = staying.core.query(queries.move, "")
        if world.clock.now_s > until_s:
            if not (_may_stick(scenario) and not mover.move.is_cancelled):
                raise Violation(Rule.CONVERGENCE, f"the move does not end: {status}")
            until_s += MOVE_S
            mover.cancel()
        elif staying.policy.engine == PACEMAKER and status["state"] == "waiting":
            mover.cancel()  # no replica moves under Pacemaker
        elif not staying.core.is_primary and status["state"] == "waiting":
            actions.switch(scenario, staying, (0.2,))
        else:
            _repair_if_advised(scenario, staying)
            _delete_if_advised(staying)
        scenario.pause_clients(0.7)
        scenario.run(1.5)


def _repair_if_advised(scenario: Scenario, node: Node) -> None:
    """A move waits while blocks are listed. An operator heals them, and chooses for the rest."""
    if not node.running or node.stopping or not node.core.state.listed:
        return
    run = node.core.verification.results.run
    if run is not None and run.state is RunState.RUNNING:
        return
    if scenario.plan.digests and not (run is not None and run.heals):
        ACTIONS["heal-damage"].do(scenario, node, ())
    else:
        name = "keep-replica" if scenario.plan.digests else "repair"
        ACTIONS[name].do(scenario, node, (scenario.world.dice.world.choice(NODE_NAMES),))


def _delete_if_advised(node: Node) -> None:
    """A move waits for each snapshot. An operator deletes those that have no sound copy."""
    if snapshots.can_be_told(node):
        exchange = node.core.snapshots.exchange
        copies = node.core.snapshots.damaged()
        for each in exchange.known():
            damaged = {copy["damaged_on"] for copy in copies if copy["name"] == each.name}
            unsound = damaged.union(exchange.suspect_holders(each.id))
            if damaged and unsound == set(exchange.holders(each.id)):
                snapshots.delete(node, each.name)


def _may_stick(scenario: Scenario) -> bool:
    """Whether the newcomer may lack room for the snapshots, or hold generations of its own.

    A move also waits while a block is unreadable on both replicas, until a client overwrites it.
    """
    world = scenario.world
    has_no_room = bool(scenario.plan.snapshot_bytes and world.snapshots.excused)
    known = {entry.id for entry in world.mover.staying.stored_facts().lineage}
    has_own = any(entry.id not in known for entry in world.mover.spare.stored_facts().lineage)
    has_older = "older" in scenario.plan.digests  # it gives no order to repair
    has_forked = len(world.lines.all) > 1
    return has_no_room or has_older or has_own or has_forked or _has_unreadable_block(scenario)


def _has_unreadable_block(scenario: Scenario) -> bool:
    """Whether the staying and the leaving replica have a bad sector in the same block."""
    if not scenario.plan.digests:
        return False
    staying = scenario.world.mover.staying
    leaving = scenario.world.other(staying)
    first, second = ({at // BLOCK_BYTES for at in each.data.bad} for each in (staying, leaving))
    return not first.isdisjoint(second)


# Drills.


def drill(scenario: Scenario) -> None:
    """End the seed with one move under the promises that random faults would excuse."""
    world = scenario.world
    if scenario.plan.snapshot_bytes and world.snapshots.excused:
        return
    if world.alpha.policy.engine == PACEMAKER or world.alpha.core.state.listed:
        return
    world.set_slow(world.mover.spare, 1.0)
    world.mover.spare.health.heal()
    # Without the log's position, a swap rightly waits for the leaving node's word.
    world.register.failing_measurements.update(dict.fromkeys(world.every, 0))
    scenario.wait_until_served()
    primary = world.primary()
    _delete_if_advised(primary)
    drills = (_beside_a_sick_newcomer, _lose_the_primary, _lose_the_primary, _replace_for_good)
    drills[scenario.plan.seed // 4 % len(drills)](scenario, primary, world.other(primary))
    scenario.calm()


def _beside_a_sick_newcomer(scenario: Scenario, primary: Node, _leaving: Node) -> None:
    """The newcomer hangs for a while. Clients notice nothing, and every write has two replicas."""
    world, mover, newcomer = scenario.world, scenario.world.mover, scenario.world.mover.spare
    faults = (
        ("copying", lambda: actions.pause(scenario, newcomer, (3.0,))),
        ("copying", lambda: actions.hang(scenario, newcomer, ("commits", 3.0))),
        ("frozen", lambda: actions.hang(scenario, newcomer, ("syncs", 3.0))),
    )
    stage, mover.on_stage[stage] = faults[scenario.plan.seed % len(faults)]
    scenario.run(1.0)
    alone, incarnation = primary.ledger.acked_alone, primary.incarnation
    mover.begin(primary, is_replacement=False, is_zeroes=True)
    until_s, answered, since_s = world.clock.now_s + MOVE_S, world.answered_ops, world.clock.now_s
    while mover.staying is not None:
        scenario.run(0.05)
        if primary.peer == newcomer.name and "syncs" in newcomer.held:
            # A newcomer with nothing to sync joins all the same. Clients do wait for a member.
            newcomer.release()
        if world.answered_ops != answered or not primary.client_port.in_flight:
            answered, since_s = world.answered_ops, world.clock.now_s
        if world.clock.now_s - since_s > PAUSE_S_MAX:
            raise Violation(Rule.MOVE, f"clients wait for more than {PAUSE_S_MAX} s")
        if world.clock.now_s > until_s:
            raise Violation(Rule.CONVERGENCE, f"{primary.core.query(queries.move, '')}")
    if primary.ledger.acked_alone != alone or not (
        primary.serving and primary.incarnation == incarnation
    ):
        raise Violation(Rule.MOVE, "a move without a loss has run on one replica, or not served")


def _lose_the_primary(scenario: Scenario, primary: Node, leaving: Node) -> None:
    """The primary dies in the swap. One of the two other replicas must be promotable."""
    world, mover, newcomer = scenario.world, scenario.world.mover, scenario.world.mover.spare
    stage = world.dice.world.choice(STAGES)

    def die() -> None:
        world.fault(primary.name, "is cut off from power")
        world.power_loss(primary)

    mover.on_stage[stage] = die
    mover.begin(primary, is_replacement=False, is_zeroes=True)
    scenario.run_until(MOVE_S, lambda: not primary.running or mover.staying is None)
    if primary.running:
        mover.on_stage.clear()
        return
    scenario.run(world.timeouts.peer_timeout_s + 5.0)
    heir = leaving if newcomer.core.record.fresh else newcomer
    if leaving.serving:
        heir = leaving
    has_no_window = not scenario.plan.older or stage in ("copying", "frozen")
    is_automatic = scenario.plan.has_engine and has_no_window
    if not (heir.serving or is_automatic):
        world.promote(heir, PromoteRequest(peer_dead=primary.name))
    scenario.run_until(FORCED_WAIT_S + 2.0, lambda: heir.serving)
    if not heir.serving:
        raise Violation(Rule.MOVE, f"{primary.name} died at {stage}; {heir.name} cannot serve")
    scenario.run(1.0)


def _replace_for_good(scenario: Scenario, primary: Node, dead: Node) -> None:
    """The secondary stays dead, and the volume must get two replicas again."""
    world, mover = scenario.world, scenario.world.mover
    actions.power(scenario, dead, ())
    mover.begin(primary, is_replacement=True, is_zeroes=True)
    until_s = world.clock.now_s + MOVE_S
    while mover.staying is not None:
        if world.clock.now_s > until_s:
            raise Violation(Rule.CONVERGENCE, f"{primary.core.query(queries.move, '')}")
        if primary.core.parts.permits.question is not None:
            world.let_go_on(primary)
        scenario.run(0.5)
    if not world.established():
        raise Violation(Rule.MOVE, "a replacement is done, and the volume has one replica")
