"""Seeds in which the nodes watch their fitness: sick faults among all others, and drills.

A drill makes one node of a ready pair sick, or both, and judges where the volume is served.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from repl.core.fitness import corruption, examination, slow_peers
from repl.core.model.failover import PACEMAKER
from tests.sim import actions
from tests.sim.actions import ACTIONS, Values, action
from tests.sim.arbiter import Path
from tests.sim.client import Client, Load
from tests.sim.ledger import Op, OpKind
from tests.sim.plan import FIRST_NEW_SEED, NODE_NAMES, Plan, Step
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.scenario import Scenario

HELD = ("commits", "syncs", "transfers")
#: Ticks, a promotion with its sync and commit, and a round of Pacemaker.
MARGIN_S = 3.0
SLOW_DISK_S = 1.5
#: The promise for a slow secondary.
LEFT_BEHIND_S = 30.0


def with_fitness(plan: Plan) -> Plan:
    """Return the plan with a disk timeout, and with sick faults between its steps."""
    choice = random.Random(f"fitness {plan.seed}")
    names = [
        "stick",
        "stick",
        "stick",
        "stay-full",
        "stop-supervisor",
        "fail-service",
        "fail-probes",
    ]
    names += ["crawl", "switch-off-disk"] if plan.attention else ["crawl"]
    if plan.seed >= FIRST_NEW_SEED:  # the tests' seeds keep their plans
        names += ["corrupt-disk"] * 2

    def with_faults(steps: tuple[Step, ...]) -> tuple[Step, ...]:
        mixed = list(steps)
        for name in choice.choices(names, k=choice.randint(2, 4)):
            wait_s = choice.choice((0.3, 1.5, 4.0)) * choice.uniform(0.5, 1.5)
            step = Step(name, choice.choice(NODE_NAMES), wait_s, ACTIONS[name].draw(choice))
            mixed.insert(choice.choice((0, choice.randrange(len(mixed) + 1))), step)
        return tuple(mixed)

    return replace(
        plan,
        timeouts=replace(plan.timeouts, disk_timeout_s=choice.choice((1.0, 1.0, 3.0))),
        rounds=tuple(map(with_faults, plan.rounds)),
        fitness_drill=choice.choice(sorted(DRILLS)),
    )


# Faults. Each prefers the primary, and ends by itself or in the next calm.


def _victim(scenario: Scenario, node: Node, is_primary: object) -> Node:
    return (scenario.world.primary() if is_primary else None) or node


def _draw(choice: random.Random) -> Values:
    return (choice.random() < 0.6, choice.choice((2.0, 6.0, 12.0)), choice.choice(HELD))


@action("stick", _draw, aimed=False, own_seeds=True)
def stick(scenario: Scenario, node: Node, values: Values) -> None:
    """A disk does nothing for longer than the timeout."""
    actions.hang(scenario, _victim(scenario, node, values[0]), (values[2], values[1]))


@action("stay-full", _draw, aimed=False, own_seeds=True)
def stay_full(scenario: Scenario, node: Node, values: Values) -> None:
    """A disk is full for a while. It may be over-committed, and the others short of space too."""
    victim = _victim(scenario, node, values[0])
    kind = HELD.index(cast(str, values[2]))
    victim.health.is_thin = kind > 0
    for each in scenario.world.nodes.values():
        each.health.is_short = kind > 1
    _set_for(scenario, victim, victim, "full", True, values)


@action("stop-supervisor", _draw, aimed=False, own_seeds=True)
def stop_supervisor(scenario: Scenario, node: Node, values: Values) -> None:
    """The supervisor alone is stopped, and with it the way to the arbiter."""
    victim = _victim(scenario, node, values[0])
    scenario.world.register.set_path_for(victim.name, Path.SILENT, cast(float, values[1]))
    _set_for(scenario, victim, victim.health, "is_supervisor_stopped", True, values)


@action("fail-service", _draw, aimed=False, own_seeds=True)
def fail_service(scenario: Scenario, node: Node, values: Values) -> None:
    victim = _victim(scenario, node, values[0])
    _set_for(scenario, victim, victim.health, "has_failed_service", True, values)


@action("fail-probes", _draw, aimed=False, own_seeds=True)
def fail_probes(scenario: Scenario, node: Node, values: Values) -> None:
    victim = _victim(scenario, node, values[0])
    _set_for(scenario, victim, victim.health, "fails_probes", True, values)


@action("corrupt-disk", _draw, aimed=False, own_seeds=True)
def corrupt_disk(scenario: Scenario, node: Node, values: Values) -> None:
    """Reads heal so many blocks that the disk is named."""
    victim = _victim(scenario, node, values[0])
    scenario.world.fault(victim.name, "its disk corrupts data")
    victim.health.healed_blocks = corruption.HEALED_BLOCKS_MAX


@action("crawl", _draw, aimed=False, own_seeds=True)
def crawl(scenario: Scenario, node: Node, values: Values) -> None:
    """A disk takes over a second for each operation."""
    _set_for(scenario, node, node.health, "delay_s", SLOW_DISK_S, (0, 3 * cast(float, values[1])))


@action("switch-off-disk", _draw, aimed=False, own_seeds=True)
def switch_off_disk(scenario: Scenario, node: Node, values: Values) -> None:
    """The primary's disk hangs, and an operator switches before or after the timeout."""
    primary = _victim(scenario, node, True)
    stick(scenario, primary, values)
    scenario.run(0.3 if values[0] else 1.5 * scenario.plan.timeouts.disk_timeout_s)
    if primary.running and not primary.stopping:
        primary.demote(lambda _verdict: None, hand_over_by="uid 0")


def _set_for(
    scenario: Scenario, node: Node, owner: object, name: str, value: object, values: Values
) -> None:
    scenario.world.fault(node.name, f"{name} = {value} for {values[1]} s")
    setattr(owner, name, value)

    def end() -> None:
        if not scenario.is_drilling:
            setattr(owner, name, type(value)())

    scenario.world.clock.after(cast(float, values[1]), end)


# Drills.


def _patience_s(scenario: Scenario) -> float:
    """The time in which an idle node finds any ailment and gives way."""
    timeout_s = scenario.plan.timeouts.disk_timeout_s
    return max(2 * timeout_s, examination.SUPERVISOR_S_MIN) + MARGIN_S


def _expect_write(scenario: Scenario, node: Node, limit_s: float, what: str) -> None:
    """Require that this node acknowledges a flushed write in time."""
    world = scenario.world
    deadline_s, client = world.clock.now_s + limit_s, Client(world, Load())
    write = Op(world.next_version(), OpKind.WRITE, 0, 512, True)
    scenario.run_until(limit_s, lambda: node.serving and not node.ghosts)
    if node.serving:
        client.attach_to(node)
        client.submit(write)
        scenario.run_until(deadline_s - world.clock.now_s, lambda: write.acked)
        client.leave()
    if not write.acked:
        raise Violation(Rule.FITNESS, f"{node.name} takes no write {limit_s:g} s after {what}")


def _expect_no_change(scenario: Scenario, primary: Node, seconds: float, what: str) -> None:
    generation_id = primary.core.record.generation.id

    def has_changed() -> bool:
        return not primary.serving or primary.core.record.generation.id != generation_id

    scenario.run_until(seconds, has_changed)
    if has_changed():
        raise Violation(Rule.FITNESS, f"{primary.name} or its peer was given up, although {what}")


def _hang(scenario: Scenario, node: Node) -> None:
    node.held.add(scenario.world.dice.world.choice(HELD))


def _primary_hangs(scenario: Scenario, primary: Node, secondary: Node) -> None:
    _hang(scenario, primary)
    if not scenario.plan.has_engine:
        _expect_no_change(scenario, primary, _patience_s(scenario), "failover is manual")
        primary.demote(lambda _verdict: None, hand_over_by="uid 0")
    elif scenario.world.dice.world.random() < 0.3 and primary.policy.engine != PACEMAKER:
        scenario.world.register.set_path(secondary.name, Path.DOWN)  # the grant needs no arbiter
    _expect_write(scenario, secondary, _patience_s(scenario), "the primary's disk hung")


def _primary_ails(scenario: Scenario, primary: Node, secondary: Node) -> None:
    health, choice = primary.health, scenario.world.dice.world
    names = ["fails_probes", "has_failed_service", "is_supervisor_stopped"]
    name = choice.choice(names[:1] if primary.policy.engine == PACEMAKER else names)
    setattr(health, name, True)
    if scenario.plan.has_engine:
        _expect_write(scenario, secondary, _patience_s(scenario), f"the primary {name}")
        _expect_no_change_of_role(scenario, secondary)
    else:
        _expect_no_change(scenario, primary, _patience_s(scenario), "failover is manual")


def _expect_no_change_of_role(scenario: Scenario, primary: Node) -> None:
    scenario.run_until(15.0, lambda: not primary.serving)
    if not primary.serving:
        raise Violation(Rule.FITNESS, f"the volume has left the fit node {primary.name}")


def _both_ail(scenario: Scenario, primary: Node, secondary: Node) -> None:
    choice = scenario.world.dice.world
    scenario.pause_clients(60.0)
    for node in (secondary, primary):
        name = choice.choice(("fails_probes", "has_failed_service"))
        setattr(node.health, name, True)
        scenario.run(_patience_s(scenario) if node is secondary else 0.0)
    if choice.random() < 0.5:
        _hang(scenario, primary)
    _expect_no_change_of_role(scenario, primary)


def _stuck_secondary_is_cut_off(scenario: Scenario, primary: Node, secondary: Node) -> None:
    """The secondary alone reaches the arbiter, and must leave the claim to the primary."""
    world = scenario.world
    if primary.policy.engine != "etcd":
        return
    _hang(scenario, secondary)
    scenario.run(primary.core.timeouts.ping_interval_s)  # so that its silence begins after that
    world.register.set_path(primary.name, Path.DOWN)
    world.network.cut = True
    world.network.reset()
    scenario.run(10.0)
    world.register.set_path(primary.name, Path.UP)
    _expect_write(scenario, primary, MARGIN_S + 2.0, "the arbiter came back")


def _needs_its_peer(primary: Node) -> bool:
    """Return whether this primary must not continue alone."""
    has_errors = primary.core.verification.state.sectors.has_recent_errors
    has_errors |= primary.core.parts.fitness.state.corrupts_data
    return bool(primary.world.alone_asks or primary.core.state.listed or has_errors)


def _secondary_crawls(scenario: Scenario, primary: Node, secondary: Node) -> None:
    world, state = scenario.world, primary.core.state
    # The primary's disk may have been slow in the last faults.
    scenario.run(slow_peers.PATIENCE_S)
    scenario.pause_clients(2 * LEFT_BEHIND_S)
    scenario.run(1.0)
    secondary.health.delay_s = SLOW_DISK_S
    if world.timeouts.peer_timeout_s < 3 * SLOW_DISK_S:
        return  # the connection times out first
    peer = state.peers[secondary.name]
    if _needs_its_peer(primary):
        # A listed block that is equal again may leave the list meanwhile.
        scenario.run_until(
            LEFT_BEHIND_S, lambda: not (peer.is_established and _needs_its_peer(primary))
        )
        if _needs_its_peer(primary) and not (peer.is_established and primary.serving):
            raise Violation(Rule.FITNESS, f"{primary.name} refuses its only other replica")
        return
    scenario.run_until(LEFT_BEHIND_S - 2 * MARGIN_S, lambda: not peer.is_established)
    _expect_write(scenario, primary, 2 * MARGIN_S, "the slow secondary was due to be left")
    if peer.is_member:
        raise Violation(Rule.FITNESS, f"{primary.name} still waits for its slow secondary")


def _both_crawl(scenario: Scenario, primary: Node, secondary: Node) -> None:
    world, timeouts = scenario.world, scenario.world.timeouts
    if timeouts.peer_timeout_s < 3 * SLOW_DISK_S or timeouts.disk_timeout_s < SLOW_DISK_S:
        return  # such a disk is not merely slow
    scenario.pause_clients(2 * LEFT_BEHIND_S)
    scenario.run(1.0)
    primary.health.delay_s = secondary.health.delay_s = SLOW_DISK_S
    _expect_no_change(scenario, primary, LEFT_BEHIND_S, "both disks are slow")
    if not world.established():
        raise Violation(Rule.FITNESS, "a replica was dropped, although both disks are slow")


DRILLS = {
    drill.__name__.strip("_"): drill
    for drill in (
        _primary_hangs,
        _primary_ails,
        _both_ail,
        _stuck_secondary_is_cut_off,
        _secondary_crawls,
        _both_crawl,
    )
}
