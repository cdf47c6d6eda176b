"""The people of a simulated world: what they do when it needs them, and only then.

While nothing was forced and no complete copy was lost, they only start processes and promote. After
that (`World.excuses`) they take the steps that the nodes advise, and all copies must become one
again by it. They have no advice of their own: see `tests.sim.advice`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from repl.core.membership import identity, replacement
from repl.core.membership.promotion import PromoteRequest
from tests.sim import growth_work
from tests.sim.advice import AdvisedOperator
from tests.sim.node import Node
from tests.sim.snapshots import seeds as snapshots

if TYPE_CHECKING:
    from tests.sim.scenario import Scenario


class Operators:
    """Attends to the nodes of one scenario."""

    def __init__(self, scenario: Scenario) -> None:
        self._scenario = scenario
        self._world = scenario.world
        self.advice = AdvisedOperator(scenario.world)

    def attend(self) -> None:
        """Amid faults, try the commands that must be safe at any moment, advised or not."""
        self.advice.checker.forget()
        world, choice = self._world, self._world.dice.world
        for node in world.nodes.values():
            asked = node.volume is not None and node.volume.parts.permits.question is not None
            if asked and choice.random() < 0.5:
                world.let_go_on(node)
        if world.primary() is not None:
            return
        node = choice.choice((world.alpha, world.beta))
        # He vouches for the peer of an incomplete copy in vain: that one is never promoted so.
        vain = node.running and node.core.record.inconsistent
        if (vain or world.may_vouch(node)) and choice.random() < 0.8:
            world.promote(node, PromoteRequest(peer_dead=node.peer))
        else:
            world.promote(node)
        self._scenario.run(choice.random())

    def repair(self) -> None:
        """Mend the disks, restart what failed, start what is down; every second of a calm."""
        for node in [each for each in self._world.every.values() if each.started]:
            node.data.mend()
            node.meta.mend()
            node.fuse = None
            node.dies_after_failure = 0
            node.release()
            node.full = False
            node.health.heal()
            node.backlog.thaw()
            if node.volume is not None and node.volume.failed and not node.stopping:
                node.crash()
            if not node.running:
                node.say("starts")
                node.start()
            growth_work.confirm_if_asked(node)
        if self._world.alpha.snapshots is not None:
            snapshots.mend(self._world)
        self._follow_advice()

    def _follow_advice(self) -> None:
        """Take the advised steps, but only where the volume cannot be expected to heal itself."""
        world = self._world
        is_vacant_trio = world.trio is not None and world.primary() is None
        if is_vacant_trio and any(map(_was_dropped_as_primary, world.every.values())):
            world.excuse("the settings dropped the last primary while it was down")
        if is_vacant_trio and any(map(_has_failed_in_a_swap, world.every.values())):
            world.excuse("the primary failed before its new secondary had learnt of the swap")
        if world.trio is not None and any(map(_is_frozen_beside_a_new_disk, world.every.values())):
            world.excuse("the secondary has lost its disk, and the primary can get no claim")
        if world.excuses or any(map(_awaits_confirmation, world.nodes.values())):
            self.advice.follow(world.replicas.values())
        elif is_vacant_trio:
            # A node that was demoted does not promote itself, and only a primary resyncs a third.
            demoted = [node for node in world.every.values() if node.was_demoted]
            self.advice.follow(demoted, may_lose_data=False)


def _was_dropped_as_primary(node: Node) -> bool:
    """Whether the settings have turned the new secondary of the last primary away from it.

    That secondary has not learnt that it is a member, and takes data only from a primary.
    """
    world = node.world
    peer = world.other(node)
    if not (node.running and peer.running and node.core.record.lineage):
        return False
    is_dropped = (peer.name, node.name) in world.trio.dropped_peers
    is_back = node.name in peer.placement.others and peer.peer != node.name
    is_member = peer.node_id in node.core.record.generation.members
    return is_dropped and is_back and is_member and peer.core.record.is_follower


def _has_failed_in_a_swap(node: Node) -> bool:
    """Whether this node's disk has failed, and its new secondary still counts as the follower.

    Only a provisional generation leaves a node that can take over at that moment.
    """
    peer = node.world.other(node)
    if not (node.running and peer.running and node.core.record.lineage):
        return False
    record = node.core.record
    is_swapped_in = peer.node_id in record.generation.members and not record.generation.former
    return record.everything_suspect and is_swapped_in and peer.core.record.is_follower


def _is_frozen_beside_a_new_disk(node: Node) -> bool:
    """Whether this primary needs a claim against a replica that is gone, and cannot arm again."""
    if not (node.running and node.core.is_primary) or node.is_armed:
        return False
    return any(map(identity.shows_other_replica, node.core.state.members()))


def _awaits_confirmation(node: Node) -> bool:
    """Only a disk that was really replaced excuses the wait for an operator."""
    if not node.running or node.peer not in node.world.lines.discarded:
        return False
    return replacement.awaits_confirmation(node.core.state.peers[node.peer])
