"""The checkers of automatic failover. They watch frames, commits and the simulated arbiter.

With a lease, a replaced primary keeps its role for a while. So these checkers judge what a node
does for its clients, and not what it believes about its role or its rights.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from repl.core.membership.promotion import PromoteRequest
from repl.core.model.failover import PACEMAKER
from repl.core.model.lineage import Generation, Origin
from repl.core.model.record import VolumeRecord
from repl.core.wire import Type
from tests.sim.ledger import Op, OpKind
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.node import Node
    from tests.sim.world import World

#: Generations that only an operator's command creates.
_BY_OPERATOR = frozenset({Origin.ADOPTED, Origin.PEER_DEAD, Origin.DATA_LOST})


class Fencing:
    """The evidence that lets each node serve without its peer."""

    def __init__(self, world: World) -> None:
        self._world = world
        #: Nodes that got a grant, or an operator's `--peer-dead`, since their last DECISION.
        self._granted: set[str] = set()
        #: Nodes that could use a grant.
        self._armed: set[str] = set()
        #: Nodes that sent LEAVE and have not been in sync since.
        self._left: set[str] = set()
        #: A node has run without the engine since the two were last in sync with it.
        self._is_manual = False
        #: Generations with one member that had evidence.
        self._justified: set[int] = set()
        #: The ledger's moment at which each node last became primary.
        self._primary_since: dict[str, int] = {}
        #: Nodes whose disks were put back to an image, and that have not met their peer since.
        self._restored: set[str] = set()
        #: When each node last started, or sent a DECISION.
        self._alone_since_s: dict[str, float] = {}
        #: What spoke against serving after an outage when each node got its last grant.
        self._objections: dict[str, str] = {}

    # What happens.

    def on_start(self, node: Node) -> None:
        self._is_manual |= not node.policy.arbiter_id
        self._alone_since_s[node.name] = self._world.clock.now_s
        self._objections.pop(node.name, None)

    def on_grant(self, node: Node, replaced: dict | None = None) -> None:
        """The node has an operator's word, or its claim has replaced that record."""
        self._granted.add(node.name)
        if replaced is not None:
            self._objections[node.name] = self._objection(node, replaced)

    def on_arming(self, node: Node, is_armed: bool) -> None:
        self._armed.discard(node.name)
        if is_armed:
            self._armed.add(node.name)
        if is_armed and node.name in self._restored and not node.core.is_primary:
            raise Violation(Rule.CLAIM, f"{node.name} arms with a restored state_dir")

    def on_restored(self, node: Node) -> None:
        self._restored.add(node.name)

    def has_grant(self, node: Node) -> bool:
        """Whether the peer cannot continue alone. Pacemaker grants nothing that would show it."""
        is_peer_disarmed = node.policy.engine == PACEMAKER and node.peer not in self._armed
        return is_peer_disarmed or node.name in self._granted

    def on_sent(self, node: Node, kind: int) -> None:
        if kind == Type.DECISION:
            self._granted.discard(node.name)
            self._restored.discard(node.name)
            self._alone_since_s[node.name] = self._world.clock.now_s
            self._objections.pop(node.name, None)
        elif kind in (Type.LEAVE, Type.RETIRE_STORED):
            self._left.add(node.name)

    def on_withdrawn(self, node: Node) -> None:
        """The node sends a grant that it has not stored. It must have no way to serve alone."""
        if node.core.is_primary or node.is_armed or node.stored_facts().alone:
            raise Violation(Rule.CLAIM, f"{node.name} gives a grant, and could still serve")
        self._left.add(node.name)

    def on_established(self, node: Node) -> None:
        self._left.discard(node.name)
        world = self._world
        if world.established() and all(each.policy.arbiter_id for each in world.nodes.values()):
            self._is_manual = False

    def on_primary(self, node: Node) -> None:
        self._primary_since[node.name] = node.ledger.moment

    def on_generation_stored(self, node: Node, record: VolumeRecord) -> None:
        if not (record.alone and node.policy.arbiter_id):
            return
        if self._has_evidence(node, record):
            self._justified.add(record.generation.id)
        elif node.policy.engine == PACEMAKER and record.generation.answered:
            raise Violation(Rule.CLAIM, f"{node.name} leaves {node.peer} behind, which is armed")

    # The claim rule.

    def check_alone(self, node: Node) -> None:
        """A node serves a request. If it is the only member, it must have evidence for that."""
        record = node.laws.record
        if not record.alone or record.generation.id in self._justified:
            return
        if not self._has_evidence(node, record):
            text = f"{node.name} serves without {node.peer}: no consent, operator or grant"
            raise Violation(Rule.CLAIM, text)
        self._justified.add(record.generation.id)

    def _has_evidence(self, node: Node, record: VolumeRecord) -> bool:
        if self._is_manual or self.has_grant(node) or node.peer in self._left:
            return True
        parents = [entry.id for entry in record.lineage[1:2]]
        if record.generation.origin in _BY_OPERATOR or self._justified.intersection(parents):
            return True
        other = self._world.other(node)
        if other.ledger is not node.ledger or not other.started:
            return True  # an operator has forced a second history
        theirs = other.stored_facts()
        return theirs.fresh or theirs.inconsistent

    # The outage rule.

    def check_after_outage(self, node: Node, generation: Generation) -> PromoteRequest | None:
        """If the node has given up data by itself, judge that, and return the order for it."""
        is_forced = generation.origin is Origin.DATA_LOST and generation.primary == node.node_id
        if not is_forced or "serve_after_outage_s" not in generation.permit:
            return None
        # A process that died in this commit is judged when its successor starts.
        if objection := self._objections.get(node.name, "it has no claim"):
            raise Violation(Rule.CLAIM, f"{node.name} serves after an outage, but {objection}")
        return PromoteRequest(lose_data=True)

    def _objection(self, node: Node, replaced: dict) -> str:
        mine, delay_s = node.laws.record, node.policy.serve_after_outage_s
        waited_s = (self._world.clock.now_s - self._alone_since_s[node.name]) * node.clock_rate
        claimant = replaced["claim"]["by"] if replaced["claim"] else 0
        is_known = replaced["generation"]["id"] in {entry.id for entry in mine.lineage}
        is_given_up = claimant and replaced["generation"]["counter"] < mine.generation.counter
        found = {
            "no operator has allowed it": not delay_s,
            "its delay has not passed": waited_s < delay_s,
            "its replica is inconsistent or outdated": mine.inconsistent or mine.outdated,
            "it has handed over": mine.released,
            "failover is paused": replaced["paused"],
            "its peer had the claim": claimant not in (0, node.node_id),
            "the record shows that it is behind": not (is_known or is_given_up),
            "its peer is in contact": node.core.peer_hello is not None,
        }
        return next((text for text, is_so in found.items() if is_so), "")

    # The lease rule, and one primary.

    def check_beside_primary(self, node: Node, op: Op | None) -> None:
        """`node` serves `op`, or becomes primary, while its peer has the primary role too."""
        other = self._world.other(node)
        if node.laws.record.alone:
            if other.laws.record.generation.former:
                return  # it holds every request
            # The other one needs this node's lease and ACKs, or is closing its clients.
            if not other.laws.record.alone or other.core.state.is_changing_role:
                return
        elif op is not None and op.kind is OpKind.READ:
            raise Violation(Rule.LEASE, f"{node.name} serves {op} after {other.name} took over")
        elif op is not None and op.submitted <= self._primary_since[other.name]:
            return  # the peer had acknowledged it before the takeover, and the ACK was slow
        raise Violation(Rule.TWO_PRIMARIES, f"{node.name} serves while {other.name} does too")
