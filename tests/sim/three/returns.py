"""The checkers of the two-of-three rule and of the recording rule. They read only stored state."""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING

from repl.core.model.lineage import FORCED_ORIGINS, Origin
from repl.core.model.record import VolumeRecord
from tests.sim.ledger import Op
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.world import World

#: The permit of a generation that the two-of-three rule has made has these words.
_PERMIT = "has the same generation"


def may_return(member: VolumeRecord, follower: VolumeRecord) -> bool:
    """Whether nothing on these two disks shows that the other member has continued."""
    if member.fresh or not follower.is_follower or member.generation.id != follower.generation.id:
        return False
    if member.inconsistent or member.outdated or follower.inconsistent:
        return False
    return member.generation.records_grants and (follower.released or not follower.outdated)


class Returns:
    """What lets a member serve with the follower, and what the absent member must leave behind."""

    def __init__(self, world: World) -> None:
        self._world = world
        #: The generations in which a node has left both others behind without a claim.
        self._unclaimed: set[int] = set()

    def _others(self, node: Node) -> list[Node]:
        return [each for each in self._world.every.values() if each is not node and each.started]

    def on_stored(self, node: Node, before: VolumeRecord, after: VolumeRecord) -> None:
        """A new generation is durable on this node."""
        generation = after.generation
        if not after.alone or generation.origin in FORCED_ORIGINS:
            return
        has_claim = self._world.fencing.has_grant(node)
        if generation.origin is Origin.ALONE and _PERMIT in generation.permit:
            if not has_claim:
                raise Violation(Rule.CLAIM, f"{node.name} returns with the follower, unclaimed")
            self._on_returned(node, after)
        elif not (has_claim or before.alone):
            self._unclaimed.add(generation.id)

    def _on_returned(self, node: Node, record: VolumeRecord) -> None:
        """Only unflushed writes may be lost, and only if this node has lost power."""
        line = node.ledger
        known = {entry.id for entry in record.lineage}
        for other in self._others(node):
            newer = [entry for entry in other.stored_facts().lineage if entry.id not in known]
            if other.ledger is line and any(entry.origin in FORCED_ORIGINS for entry in newer):
                reason = "an operator has forced a promotion without etcd"
                self._world.lines.fork(node, lacks=node.name in line.behind, reason=reason)
                return
        if node.name in line.behind:
            text = f"{node.name} returns with the follower, and lacks writes that others served"
            raise Violation(Rule.LEDGER, text)
        if record.cache_lost:
            line.copy_lost(node.peer)

    def check_serves(self, node: Node, op: Op) -> None:
        """A node serves without a claim only if the other two could not return without it."""
        lineage = node.laws.record.lineage
        own = list(takewhile(lambda entry: entry.members == (node.node_id,), lineage))
        if not own or own[-1].id not in self._unclaimed:
            return
        self._unclaimed.remove(own[-1].id)
        if self._world.fencing.has_grant(node) or any(e.origin in FORCED_ORIGINS for e in own):
            return
        records = [each.stored_facts() for each in self._others(node)]
        if len(records) == 2 and (may_return(*records) or may_return(*reversed(records))):
            text = f"{node.name} serves {op}, which neither etcd nor another replica shows"
            raise Violation(Rule.CLAIM, text)
