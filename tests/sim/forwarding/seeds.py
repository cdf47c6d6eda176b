"""Seeds with `export = "any"`: their faults, their plans, and the drills for riding through."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING

from repl.core.model.states import Phase
from tests.sim import actions
from tests.sim.actions import ACTIONS, action
from tests.sim.client import Client, Load
from tests.sim.forwarding.link import sockets_of
from tests.sim.ledger import Op, OpKind
from tests.sim.plan import NODE_NAMES, Plan, Step
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.scenario import Scenario

#: How long a drill's clients may wait for their answers, operators' commands included.
DRILL_S = 30.0


def with_forwarding(plan: Plan) -> Plan:
    """Return the plan with clients on both nodes, and with steps for them among its own."""
    choice = random.Random(f"forwarding {plan.seed}")
    own = actions.drawn(lie=False, forwarding=True)
    own += [drawn for drawn in own if drawn[0] == "aim-message"]
    if not plan.has_engine or plan.attention:
        own.append(("switch", ACTIONS["switch"].draw))
    likely = [drawn for drawn in own for _ in range(choice.choice((0, 1, 1, 3)))] or own
    rounds = []
    for steps in map(list, plan.rounds):
        for _ in range(choice.randint(2, 8)):
            name, draw = choice.choice(likely)
            wait_s = choice.choice((0.0, 0.01, 0.3, 2.0)) * choice.random()
            step = Step(name, choice.choice(NODE_NAMES), wait_s, draw(choice))
            steps.insert(choice.randint(0, len(steps)), step)
        rounds.append(tuple(steps))
    load = replace(
        plan.load,
        depth=min(plan.load.depth, 4),
        pause_s=choice.choice((0.06, 0.15)),
        hot_areas=1,
        area_bytes=choice.choice((16 << 10, 96 << 10)),
        longest_bytes=choice.choice((1 << 10, 4 << 10)),
        huge=min(plan.load.huge, 0.002),
        read=0.3,
        rides=choice.choice((1.0, 1.0, 0.7)),
        roams=True,
    )
    if plan.has_engine:
        # A primary gives a silent link this long, and the engine's drills allow for the lease only.
        grace_s = min(plan.timeouts.reconnect_grace_s, 1.0)
        plan = replace(plan, timeouts=replace(plan.timeouts, reconnect_grace_s=grace_s))
    return replace(plan, rounds=tuple(rounds), load=load, clients=choice.choice((1, 2, 3)))


# Faults.


@action("move", lambda choice: (choice.choice((0.0, 0.0, 10.0)),), forwarding=True)
def move(scenario: Scenario, node: Node, values) -> None:
    """A client gives up on this node, which may not notice, and goes on at once on the other."""
    other = scenario.world.other(node)
    riders = [client for client in node.clients if client.rides]
    if riders and other.accepts_riders:
        scenario.world.fault("client", f"moves from {node.name} to {other.name}")
        riders[0].leave(noticed_s=values[0])
        if other.accepts_riders:
            riders[0].attach_to(other)
            riders[0].burst(4)


@action("cut-link", lambda choice: (choice.choice((0.0, 1.0, 8.0)),), forwarding=True)
def cut_link(scenario: Scenario, _node: Node, values) -> None:
    """Only the gateways' link breaks, and cannot be made again for a while."""
    world = scenario.world
    world.fault("link", f"of the gateways is cut for {values[0]} s")
    world.network.reset(sockets_of(world))
    world.dialer.is_blocked = True
    world.clock.after(values[0], lambda: setattr(world.dialer, "is_blocked", False))


def _draw_delay(choice: random.Random):
    return (choice.choice((0.2, 2.0, 9.0)), choice.random() < 0.6)


@action("delay-link", _draw_delay, forwarding=True)
def delay_link(scenario: Scenario, node: Node, values) -> None:
    """What this node sends on its link arrives late, perhaps after it has abandoned that link."""
    world, port = scenario.world, node.gateway_port
    if port is None or port.link is None or node.backlog.frozen:
        return
    world.fault("link", f"of the gateways delays what {node.name} sends by {values[0]} s")
    end = port.link
    world.network.delay(end.socket.outgoing, values[0])
    actions.burst(scenario, node, (4,))
    if values[1]:
        node.backlog.unless_frozen(lambda: port.on_link_lost(end))


@action("cut-replication", lambda choice: (choice.choice((0.5, 3.0, 9.0)),), forwarding=True)
def cut_replication(scenario: Scenario, _node: Node, values) -> None:
    """The nodes cannot replicate for a while, but the gateways keep their link."""
    world = scenario.world
    world.fault("link", f"for replication is cut for {values[0]} s")
    world.network.reset(spare=sockets_of(world))
    world.may_replicate = False
    world.clock.after(values[0], lambda: setattr(world, "may_replicate", True))


@action("discard", aimed=False, forwarding=True)
def discard(scenario: Scenario, node: Node, _values) -> None:
    """`adopt --discard` on a secondary in sync, whose clients stay connected."""
    world = scenario.world
    other = world.other(node)
    if not world.established() or not other.serving or not world.complete(other):
        return
    if not (node.stopping or other.data.failing or other.meta.failing or other.fuse):
        world.fault(node.name, "has its replica discarded")
        node.discard()


#: The steps of a session's life, and what may strike when a gateway has just taken one.
_MESSAGES = ("Offer", "Join", "Welcome", "Ready", "End", "Generations", "NewWriter", "Settled")
_STRIKES = ("crash", "power", "demote", "cut", "pause", "move", "cut-link", "delay-link")


def _draw_aim(choice: random.Random):
    name = choice.choice(_STRIKES)
    return (choice.choice(_MESSAGES), choice.random() < 0.5, name, *ACTIONS[name].draw(choice))


@action("aim-message", _draw_aim, aimed=False, forwarding=True)
def aim_message(scenario: Scenario, _node: Node, values) -> None:
    """Do something to the receiver or the sender of the next message of a kind."""
    kind, at_sender, name, *parameters = values
    world = scenario.world

    def on_message(receiver: Node, message) -> None:
        if type(message).__name__ == kind:
            world.on_message.remove(on_message)
            node = world.other(receiver) if at_sender else receiver
            world.clock.after(0.0, lambda: strike(node))

    def strike(node: Node) -> None:
        scenario.struck_s = world.clock.now_s
        if not world.sheltered:
            world.say("aim", f"after {kind}: {name} on {node.name}")
            ACTIONS[name].do(scenario, node, tuple(parameters))

    world.on_message.append(on_message)


# Drills: one fault in a healthy pair. The clients of each surviving node must ride through it.


def _switch(scenario: Scenario, primary: Node, secondary: Node) -> None:
    primary.demote(lambda _verdict: scenario.world.clock.after(0.0, promote))

    def promote() -> None:
        scenario.world.promote(secondary)

    scenario.run(1.0)


def _restart(how: str, of_primary: bool):
    def drill(scenario: Scenario, primary: Node, secondary: Node) -> None:
        node = primary if of_primary else secondary
        ACTIONS[how].do(scenario, node, ())
        scenario.run(scenario.world.dice.forwarding.choice((0.1, 2.0, 8.0)))

    return drill


def _disk_fails(scenario: Scenario, primary: Node, secondary: Node) -> None:
    ACTIONS["disk-fails"].do(scenario, primary, (0,))
    scenario.run_until(
        DRILL_S, lambda: secondary.core.state.peers[primary.name].phase is Phase.DOWN
    )


def _cut(scenario: Scenario, primary: Node, _secondary: Node) -> None:
    actions.cut(scenario, primary, (False,))


DRILLS = {
    "a switch": _switch,
    "a failed disk on the primary": _disk_fails,
    "a reset of all connections": _cut,
    **{
        f"{how} of the {'primary' if of_primary else 'secondary'}": _restart(how, of_primary)
        for how in ("crash", "stop", "power")
        for of_primary in (True, False)
    },
}


def drill(scenario: Scenario) -> None:
    """Cause one fault while a client on each node writes to an area of its own."""
    world = scenario.world
    for client in scenario.clients:
        client.stop()
    scenario.run_until(DRILL_S, lambda: all(client.idle for client in scenario.clients))
    primary = world.primary()
    if primary is None or not world.established():
        return
    riders = {}
    for node in world.nodes.values():
        scenario.run_until(DRILL_S, lambda node=node: node.accepts_riders)
        riders[node] = Client(world, Load(rides=1.0))
        riders[node].attach_to(node)
    _write(scenario, riders, "the calm", wait=True)
    _write(scenario, riders, "the calm", wait=False)
    scenario.run(world.dice.forwarding.random() * 0.003)
    name = world.dice.forwarding.choice(sorted(DRILLS))
    world.fault("world", f"drill: {name}")
    incarnations = {node: node.incarnation for node in riders}
    DRILLS[name](scenario, primary, world.other(primary))
    survivors = {
        node: rider
        for node, rider in riders.items()
        if node.incarnation == incarnations[node] and not node.stopping
    }
    _write(scenario, survivors, name, wait=True)
    for rider in riders.values():
        rider.leave()


def _write(scenario: Scenario, riders: dict[Node, Client], after: str, *, wait: bool) -> None:
    world = scenario.world
    for node, rider in riders.items():
        offset = list(world.every).index(node.name) * (64 << 10)
        for kind in (OpKind.WRITE, OpKind.READ, OpKind.WRITE):
            rider.submit(Op(world.next_version(), kind, offset, 4096, False))
    deadline_s = world.clock.now_s + DRILL_S
    while wait and any(rider.in_flight for rider in riders.values()):
        if world.clock.now_s > deadline_s:
            raise Violation(Rule.LIVENESS, f"a client still waits {DRILL_S:g} s after {after}")
        scenario.run_until(0.5, lambda: not any(rider.in_flight for rider in riders.values()))
        for node in world.nodes.values():
            if not node.running:
                node.say("starts")
                node.start()
            if world.alone_asks:
                world.let_go_on(node)
            if world.primary() is None:
                world.promote(node)
    for node, rider in riders.items():
        if rider.node is not node:
            text = f"{node.name} closes its client after {after}: {rider.closed_for}"
            raise Violation(Rule.RIDES, text)
