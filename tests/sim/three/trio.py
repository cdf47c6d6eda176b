"""A volume with three replicas: who is who, who dials whom, and the checkers of its rules.

The world's pair is the node with the newest generation, and its peer. Each checker of a pair
applies to those two. The node that is left over is the third.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from itertools import combinations, permutations, takewhile
from typing import TYPE_CHECKING

from repl.core import actions, queries
from repl.core.handshake.decision import Action, decide
from repl.core.membership.promotion import PromoteRequest
from repl.core.model.lineage import FORCED_ORIGINS, Origin, sole_and_answered
from repl.core.model.peer_facts import Sighting
from repl.core.model.placement import Placement
from repl.core.model.record import VolumeRecord
from repl.core.model.states import Phase
from repl.core.parts import Parts
from repl.core.state.volume_state import Peer
from tests.sim.ledger import WRITES, Ledger, Op
from tests.sim.three.returns import Returns
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.cover import Cover, Side
    from tests.sim.node import Node
    from tests.sim.world import World

#: The mean virtual time between two questions about what a crash of all three would leave.
ASK_INTERVAL_S = 1.0
_BY_BITMAPS = (Action.SETTLE_SOURCE, Action.RESYNC_SOURCE)


class Trio:
    """The three nodes of one world."""

    def __init__(self, world: World) -> None:
        self._world = world
        #: The pairs of names between which no connection can be made.
        self.parted: set[frozenset[str]] = set()
        #: The stored record of each node whose process is down.
        self._records: dict[str, VolumeRecord] = {}
        #: For each line of copies: the newest generation that has acknowledged a write, and when.
        self._newest: dict[Ledger, tuple[int, int, int]] = {}
        self._resets = 0
        self._returns = Returns(world)
        #: (node, its peer) wherever the settings have dropped a node's peer.
        self.dropped_peers: set[tuple[str, str]] = set()
        #: Each node's peer and extra node, when its status was last asked for.
        self._links: dict[str, tuple[str, ...]] = {}
        #: By primary and observer: the observer's last declined handshake at that promotion.
        self._sightings: dict[tuple[str, str], Sighting | None] = {}
        # A stream of its own: how often it asks changes nothing of what happens.
        self._choice = random.Random(4)
        for node in world.every.values():
            others = self._others_of(node)
            node.placement = Placement(others=others, may_create=node.name != "gamma")
        world.on_change.append(self._check_sources)
        world.on_change.append(self._ask_for_status)

    # The settings.

    def _others_of(self, node: Node) -> tuple[str, ...]:
        return tuple(name for name in self._world.names if name != node.name)

    def place(self, node: Node, others: tuple[str, ...], unlinked: str = "") -> None:
        """Tell one node which others are to hold a replica, and which one may yet return."""
        if (others, unlinked) == (node.placement.others, node.placement.unlinked):
            return
        self._world.say(node.name, f"is to replicate with {' and '.join(others)}")
        node.placement = replace(node.placement, others=others, unlinked=unlinked)
        if node.peer not in others:
            self.dropped_peers.add((node.name, node.peer))
        if node.running:
            node.command(actions.TakePlacement(node.placement, others[0]))

    def place_later(
        self, delay_s: float, node: Node, others: tuple[str, ...], unlinked: str = ""
    ) -> None:
        """Call `place` after a while, unless `place_all` comes first."""
        resets = self._resets
        self._world.clock.after(
            delay_s, lambda: resets == self._resets and self.place(node, others, unlinked)
        )

    def place_all(self) -> None:
        """Give every node the settings with three replicas."""
        self._resets += 1
        for node in self._world.every.values():
            self.place(node, self._others_of(node))

    def keep_volume_id(self, node: Node) -> None:
        """Let the volume's id outlive this node's metadata.

        A volume with three replicas is in the catalogue, so an adoption never draws another id.
        """
        if volume_id := node.laws.record.volume_id:
            node.placement = replace(node.placement, volume_id=volume_id)

    # Who is who.

    def record_of(self, node: Node) -> VolumeRecord | None:
        """Return the record in memory, or the stored one while the process is down."""
        if node.volume is not None:
            return node.volume.record
        if node.started and node.name not in self._records:
            self._records[node.name] = node.stored_facts()
        return self._records.get(node.name)

    def on_disks_changed(self, node: Node) -> None:
        self._records.pop(node.name, None)

    def peer_of(self, node: Node) -> str:
        if node.volume is not None:
            return node.volume.peer_names[0]
        record = self.record_of(node)
        return node.placement.others[0] if record is None else node.placement.linked_in(record)[0]

    def rest_of(self, node: Node) -> Node:
        """Return the node that is neither this one nor its peer."""
        names = (node.name, node.peer)
        return next(each for each in self._world.every.values() if each.name not in names)

    @property
    def pair(self) -> tuple[Node, Node]:
        leader = max(self._world.every.values(), key=self._rank)
        peer = self._world.every[leader.peer]
        return (leader, peer) if leader.name < peer.name else (peer, leader)

    def _rank(self, node: Node) -> tuple[bool, int, bool, bool]:
        record = self.record_of(node)
        if record is None or record.fresh:
            return False, 0, False, False
        is_usable = not (record.is_follower or record.inconsistent)
        return is_usable, record.generation.counter, record.generation.answered, record.is_primary

    @property
    def third(self) -> Node:
        pair = self.pair
        return next(node for node in self._world.every.values() if node not in pair)

    @property
    def is_in_sync(self) -> bool:
        """Whether the third replica is the follower, and every replica has confirmed that."""
        primary, third = self._world.primary(), self.third
        if primary is None or not third.running or third.stopping or third.unanswered:
            return False
        is_followed = third.phase_towards(primary) is Phase.ESTABLISHED
        return is_followed and all(each.is_in_sync for each in primary.core.state.others())

    def is_left_behind(self, node: Node) -> bool:
        """Whether an operator has promoted the follower, unknown to this node."""
        theirs = self.record_of(self.rest_of(node))
        known = {entry.id for entry in node.laws.record.lineage}
        return theirs is not None and any(
            entry.origin is Origin.PEER_DEAD and entry.id not in known for entry in theirs.lineage
        )

    def is_replaced(self, node: Node) -> bool:
        """Whether this node has acknowledged nothing alone, and another has taken over from it.

        The successor need not be alone any more: it makes the follower its secondary at once.
        """
        mine = node.laws.record
        if not mine.alone or sole_and_answered(mine.lineage, mine.node_id):
            return False
        known = {entry.id for entry in mine.lineage}
        others = [each for each in self._world.every.values() if each.ledger is node.ledger]
        return any(
            entry.origin is Origin.ALONE and entry.answered
            for other in others
            if other is not node and other.started
            for entry in takewhile(lambda entry: entry.id not in known, other.laws.record.lineage)
        )

    def may_vouch(self, node: Node) -> bool:
        """Whether the remaining node leaves an operator's word about this one's peer true.

        If that node runs and the settings name it, it is for the core to ask it.
        """
        rest = self.rest_of(node)
        if node.core.record.is_follower:
            return not rest.running
        if rest.port_to(node.peer).connected:
            return False
        return bool(rest.running and node.core.extra_name) or not self._is_ahead(rest, node)

    def _is_ahead(self, other: Node, node: Node) -> bool:
        known = {entry.id for entry in node.core.record.lineage}
        return any(entry.id not in known for entry in self.record_of(other).lineage[:1])

    def completed(self, node: Node, request: PromoteRequest) -> PromoteRequest:
        """Add the third node to a `--peer-dead` of the peer, if that node is down too."""
        rest = self.rest_of(node)
        if request.peer_dead != node.peer or rest.running or not node.core.extra_name:
            return request
        return replace(request, peer_dead=f"{node.peer},{rest.name}")

    def wanted_links(self) -> list[tuple[Node, Node]]:
        """Return the pairs of running nodes of which one wants a connection, that one first."""
        links = []
        for both in combinations(self._world.every.values(), 2):
            if frozenset(node.name for node in both) in self.parted:
                continue
            for dialer, other in (both, both[::-1]):
                if _has_link(dialer, other, queries.wanted_peers) and _has_link(
                    other, dialer, queries.accepted_peers
                ):
                    links.append((dialer, other))
                    break
        return links

    # The checkers.

    def check_serves(self, node: Node, op: Op) -> None:
        """No node serves a request that began after a successor had acknowledged a write."""
        self._returns.check_serves(node, op)
        lineage, line = node.laws.record.lineage, node.ledger
        counter, generation_id, moment = self._newest.get(line, (0, 0, 0))
        if not generation_id or any(entry.id == generation_id for entry in lineage):
            if op.kind in WRITES and lineage[0].id != generation_id:
                self._newest[line] = lineage[0].counter, lineage[0].id, line.moment
        elif op.submitted > moment:
            text = f"{node.name} serves {op}, although generation {counter} has replaced its own"
            raise Violation(Rule.TWO_PRIMARIES, text)

    def on_primary(self, node: Node) -> None:
        """No node becomes primary after it has met a primary that an operator put in its place.

        `check_serves` cannot see that, because a forced promotion begins a ledger of its own.
        """
        for other in self._world.every.values():
            self._sightings[node.name, other.name] = _sighting_of(other)
        third, rest = node.core.state.third, self.rest_of(node)
        if third is None or third.decision is None or not (rest.running and rest.core.is_primary):
            return
        has_met = _sighting_of(node) is not self._sightings.get((rest.name, node.name))
        is_replaced = _is_forced_without(rest, node) and not _is_forced_without(node, rest)
        if has_met and is_replaced and third.decision.action is Action.SPLIT_BRAIN:
            text = f"{node.name} becomes primary, and knows that {rest.name} has replaced it"
            raise Violation(Rule.TWO_PRIMARIES, text)

    def check_follower(self, node: Node, op: Op, made: list[Op]) -> None:
        """The follower has what was just acknowledged, and has stored the generation."""
        world, generation = self._world, node.laws.record.generation
        for other in world.every.values():
            if other is node or other.node_id not in generation.named:
                continue
            stored = other.laws.record if other.running else other.stored_facts()
            is_beside_follower = any(entry.follower for entry in node.laws.record.lineage[:2])
            has_stored = generation.id in {entry.id for entry in stored.lineage}
            if is_beside_follower and not (has_stored or stored.inconsistent):
                text = f"{op} is acknowledged before {other.name} has stored the generation"
                raise Violation(Rule.FOLLOWER, text)
            if other.node_id == generation.follower and other.ledger is node.ledger:
                self._check_holds(other, op, made)

    def _check_holds(self, follower: Node, op: Op, made: list[Op]) -> None:
        line, what = follower.ledger, f"{op} is acknowledged; the follower {follower.name}"
        if follower.data.failing or follower.hidden_failure:
            return
        if op.kind in WRITES and line.has_kept_power(follower.name, op):
            found = follower.data.image[op.offset : op.offset + op.length]
            if found != op.payload:
                line.check(found, what, op.offset)
        for flushed in made:
            found = follower.data.durable(flushed.offset, flushed.length)
            line.check(found, f"{what} on stable storage", flushed.offset, durable=True)

    def on_stored(self, node: Node, before: VolumeRecord, after: VolumeRecord) -> None:
        """A new generation is durable on this node."""
        self._returns.on_stored(node, before, after)
        generation = after.generation
        was_provisional = bool(before.lineage and before.generation.former)
        if generation.primary == node.node_id and before.is_follower:
            if generation.origin not in (Origin.PEER_DEAD, Origin.DATA_LOST):
                raise Violation(Rule.FOLLOWER, f"{node.name} was the follower, and is promoted")
        elif generation.primary != node.node_id and not node.data.failing:
            self._check_synced(node, after)
        elif generation.primary == node.node_id and node.running and node.core.is_primary:
            is_new_pair = before.lineage and set(generation.members) - {*before.generation.members}
            is_new_pair = is_new_pair or was_provisional
            is_final = any(entry.answered for entry in after.lineage[: 2 if was_provisional else 1])
            if is_new_pair and not (is_final or generation.former):
                text = f"{node.name} has a new secondary, in a generation that can be rewound"
                raise Violation(Rule.FOLLOWER, text)

    def _check_sources(self) -> None:
        """Each node has one source at most. Its extra node's source is primary, and no follower."""
        for node in self._world.every.values():
            others = node.core.state.others() if node.running else []
            if sum(each.receiving and not _is_sending(each) for each in others) > 1:
                raise Violation(Rule.FOLLOWER, f"{node.name} takes data from two nodes")
            for each in filter(_is_sending, others):
                if node.core.record.is_follower or (each.is_extra and not node.core.is_primary):
                    raise Violation(Rule.FOLLOWER, f"{node.name} must not send to {each.name}")

    def _ask_for_status(self) -> None:
        """The status can be built in the very turn in which the peer or the extra node changes."""
        for node in self._world.every.values():
            if node.running:
                links = (*node.core.peer_names, node.core.extra_name)
                if self._links.get(node.name) != links:
                    self._links[node.name] = links
                    node.core.status()

    def _check_synced(self, node: Node, record: VolumeRecord) -> None:
        """A replica stores a generation only when all that it has applied is durable."""
        is_beside_follower = any(entry.follower for entry in record.lineage[:2])
        if is_beside_follower and node.data.unsynced_sectors:
            text = f"{node.name} has stored a generation with writes of the last one unsynced"
            raise Violation(Rule.FOLLOWER, text)

    def on_commit_begins(self, node: Node, record: VolumeRecord) -> None:
        """A replica that joins is equal to the primary, which is frozen and drained."""
        if not record.lineage or record.lineage[:1] == node.laws.record.lineage[:1]:
            return
        if record.generation.id in {entry.id for entry in node.laws.record.lineage}:
            return
        for joining in node.core.state.others():
            if joining.phase is not Phase.JOINING:
                continue
            other = self._world.every[joining.name]
            if not other.running or other.phase_towards(node) is not Phase.TARGET:
                continue
            if not other.data.failing and other.data.image != node.data.image:
                pairs = zip(node.data.image, other.data.image, strict=True)
                offset = next(at for at, (mine, theirs) in enumerate(pairs) if mine != theirs)
                raise Violation(Rule.EQUAL, f"{other.name} joins, and differs at byte {offset}")

    # What a crash of all three would leave.

    def keep_asking(self, cover: Cover) -> None:
        """From now on, check that the bitmaps of each two replicas cover their differences."""
        world = self._world
        delay_s = 2 * ASK_INTERVAL_S * self._choice.random()
        world.clock.after(delay_s, lambda: self.keep_asking(cover))
        cut = [name for name in world.names if self._choice.random() < 0.4]
        sides = [
            cover.restarted(node, node.name in cut, self._choice) for node in world.every.values()
        ]
        if len({side.volume.size_bytes for side in sides}) > 1:
            return
        when = f"if {' and '.join(cut) or 'no machine'} lost power now"
        for side in sides:
            if side.volume.state.unlinked_names:
                self._link_all(side)
        for source, target in permutations(sides, 2):
            _check_covered(cover, source, target, when)

    def _link_all(self, side: Side) -> None:
        """Give a node that has just started the settings that take the unlinked replica back."""
        placement = replace(side.node.placement, others=self._others_of(side.node), unlinked="")
        actions.TakePlacement(placement).apply(side.volume.parts, 0)


def _sighting_of(node: Node) -> Sighting | None:
    third = node.core.state.third if node.running else None
    return None if third is None else third.absence.sighting


def _is_forced_without(node: Node, other: Node) -> bool:
    """Whether this node's lineage has a forced promotion that the other's lacks."""
    known = {entry.id for entry in other.core.record.lineage}
    lineage = node.core.record.lineage
    return any(entry.origin in FORCED_ORIGINS and entry.id not in known for entry in lineage)


def _has_link(node: Node, other: Node, query: Callable[[Parts], list[str]]) -> bool:
    return node.running and other.name in node.core.query(query)


def _is_sending(peer: Peer) -> bool:
    is_streaming = peer.is_established and peer.volume.is_primary
    return is_streaming or peer.phase in (Phase.SOURCE, Phase.JOINING)


def _check_covered(cover: Cover, source: Side, target: Side, when: str) -> None:
    """If `source` became primary and resynced its extra node `target`, it would miss nothing."""
    if source.volume.extra_name != target.node.name or source.volume.record.inconsistent:
        return
    if source.node.name not in target.volume.maps.dirty:
        return
    if source.node.is_tampered or target.node.is_tampered:
        return
    decision = decide(source.hello_to(target, is_primary=True), target.hello_to(source))
    if decision.action not in _BY_BITMAPS:
        return
    blocks = target.volume.maps.remaining.copy()
    blocks.merge(source.volume.maps.dirty[target.node.name])
    if not target.volume.record.fresh:
        blocks.merge(target.volume.maps.dirty[source.node.name])
    if target.volume.extra_name != source.node.name:
        target.volume.state.intents.mark_suspects_in(blocks)
    cover.check_blocks(blocks, source, target, f"{when}: {decision.rule}")
