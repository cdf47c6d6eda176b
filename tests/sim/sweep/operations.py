"""The planned operations, as the supervisors carry them out on the cores.

A script goes on after a node is lost, as far as the supervisor that runs it would.
"""

from __future__ import annotations

from collections.abc import Generator

from repl.core import actions, queries
from repl.core.membership import promotion
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.growth import GrowOrder
from repl.core.model.states import AGREED
from repl.core.model.verdict import Verdict
from repl.node.supervisor.services.switch import REJOIN_S, RETURN_PAUSE_S
from tests.sim import growth_work
from tests.sim.holders import Holders
from tests.sim.node import Node
from tests.sim.snapshots import seeds as snapshots
from tests.sim.sweep.stage import SIZE_BYTES, Operation, Script, Stage
from tests.sim.violation import Rule, Violation

#: A part of a script that returns whether it has succeeded.
Attempt = Generator[object, None, bool]
_BY = "uid 0"


# Commands.


def _outcome(stage: Stage, node: Node, verdicts: list[Verdict]) -> Attempt:
    """Wait for a command's verdict. While no node is lost, it must be a success."""
    yield lambda: verdicts or not node.running
    is_done = bool(verdicts) and verdicts[0].ok
    if not is_done and stage.lost is None:
        raise Violation(Rule.CONVERGENCE, f"without a fault, {node.name} answers {verdicts}")
    return is_done


def _command(stage: Stage, node: Node, action: actions.VolumeAction) -> Attempt:
    verdicts: list[Verdict] = []
    if node.running:
        node.say(f"is told: {type(action).__name__}")
        node.command(action, verdicts.append)
    return (yield from _outcome(stage, node, verdicts))


def _promote(node: Node) -> list[Verdict]:
    verdicts: list[Verdict] = []
    node.promote(PromoteRequest(by=_BY), verdicts.append)
    return verdicts


def _has_follower(node: Node) -> bool:
    others = node.core.state.others() if node.running else []
    return len(others) == 2 and all(each.is_in_sync for each in others)


def _pause(stage: Stage, seconds: float, unless=lambda: False) -> Script:
    clock = stage.world.clock
    until_s = clock.now_s + seconds
    yield lambda: clock.now_s >= until_s or unless()


# Switches. The model is `Switch` of the supervisor.


def _give(stage: Stage, giver: Node, taker: Node) -> Attempt:
    def is_linked() -> bool:
        return giver.running and giver.phase_towards(taker) in AGREED

    if not (is_linked() and stage.is_up(giver) and stage.is_up(taker)):
        return False  # the call `check` has failed
    verdicts: list[Verdict] = []
    giver.say("is told: Demote")
    giver.command(actions.Demote(True, _BY), verdicts.append)
    if (yield from _outcome(stage, giver, verdicts)):
        verdicts = _promote(taker) if stage.is_up(giver) and stage.is_up(taker) else []
        yield lambda: (verdicts and stage.is_up(taker)) or not is_linked()
        if is_linked() and (yield from _outcome(stage, taker, verdicts)):
            return True
    yield from _go_back(stage, giver)
    return False


def _go_back(stage: Stage, node: Node) -> Script:
    if node.running:
        yield from _outcome(stage, node, _promote(node))
    while node.running and not _knows_primary(node):
        if promotion.judge(node.core.state, PromoteRequest()).verdict.ok:
            yield from _outcome(stage, node, _promote(node))
        yield from _pause(stage, RETURN_PAUSE_S)


def _knows_primary(node: Node) -> bool:
    peers = node.core.state.peers.values()
    return node.core.is_primary or any(each.status.role == "primary" for each in peers)


def _exchange(stage: Stage, primary: Node) -> Attempt:
    if not (yield from _command(stage, primary, actions.Exchange())):
        return False
    yield from _pause(stage, REJOIN_S, lambda: _has_follower(primary))
    return True


def switch(stage: Stage) -> Script:
    yield from _give(stage, stage.a, stage.b)
    yield lambda: stage.world.trio is None or _has_follower(stage.b)


def switch_to_follower(stage: Stage) -> Script:
    if (yield from _exchange(stage, stage.a)) and (yield from _give(stage, stage.a, stage.c)):
        yield lambda: _has_follower(stage.c)


def exchange(stage: Stage) -> Script:
    """The drain of the secondary's node."""
    yield from _exchange(stage, stage.a)


def drain(stage: Stage) -> Script:
    """The drain of the primary's node, which becomes the follower."""
    if (yield from _give(stage, stage.a, stage.b)):
        yield lambda: _has_follower(stage.b)
        yield from _exchange(stage, stage.b)


# Moves, and changes of `replicas`.


def move(stage: Stage) -> Script:
    """The secondary's replica of a pair moves."""
    mover, staying = stage.world.mover, stage.a
    mover.is_reconciling = False
    stage.clean_up = lambda: setattr(mover, "is_reconciling", True)
    mover.begin(staying, is_replacement=False, is_zeroes=True)
    yield lambda: staying.running and staying.core.query(queries.move, "")["state"] == "done"


def _place(stage: Stage, *nodes: Node) -> Script:
    """The catalogue names these replicas. The first two nodes learn that, one after the other."""
    for node in nodes[:2]:
        if stage.is_up(node):
            stage.world.trio.place(node, tuple(each.name for each in nodes if each is not node))
        yield from _pause(stage, 0.02)


def _drop(stage: Stage, primary: Node, secondary: Node, follower: Node) -> Script:
    """Exclude the follower, and retire it once the primary has let go of it."""
    yield from _place(stage, primary, secondary)
    yield lambda: stage.is_up(primary) and not primary.core.extra_name
    yield lambda: stage.is_up(secondary) and primary.core.state.peers[secondary.name].is_in_sync
    if stage.is_up(follower):
        follower.stop()
    yield lambda: not follower.running


def _add(stage: Stage, primary: Node, secondary: Node, newcomer: Node) -> Script:
    """Start a blank replica on the third machine, and let it join."""
    if not stage.is_up(newcomer):
        return
    world = stage.world
    newcomer.lose_arming()
    world.new_identity(newcomer)
    newcomer.data.wipe()
    newcomer.data.sync()
    newcomer.make_metadata(known_zeroes=True)
    world.lines.discarded.add(newcomer.name)
    world.copy_lost(newcomer)
    newcomer.start()
    yield from _place(stage, primary, secondary, newcomer)
    yield lambda: _has_follower(primary)


def shrink(stage: Stage) -> Script:
    """From three replicas to two, without the follower."""
    yield from _drop(stage, stage.a, stage.b, stage.c)


def _begin_with_two(stage: Stage) -> None:
    for condition in shrink(stage):
        stage.require(condition, "the third replica does not leave")
    stage.scenario.run(3.0)


def extend(stage: Stage) -> Script:
    """From two replicas to three."""
    yield from _add(stage, stage.a, stage.b, stage.c)


def move_among_three(stage: Stage) -> Script:
    """The secondary's replica moves. Its machine, with a blank disk, stands in for the new node."""
    if (yield from _exchange(stage, stage.a)) and _has_follower(stage.a):
        yield from _drop(stage, stage.a, stage.c, stage.b)
        yield from _add(stage, stage.a, stage.c, stage.b)


# The volume's content.


def grow(stage: Stage) -> Script:
    yield from _outcome(stage, stage.a, growth_work.order(stage.a, GrowOrder(SIZE_BYTES)))


def snapshot(stage: Stage) -> Script:
    yield from _outcome(stage, stage.a, snapshots.take(stage.a, "first"))


def _take_snapshot(stage: Stage) -> None:
    for condition in snapshot(stage):
        stage.require(condition, "the snapshot is not taken")
    stage.scenario.run(3.0)


def rollback(stage: Stage) -> Script:
    (client,) = stage.scenario.clients
    client.stop()
    yield lambda: client.idle
    verdicts = snapshots.roll_back(stage.a, "first") if stage.is_up(stage.a) else []
    stage.world.clock.after(1.0, client.start)
    yield from _outcome(stage, stage.a, verdicts)


# A live migration. The guest runs on "gamma", and moves to "delta".


def _start_guest(stage: Stage) -> None:
    stage.holders = holders = Holders(stage.scenario)
    clients = holders.dismiss_clients()
    holders.command(stage.a, actions.Acquire("gamma"))
    stage.require(lambda: holders.devices, "the guest does not get the volume")
    stage.scenario.run(3.0)

    def stop_guest() -> None:
        holders._release()
        stage.scenario.clients[:] = clients

    stage.clean_up = stop_guest


def migration(stage: Stage) -> Script:
    holders, primary = stage.holders, stage.a
    verdicts = holders.command(primary, actions.Acquire("delta", beside="gamma"))
    if (yield from _outcome(stage, primary, verdicts)):
        yield from _pause(stage, 0.05)
        if primary.running:
            yield from _outcome(stage, primary, holders.command(primary, actions.Release("gamma")))


def _for_both(name: str, *arguments: object) -> list[Operation]:
    return [Operation(name, replicas, *arguments) for replicas in (2, 3)]


OPERATIONS = (
    *_for_both("switch", switch),
    Operation("switch-to-follower", 3, switch_to_follower),
    Operation("exchange", 3, exchange),
    Operation("drain", 3, drain),
    Operation("move", 2, move, ("moves",)),
    Operation("move", 3, move_among_three),
    Operation("replicas", 2, extend, ("three",), _begin_with_two),
    Operation("replicas", 3, shrink),
    *_for_both("grow", grow, ("growth",)),
    *_for_both("snapshot", snapshot, ("snapshots",)),
    *_for_both("rollback", rollback, ("snapshots",), _take_snapshot),
    *_for_both("migration", migration, ("migrations",), _start_guest),
)
