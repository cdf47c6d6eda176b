"""Seeds with a failover engine: their faults, their plans, and the drills that check liveness.

Most of these seeds have no operator. Machines restart and disks are mended, but no command promotes
a node. The others also have an operator, who may switch the engine on and off node by node.
"""

from __future__ import annotations

import random
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from repl.core.failover.fence import EAGER_INTERVAL_S
from repl.core.failover.forcing import FORCED_WAIT_S
from repl.core.failover.register import READ_INTERVAL_S
from repl.core.failover.restart import AWAY_MAX_S
from repl.core.membership.promotion import PromoteRequest
from repl.core.membership.token_renewal import RENEWAL_INTERVAL_S
from repl.core.model.failover import PACEMAKER, FailoverPolicy
from tests.sim import actions
from tests.sim.actions import ACTIONS, Values, action
from tests.sim.arbiter import GARBAGE, REUSE_S, Path
from tests.sim.arbiter_log import Restore
from tests.sim.client import Client, Load
from tests.sim.ledger import Op, OpKind
from tests.sim.node import LEAVE_TIMEOUT_S, Node, with_engine
from tests.sim.plan import NODE_NAMES, Plan, draw_round
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.scenario import Scenario
    from tests.sim.world import World

#: Steps and drills that only one of the engines has.
_ONLY_ETCD = frozenset(
    {"wipe", "restore", "restore-unseen", "pause-failover"}
    | {"restart-survivor", "force-unseen", "outage", "secondary_restarts", "secondary_is_restored"}
)
_ONLY_PACEMAKER = frozenset({"fence", "promote-unfenced"})
#: Steps that only an attending operator takes.
_COMMANDS = frozenset(
    {"promote", "promote-both", "switch", "vouch", "come-back", "compare-all", "continue"}
    | {"resolve", "adopt", "new-disk", "unmounted", "freeze", "engine", "force-unseen"}
)
#: What a failover may take beyond the wait for the lease: ticks, the arbiter, a sync and a commit.
MARGIN_S = 1.0
OUTAGE_S = 8.0


def with_pacemaker(policy: FailoverPolicy) -> FailoverPolicy:
    """Return the settings of a node that has the same lease under Pacemaker."""
    return FailoverPolicy(PACEMAKER, PACEMAKER, policy.lease_s, fence_after_s=4.0)


def with_failover(plan: Plan, *, is_managed: bool = False) -> Plan:
    """Return the plan with an engine on both nodes, and with steps that suit it."""
    choice = random.Random(f"failover {plan.seed}")
    lies = actions.drawn(lie=True) if "lies" in plan.features else []
    is_attended = choice.random() < 0.3 or bool(lies) or "splits" in plan.features
    foreign = _ONLY_ETCD if is_managed else _ONLY_PACEMAKER
    own = [drawn for drawn in actions.drawn(lie=False, failover=True) if drawn[0] not in foreign]
    pool = [*actions.drawn(lie=False), *own, *own, *lies]
    pool = [drawn for drawn in pool if is_attended or drawn[0] not in _COMMANDS]
    likely = [drawn for drawn in pool for _ in range(choice.choice((0, 1, 1, 3)))]
    targets = [drawn for drawn in pool if ACTIONS[drawn[0]].aimed]
    lease_s = choice.choice((0.5, 0.5, 1.0, 2.0))
    prefer = choice.choice(("", "", *NODE_NAMES))
    first = with_engine(lease_s, prefer)
    second = with_engine(choice.choice((lease_s, lease_s, 0.5, 3.0)), prefer)
    if is_attended:
        delays_s = choice.choice(((0.0, 0.0), (2.0, 2.0), (1.0, 6.0), (0.0, 3.0)))
        first = replace(first, serve_after_outage_s=delays_s[0])
        second = replace(second, serve_after_outage_s=delays_s[1])
    drills = sorted(name for name in DRILLS if not (is_managed and name in _ONLY_ETCD))
    return replace(
        plan,
        policies=(with_pacemaker(first), with_pacemaker(second)) if is_managed else (first, second),
        clock_rates=(choice.uniform(0.98, 1.02), choice.uniform(0.98, 1.02)),
        alone_asks=plan.alone_asks and is_attended,
        attention=plan.attention if is_attended else 0.0,
        load=replace(plan.load, depth=min(plan.load.depth, 4), pause_s=0.1, read=0.3, roams=True),
        clients=2,
        rounds=tuple(draw_round(choice.getrandbits(30), choice, likely, targets) for _ in range(5)),
        drill=choice.choice(drills),
    )


# Faults of the arbiter.


def _draw_path(choice: random.Random) -> Values:
    path = choice.choice([path.value for path in Path if path is not Path.UP])
    return (path, choice.random() < 0.4, choice.choice((0.5, 3.0, 7.0, 15.0)))


@action("arbiter", _draw_path, failover=True)
def arbiter(scenario: Scenario, node: Node, values: Values) -> None:
    """The arbiter misbehaves for a while, towards one node or both."""
    world = scenario.world
    for name in world.names if values[1] else (node.name,):
        world.fault("etcd", f"is {values[0]} for {name}")
        world.register.set_path_for(name, Path(values[0]), cast(float, values[2]))


@action("wipe", lambda choice: (choice.randrange(-5, len(GARBAGE)),), failover=True)
def wipe(scenario: Scenario, _node: Node, values: Values) -> None:
    """The arbiter loses the record, or another program overwrites it."""
    index = cast(int, values[0])
    scenario.world.fault("etcd", "is wiped")
    scenario.world.register.wipe(GARBAGE[index] if index >= 0 else None)


def _draw_restore(choice: random.Random) -> Values:
    how = choice.choice((Restore.SNAPSHOT, *Restore))
    return (choice.choice((1, 2, 2, 3, 4, 6, 20)), how.value, choice.choice((0, 0, 5000)))


@action("restore", _draw_restore, failover=True)
def restore(scenario: Scenario, _node: Node, values: Values) -> None:
    """The arbiter is restored from a backup, unless no node could notice that.

    Other volumes may then write so much that the log is longer than before.
    """
    register, how = scenario.world.register, Restore(values[1])
    index = max(0, len(register.history) - cast(int, values[0]))
    if register.history and not register.is_undetectable(index, how):
        scenario.world.fault("etcd", f"is restored ({how.value}) to {register.history[index][1]}")
        register.restore(index, how)
        register.log = register.log.after_writes(cast(int, values[2]))


@action("restore-unseen", _draw_restore, aimed=False, failover=True)
def restore_unseen(scenario: Scenario, node: Node, values: Values) -> None:
    """A node is cut off from everything, and a restore erases all that its peer wrote since."""
    register = scenario.world.register
    known = len(register.history)
    partition(scenario, node, (0, Path.DOWN.value, 7.0))
    register.set_path_for(node.peer, Path.DOWN, 5.0)
    restore(scenario, node, (len(register.history) - known + 1, *values[1:]))
    register.set_path(node.name, Path.UP)
    scenario.run(3.0)


# Faults that last long enough for a takeover.


def _draw_partition(choice: random.Random) -> Values:
    return (choice.randrange(4), choice.choice(list(Path)).value, choice.uniform(0.5, 6.0))


@action("partition", _draw_partition, aimed=False, failover=True)
def partition(scenario: Scenario, node: Node, values: Values) -> None:
    """The link breaks or goes silent, and one node may lose the arbiter with it."""
    world = scenario.world
    world.fault("link", f"is partitioned, and etcd is {values[1]} for {node.name}")
    world.register.set_path(node.name, Path(values[1]))
    if values[0]:
        world.network.stall(*[world.names, (node.name,), (node.peer,)][cast(int, values[0]) - 1])
    else:
        world.network.cut = True
        world.network.reset()
    scenario.run(cast(float, values[2]))


@action("reach", aimed=False, failover=True)
def reach(scenario: Scenario, node: Node, _values: Values) -> None:
    """A node reaches the arbiter again."""
    scenario.world.register.set_path(node.name, Path.UP)


def _draw_loss(choice: random.Random) -> Values:
    return (choice.choice(("crash", "kill", "power", "stop")), choice.uniform(0.5, 5.0))


@action("lose-primary", _draw_loss, aimed=False, failover=True)
def lose_primary(scenario: Scenario, node: Node, values: Values) -> None:
    """The primary goes away, and stays away for a while."""
    ACTIONS[cast(str, values[0])].do(scenario, scenario.world.primary() or node, ())
    scenario.run(cast(float, values[1]))


@action("kill", failover=True)
def kill(scenario: Scenario, node: Node, values: Values) -> None:
    """The whole daemon dies, so that its next worker inherits only by the restart rule."""
    actions.crash(scenario, node, values)
    node.end_daemon()


# One node is left.


def _end(scenario: Scenario, node: Node, how: str) -> None:
    """End the node's daemon by the step `how`, and wait for that."""
    ACTIONS[how].do(scenario, node, ())
    scenario.run_until(LEAVE_TIMEOUT_S + 1, lambda: not node.running)


def _start(node: Node) -> None:
    if not node.running:
        node.say("starts")
        node.start()


def _draw_restart(choice: random.Random) -> Values:
    times_s = (choice.uniform(0, 3), choice.choice((0.0, 0.5, 3.0, 9.5, 12.0)))
    etcd = choice.choice(("", "", "elects", "restarts", "restore"))
    return (choice.choice(("kill", "power")), choice.choice(("kill", "stop")), *times_s, etcd)


def _meanwhile(scenario: Scenario, node: Node, etcd: object) -> None:
    """Something may happen to the arbiter while the node is down."""
    register = scenario.world.register
    if etcd == "elects":
        register.log = register.log.after_election()
    elif etcd == "restarts":
        register.restart()
    elif etcd == "restore":
        restore(scenario, node, _draw_restore(scenario.world.dice.arbiter))


@action("restart-survivor", _draw_restart, aimed=False, failover=True)
def restart_survivor(scenario: Scenario, node: Node, values: Values) -> None:
    """A node's peer dies, and its own daemon is restarted before or during its claim."""
    _end(scenario, scenario.world.other(node), cast(str, values[0]))
    scenario.run(cast(float, values[2]))
    _end(scenario, node, cast(str, values[1]))
    scenario.run(cast(float, values[3]))
    _meanwhile(scenario, node, values[4])
    _start(node)
    scenario.run(7.0)


def _draw_force(choice: random.Random) -> Values:
    path = choice.choice((Path.UP, Path.DOWN, *Path)).value
    return (path, choice.choice(("", "", "restarts", "restore")), choice.random() < 0.3)


@action("force-unseen", _draw_force, aimed=False, failover=True)
def force_unseen(scenario: Scenario, node: Node, values: Values) -> None:
    """While a node's daemon is down, its peer is forced to serve, and dies. The node starts."""
    world = scenario.world
    other = world.other(node)
    world.register.set_path(other.name, Path.DOWN)
    _end(scenario, node, "kill")
    scenario.run(other.policy.lease_s + 0.3)
    if not (other.running and world.may_vouch(other)):
        return
    world.register.set_path(other.name, Path(values[0]))
    request = PromoteRequest(lose_data=True) if values[2] else PromoteRequest(peer_dead=node.name)
    verdicts, writes = world.promote(other, request), world.acked_writes
    scenario.run_until(FORCED_WAIT_S + 1, lambda: bool(verdicts))
    scenario.run_until(1.0, lambda: world.acked_writes > writes)
    _end(scenario, other, "kill")
    _meanwhile(scenario, node, values[1])
    world.register.heal()
    _start(node)
    scenario.run(7.0)


def _draw_outage(choice: random.Random) -> Values:
    return (choice.choice(("restarts", "restarts", "restore")), choice.random() < 0.4)


@action("outage", _draw_outage, aimed=False, failover=True)
def outage(scenario: Scenario, node: Node, values: Values) -> None:
    """All machines lose power. One node returns, or both do and cannot reach each other."""
    world = scenario.world
    world.fault("world", "has an outage")
    world.power_loss(*world.nodes.values())
    _meanwhile(scenario, node, values[0])
    world.register.heal()
    _start(node)
    if values[1]:
        world.network.cut = True
        _start(world.other(node))
    scenario.run(9.0)


# What Pacemaker does.


@action("fence", lambda choice: (choice.choice((0.1, 0.1, 1.0, 3.0, 8.0)),), failover=True)
def fence(scenario: Scenario, node: Node, values: Values) -> None:
    """Pacemaker fences the node, and may report that only after the node is back."""
    scenario.world.fault(node.name, "is fenced")
    scenario.world.pacemaker.fence(node, cast(float, values[0]))


@action("promote-unfenced", aimed=False, failover=True)
def promote_unfenced(scenario: Scenario, _node: Node, _values: Values) -> None:
    """Fencing is switched off and the cluster is divided, so Pacemaker promotes both nodes."""
    world = scenario.world
    world.fault("link", "is cut, and Pacemaker promotes both nodes")
    world.network.cut = True
    world.network.reset()
    for node in world.nodes.values():
        world.register.set_path_for(node.name, Path.READ_ONLY, 5.0)
        world.pacemaker.promote(node, attempts=40)
    scenario.run(4.0)


# Commands.


@action("pause-failover", lambda choice: (choice.random() < 0.6,), failover=True)
def pause_failover(scenario: Scenario, node: Node, values: Values) -> None:
    """`replctl failover pause` or `resume`."""
    if node.running and not node.stopping:
        scenario.world.was_paused |= cast(bool, values[0])
        node.pause_failover(cast(bool, values[0]), lambda _verdict: None)


@action("engine", lambda choice: (choice.choice(("stop", "kill")),), aimed=False, failover=True)
def engine(scenario: Scenario, node: Node, values: Values) -> None:
    """An operator switches the engine off or on at one node, and ends its daemon."""
    planned = scenario.plan.policies[node is scenario.world.beta]
    node.configured = FailoverPolicy() if node.configured.arbiter_id else planned
    node.say(f"is configured with the engine {node.configured.engine}")
    ACTIONS[cast(str, values[0])].do(scenario, node, ())


# The calm after the faults.


def undo_commands(scenario: Scenario) -> None:
    """Undo what an operator did to prevent a failover. This is due every second of a calm."""
    world = scenario.world
    policies = list(zip(world.nodes.values(), scenario.plan.policies, strict=True))
    if world.mover is not None and not world.mover.spare.configured.arbiter_id:
        policies.append((world.mover.spare, scenario.plan.policies[0]))
    for node, planned in policies:
        node.configured = planned
        if node.running and node.policy != planned and not node.stopping:
            node.stop()
    if not world.established() or any(n.stopping or n.unanswered for n in world.nodes.values()):
        return
    if world.primary() is None and all(node.was_demoted for node in world.nodes.values()):
        world.promote(world.alpha)
    if world.was_paused:
        # A restored backup, or a late swap, can bring a pause back.
        for node in world.nodes.values():
            if node.running and "PAUSED" in blockers(node):
                node.pause_failover(False, lambda _verdict: None)


def blockers(node: Node) -> list[str]:
    """Return the codes of the failover blockers that the node's status shows."""
    failover = node.core.status()["failover"]
    return [blocker["code"] for blocker in failover["blockers"]] if failover else ["MANUAL"]


def is_ready(world: World) -> bool:
    """Whether the pair has a primary, and both nodes say that a failover would work."""
    return world.primary() is not None and not any(map(blockers, world.nodes.values()))


def probe_replaced_primary(world: World) -> None:
    """If two nodes have the primary role, send a read and a flush to each."""
    if sum(node.serving for node in world.replicas.values()) < 2:
        return
    for node in world.replicas.values():
        for kind, length in ((OpKind.READ, 512), (OpKind.FLUSH, 0)):
            if node.serving:
                client = Client(world, Load())
                client.attach_to(node)
                client.submit(Op(world.next_version(), kind, 0, length, False))


# Drills: one fault in a pair that is ready, with a deadline.


def _expect_write(scenario: Scenario, nodes: list[Node], what: str) -> None:
    """Require that one of the nodes acknowledges a write in time, without its peer."""
    world = scenario.world
    longest_s = max(node.policy.lease_s for node in world.nodes.values())
    limit_s = longest_s + min(1.0, longest_s) + MARGIN_S
    if nodes[0].policy.engine == PACEMAKER:
        limit_s += 2 * EAGER_INTERVAL_S  # one read on each node carries the question and its answer
    writers: list[str] = []

    def on_answer(node: Node) -> None:
        if node in nodes and node.laws.record.alone:
            writers.append(node.name)

    world.on_answer.append(on_answer)
    deadline_s, client = world.clock.now_s + limit_s, Client(world, Load())
    scenario.run_until(limit_s, lambda: any(node.serving for node in nodes))
    if serving := [node for node in nodes if node.serving]:
        client.attach_to(serving[0])
        client.submit(Op(world.next_version(), OpKind.WRITE, 0, 512, False))
    scenario.run_until(deadline_s - world.clock.now_s, lambda: bool(writers))
    world.on_answer.remove(on_answer)
    client.leave()
    if not writers:
        raise Violation(Rule.LIVENESS, f"no write is acknowledged {limit_s:g} s after {what}")


def _silence_link(world: World) -> None:
    """Hold both directions. Unlike a stall, that is not ended by the timer of an earlier one."""
    for name in world.names:
        world.network.hold(name)


def _primary_loses_power(scenario: Scenario, primary: Node, secondary: Node) -> None:
    scenario.world.power_loss(primary)
    _expect_write(scenario, [secondary], "the primary lost power")


def _primary_is_isolated(scenario: Scenario, primary: Node, secondary: Node) -> None:
    _silence_link(scenario.world)
    scenario.world.register.set_path(primary.name, Path.SILENT)
    if primary.policy.engine == PACEMAKER:
        scenario.world.pacemaker.fence(primary, 0.1)
    _expect_write(scenario, [secondary], "the primary was isolated")


def _secondary_restarts(scenario: Scenario, primary: Node, secondary: Node) -> None:
    world, choice = scenario.world, scenario.world.dice.world
    register = world.register
    register.is_busy = False
    scenario.run(READ_INTERVAL_S + REUSE_S)
    if register.failing_measurements[secondary.name]:
        return
    world.power_loss(primary)
    register.log = register.log.after_election()
    _end(scenario, secondary, choice.choice(("kill", "stop")))
    scenario.run(choice.uniform(0.0, AWAY_MAX_S - 2))
    _start(secondary)
    _expect_write(scenario, [secondary], "the secondary restarted beside a dead primary")


def _secondary_is_restored(scenario: Scenario, primary: Node, secondary: Node) -> None:
    """Its daemon starts from an image while the primary is dead. An operator then undoes that."""
    world = scenario.world
    image, old_tokens = secondary.take_image(), secondary.stored_facts().peer(primary.name).tokens
    scenario.run(2 * RENEWAL_INTERVAL_S + 1)
    if {*old_tokens} & {*secondary.stored_facts().peer(primary.name).tokens}:
        return  # no client has written
    world.power_loss(primary)
    _end(scenario, secondary, "kill")
    own, last_known = (secondary.data, secondary.meta), secondary.last_known
    (secondary.data, secondary.meta), secondary.last_known = image, None
    world.fencing.on_restored(secondary)
    if secondary.digests is not None:
        # The digest file is beside the metadata, so an image never has one of a later time.
        scenario.digests.on_file_fault(secondary)
        secondary.digests.remove_file()
    _start(secondary)
    scenario.run(0.3)
    _end(scenario, secondary, "kill")
    (secondary.data, secondary.meta), secondary.last_known = own, last_known
    secondary.lose_arming()


def _secondary_loses_power(scenario: Scenario, primary: Node, secondary: Node) -> None:
    scenario.world.power_loss(secondary)
    _expect_write(scenario, [primary], "the secondary lost power")


def _link_goes_silent(scenario: Scenario, primary: Node, _secondary: Node) -> None:
    _silence_link(scenario.world)
    _expect_write(scenario, [primary], "the link went silent")


def _arbiter_is_away(scenario: Scenario, primary: Node, _secondary: Node) -> None:
    world, generation_id = scenario.world, primary.laws.record.generation.id
    for name in scenario.world.names:
        world.register.set_path(name, world.dice.arbiter.choice(list(Path)[1:]))
    for _ in range(4):
        answered = world.answered_ops
        scenario.run(OUTAGE_S / 4)
        is_same = primary.serving and primary.laws.record.generation.id == generation_id
        if not is_same or world.answered_ops == answered:
            raise Violation(Rule.LIVENESS, "an outage of the arbiter alone stopped the volume")


DRILLS = {
    drill.__name__.strip("_"): drill
    for drill in (
        _primary_loses_power,
        _primary_is_isolated,
        _secondary_restarts,
        _secondary_is_restored,
        _secondary_loses_power,
        _link_goes_silent,
        _arbiter_is_away,
    )
}
