"""The drill of the suspect rule: replicas fail, and their disks then change shared blocks.

The checker does the rest. No snapshot may go, a copy that is not suspect must be right, a rollback
must end with the right data, and two connected copies must not stay unverified.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from repl.core.membership.promotion import PromoteRequest
from repl.messages.wording.reasons import quoted
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES, Loss
from tests.sim.snapshots import seeds

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.scenario import Scenario

#: So many blocks of a failed disk change, so that the snapshot still shares one of them.
DECAYED_BLOCKS = 8


def drill(scenario: Scenario) -> None:
    """Fail one replica or the pair, perhaps beside a peer without snapshots, and recover."""
    world = scenario.world
    choice = random.Random(f"suspects {scenario.plan.seed}")
    scenario.calm()
    primary = world.primary()
    if primary is None or world.snapshots.excused or not seeds.can_be_told(primary):
        return
    name = f"s{world.next_version()}"
    verdicts = seeds.take(primary, name)
    scenario.run_until(30.0, lambda: bool(verdicts))
    scenario.run(0.05)
    scenario.pause_clients(6.0)
    scenario.run(0.5)
    pair = choice.sample([primary, world.other(primary)], 2)
    failing = pair[: choice.choice((1, 2))]
    if not all(map(seeds.can_be_told, pair)):
        return
    for node in failing:
        world.fault(node.name, "its disk fails")
        node.turn(lambda node=node: node.disk_failed("sync: the disk said no"))
    scenario.run_until(5.0, lambda: all(map(_has_stored_its_failure, failing)))
    if choice.random() < 0.3:
        _lose_snapshots(pair[1])
    # The checker of digests takes every write for the node's own, and plants its damage itself.
    may_decay = not scenario.plan.digests and _has_stored_its_failure(pair[0])
    if choice.random() < 0.7 and may_decay:
        _decay(pair[0], choice)
    for node in failing:
        _restart(scenario, node, choice, is_forced=len(failing) == 2 and node is pair[0])
    scenario.calm()
    if (primary := world.primary()) is not None and not primary.core.record.hold.node:
        # The changes since the first snapshot must include what the failed disk has changed.
        taken = seeds.take(primary, f"s{world.next_version()}")
        scenario.run_until(30.0, lambda: bool(taken))
        world.snapshots.check()
        scenario.pause_clients(5.0)
        scenario.run(0.5)
        verdicts = seeds.roll_back(primary, name)
        scenario.run_until(30.0, lambda: bool(verdicts))
        scenario.calm()


def _has_stored_its_failure(node: Node) -> bool:
    return node.laws.record.everything_suspect


def _lose_snapshots(node: Node) -> None:
    """A release before the suspect rule does this when its replica fails."""
    if node.running:
        node.world.snapshots.excused.add(node.name)
        node.turn(lambda: node.core.snapshots.keeper.give_up(quoted("its release does that")))


def _decay(node: Node, choice: random.Random) -> None:
    node.world.fault(node.name, "its failed disk changes blocks")
    node.world.snapshots.decayed.add(node.name)
    for _ in range(DECAYED_BLOCKS):
        offset = choice.randrange(node.core.size_bytes // BLOCK_BYTES) * BLOCK_BYTES
        node.data.write(offset, bytes([171]) * SECTOR_BYTES)
        node.evened_out.add(offset)  # its pin may refute the backing
    node.data.sync()


def _restart(scenario: Scenario, node: Node, choice: random.Random, *, is_forced: bool) -> None:
    """Start the node again. It may lose its power while its snapshots' disk is slow."""
    if node.running:
        node.crash()
    is_slow = choice.random() < 0.5
    if is_slow:
        node.snapshots.hangs_until_s = scenario.world.clock.now_s + 5.0
    node.start()
    if not is_slow:
        return
    scenario.run(0.5)
    if is_forced and seeds.can_be_told(node):
        scenario.world.promote(node, PromoteRequest(lose_data=True, accept_half_copied=True))
    scenario.run_until(3.0, lambda: not _has_stored_its_failure(node))
    node.lose_power(Loss.SOME, choice)
