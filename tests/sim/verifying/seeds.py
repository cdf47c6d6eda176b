"""Seeds that verify: their steps, and the drill that ends each."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING
from unittest import mock

from repl.core import actions
from repl.core.model.verify_jobs import VerifyOrder
from repl.core.model.verify_results import Results, RunState
from repl.core.verify import pieces, sweep
from tests.sim.actions import ACTIONS, action
from tests.sim.disk import SECTOR_BYTES
from tests.sim.ledger import Op, OpKind
from tests.sim.plan import NODE_NAMES, Plan, Step
from tests.sim.verifying.damage import Mark, blocks_of
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.scenario import Scenario

#: How long a run of the drill may take.
DRILL_S = 240.0
_FAULTS = ("crash", "power", "cut", "stall", "hang", "demote", "switch", "promote", "burst", "fuse")


def with_verify(plan: Plan) -> Plan:
    """Return the plan with episodes among its steps: damage, a verify, a repair, and faults."""
    choice = random.Random(f"verify {plan.seed}")

    def step(name: str, wait_s: float) -> Step:
        return Step(name, choice.choice(NODE_NAMES), wait_s, ACTIONS[name].draw(choice))

    rounds = []
    for steps in map(list, plan.rounds):
        for place in (choice.randint(0, len(steps)), 0):
            episode = [step("damage", 1.1), step("verify", choice.choice((0.02, 0.3, 3.0, 3.0)))]
            episode += [step(name, 0.1) for name in ("verify", "read-bad") if choice.random() < 0.2]
            episode += [step("stop-verify", 0.1), step("repair", choice.random() * 0.3)]
            for _ in range(choice.randint(0, 2)):
                fault = step(choice.choice(_FAULTS), choice.random())
                episode.insert(choice.choice((2, len(episode), len(episode))), fault)
            steps[place:place] = episode
        if choice.random() < 0.5:
            steps.insert(0, step("stall-repair", 1.0))
        rounds.append(tuple(steps))
    load = replace(plan.load, read=0.3)  # so that clients meet the unreadable sectors
    return replace(plan, rounds=tuple(rounds), load=load, verifies=True, bad_sectors=True)


@contextlib.contextmanager
def small_units(plan: Plan) -> Iterator[None]:
    """Scale a verify's sizes down to the simulated volume."""
    unit_bytes = 64 << 10 if plan.geometry.size_bytes < 8 << 20 else 512 << 10
    with (
        mock.patch.object(sweep, "UNIT_BYTES", unit_bytes),
        mock.patch.object(pieces, "PIECE_BYTES", 32 << 10),
    ):
        yield


def any_replica(scenario: Scenario, node: Node, drawn: int) -> Node:
    """Return the node of a step, or for one in three drawn numbers the third replica's."""
    trio = scenario.world.trio
    return trio.third if trio is not None and trio.third.running and not drawn % 3 else node


def _draw_damage(choice: random.Random):
    return (choice.choice((1, 3, 12)), choice.getrandbits(30))


@action("damage", _draw_damage, own_seeds=True)
def damage(scenario: Scenario, node: Node, values) -> None:
    """Damage sectors, most of them where clients write."""
    if not node.running:
        return
    node = any_replica(scenario, node, values[1])
    choice, size_bytes = random.Random(values[1]), node.core.served_bytes
    written = sorted(node.ledger._open)
    for _ in range(values[0]):
        is_hot = written and choice.random() < 0.7
        sector = choice.choice(written) if is_hot else choice.randrange(size_bytes // SECTOR_BYTES)
        place = min(sector * SECTOR_BYTES, size_bytes - SECTOR_BYTES)
        mark = Mark.BAD if choice.random() < 0.25 else Mark.FLIPPED
        node.say(f"byte {place} is {mark.value}")
        scenario.damage.plant(node, place, mark)


def _order(node: Node, order: VerifyOrder) -> None:
    if node.running and not node.stopping:
        node.say(f"verify: {order}")
        node.command(actions.StartVerify(order), lambda _: None)


def _draw_verify(choice: random.Random):
    offset = choice.choice((0, 0, 0, 300 << 10))
    return (offset, choice.choice((0, 0, 2 << 20)), choice.choice((0, 0, 2)), choice.random() < 0.5)


@action("verify", _draw_verify, own_seeds=True)
def verify(scenario: Scenario, node: Node, values) -> None:
    """`replctl verify`, which tries again while the peer has not answered."""
    order = VerifyOrder("", values[0], 0, values[1], values[2], resumes=values[3])
    _order(node, order)
    scenario.world.clock.after(0.1, lambda: _order(node, order))


@action("stop-verify", own_seeds=True)
def stop_verify(_scenario: Scenario, node: Node, _values) -> None:
    if node.running and not node.stopping:
        node.command(actions.StopVerify("uid 0"), lambda _: None)


@action("repair", lambda choice: (choice.choice(NODE_NAMES),), own_seeds=True)
def repair(scenario: Scenario, node: Node, values) -> None:
    """`replctl verify --repair --from`, from the damaged node as often as from the other."""
    source = any_replica(scenario, scenario.world.at(values[0]), int(scenario.world.clock.now_s))
    _order(node, VerifyOrder(source=source.name))


@action("stall-repair", own_seeds=True)
def stall_repair(scenario: Scenario, node: Node, _values) -> None:
    """A repair of this node hangs until the leader gives it up, and a client writes that block."""
    world, primary = scenario.world, scenario.world.primary()
    if primary is None or not primary.clients or not world.established() or scenario.has_devices:
        return
    client, piece_bytes = primary.clients[0], pieces.PIECE_BYTES

    def write(offset: int) -> None:
        if client.node is primary:
            client.submit(Op(world.next_version(), OpKind.WRITE, offset, SECTOR_BYTES, False))
        scenario.run(0.1)

    scenario.pause_clients(world.timeouts.peer_timeout_s + 3.0)
    scenario.damage.plant(node, 0, Mark.FLIPPED)
    stop_verify(scenario, primary, ())
    _order(primary, VerifyOrder(length=piece_bytes))
    for _ in range(10):
        # Another piece of the same extent. Without its intent, writes would wait for a commit too.
        write(piece_bytes)
        if primary.running and not primary.core.verification.results.number:
            _order(primary, VerifyOrder(length=piece_bytes))
    world.fault(node.name, "hangs in the commit before a repair")
    node.held.add("commits")
    _order(primary, VerifyOrder(source=node.peer, length=piece_bytes))
    for step in range(int(world.timeouts.peer_timeout_s * 10) + 12):
        write(SECTOR_BYTES if step == 5 else piece_bytes)
    node.release()


@action("read-bad", own_seeds=True)
def read_bad(scenario: Scenario, _node: Node, _values) -> None:
    """The primary mends its bad sectors, as after failed reads of a client."""
    if (node := scenario.world.primary()) is None or node.backlog.frozen:
        return
    for place, mark in list(scenario.damage.marks(node).items()):
        if mark is Mark.BAD:
            node.turn(lambda at=place: node.core.verification.urgent.mend(at, 512, lambda _: None))


def drill(scenario: Scenario) -> None:
    """Without faults, a verify finds exactly the damage, and a repair ends it."""
    world, found = scenario.world, scenario.damage
    choice = random.Random(f"verify drill {scenario.plan.seed}")
    nodes = list(world.replicas.values())
    primary = world.primary()
    if primary is not None and not scenario.plan.has_engine and choice.random() < 0.3:
        primary.demote(lambda _verdict: None)
    for node in nodes:
        stop_verify(scenario, node, ())
    found.preparation_s = (0.002, 0.02)
    scenario.run(5.0)
    damage(scenario, choice.choice(nodes), (5, choice.getrandbits(30)))
    results = run_order(scenario, nodes, VerifyOrder())
    if blocks_of(results) != found.differing() | found.unreadable():
        text = f"listed {sorted(blocks_of(results))}, damaged {sorted(found.differing())}"
        missed = found.differing() - blocks_of(results)
        raise Violation(Rule.MISSED_DIFFERENCE if missed else Rule.FALSE_DIFFERENCE, text)
    if not results.differences:
        return
    source = choice.choice(nodes)
    kept = dict(found.marks(source))
    results = run_order(scenario, [choice.choice(nodes)], VerifyOrder(source=source.name))
    if blocks_of(results) != found.unreadable() or found.differing() - found.unreadable():
        raise Violation(Rule.REPAIR, f"the repair has left {results.differences}")
    if found.marks(source) != kept:
        raise Violation(Rule.REPAIR, f"the repair has changed its source, {source.name}")


def are_alike(scenario: Scenario, alpha: Results, beta: Results) -> bool:
    """Whether two nodes agree. One of an older release shares nothing about damage."""
    if "older" in (scenario.plan.digests or ()):
        beta = replace(beta.with_damage_of(alpha), has_news=alpha.has_news)
    return alpha == beta


def run_order(scenario: Scenario, nodes: list[Node], order: VerifyOrder) -> Results:
    """Give the order on these nodes at once, and return the results when all have its end."""
    replicas = list(scenario.world.replicas.values())
    before = max(node.core.verification.results.number for node in replicas)

    def agreed() -> Results | None:
        first, *others = (node.core.verification.results for node in replicas)
        is_agreed = all(are_alike(scenario, first, other) for other in others)
        return first if is_agreed and first.number > before else None

    for _ in range(int(DRILL_S)):
        if all(each.core.verification.results.number <= before for each in replicas):
            for node in nodes:
                _order(node, order)
        scenario.run(1.0)
        if (results := agreed()) and results.run.state is RunState.FINISHED:
            if results.run.left_out:
                raise Violation(Rule.MISSED_DIFFERENCE, f"a replica is left out: {results.run}")
            return results
    states = [node.core.verification.status() for node in replicas]
    raise Violation(Rule.CONVERGENCE, f"{order} does not end: {states}")
