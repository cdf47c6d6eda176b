"""The third node of a volume with three replicas: who talks to it, and when it becomes the peer.

Each node has one peer, and the remaining node is its extra node. Only a primary sends data there.
Any other node talks to its extra node only to learn whether that has taken the volume over.
"""

from __future__ import annotations

from typing import Final, Protocol

from repl.core.follower import unlinked
from repl.core.handshake.decision import (
    AWAITED,
    SOURCE_ACTIONS,
    TARGET_ACTIONS,
    Action,
    Decision,
)
from repl.core.handshake.hello import Hello
from repl.core.membership import (
    account,
    dead_nodes,
    identity,
    peer_names,
    revalidation,
    succession,
    survivors,
)
from repl.core.membership.connect import forget_decision
from repl.core.membership.generations import Generations
from repl.core.membership.roles import Roles
from repl.core.model import lineage
from repl.core.model.lineage import FORCED_ORIGINS, Relation
from repl.core.model.peer_facts import DECLINED, Sighting
from repl.core.model.record import VolumeRecord
from repl.core.model.sides import Sides
from repl.core.model.states import AGREED, Phase
from repl.core.resync import resuming
from repl.core.state.feature import Feature
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Type
from repl.messages.wording.reasons import Reason

#: The decisions in which this node's data or lineage would replace the other's, and the reverse.
_LEADING: Final = SOURCE_ACTIONS | set(AWAITED)
_FOLLOWING: Final = TARGET_ACTIONS | {Action.YIELD}


class Wiring(Protocol):
    """What this feature needs of the other parts. `Parts` implements it."""

    def on_extra_changed(self) -> None:
        """The extra node has come or gone."""

    def mark_pending_for(self, third: Peer) -> None:
        """Mark as dirty the changes that have their write intents, and no bit for this node."""

    def on_third_linked(self) -> None:
        """A node has become the third one, of whose frames no second log has told so far."""

    def on_peer_changed(self, peer: Peer) -> None:
        """The extra node and the peer have changed places."""


class Third(Feature):
    """The node in `Placement.others` that is not the peer, if the volume has three replicas."""

    def __init__(
        self, volume: VolumeState, generations: Generations, roles: Roles, wiring: Wiring
    ) -> None:
        self._volume = volume
        self._generations = generations
        self._roles = roles
        self._wiring = wiring
        #: By node: the sides of a split-brain that were last reported on its connection.
        self._reported: dict[str, Sides] = {}

    @property
    def _peer(self) -> Peer:
        return next(iter(self._volume.peers.values()))

    # The settings.

    def on_opened(self) -> None:
        """Record which of the two other nodes is the peer."""
        volume = self._volume
        peer_name = self._peer.name if volume.third is not None else ""
        volume.change_record(volume.record.with_peer_name(peer_name))

    def on_placed(self) -> None:
        """Give the volume the nodes that its placement names, as far as that is safe now.

        A follower that is removed stays until `Following` has dropped it. A member stays until a
        switch, an exchange or its loss has ended that role.
        """
        volume, others = self._volume, self._volume.placement.others
        unlinked.forget_unwanted(volume)
        if self._may_replace_peer():
            self.change_peer()
        third = volume.third
        if third is not None and third.name not in others and not volume.needs_third:
            self._remove(third)
        wanted = next((name for name in others if name not in volume.peers), "")
        if wanted and volume.extra is None:
            self._add(wanted)

    def _add(self, name: str) -> None:
        volume = self._volume
        if name in volume.unlinked_names:
            volume.link_third(name)
        else:
            kept = (self._peer.name, *volume.unlinked_names)
            volume.change_record(peer_names.with_newcomer(volume.record, name, *kept))
            volume.add_extra(name, is_third=True)
        volume.change_record(volume.record.with_peer_name(self._peer.name))
        self._wiring.on_extra_changed()
        self._wiring.on_third_linked()

    def _may_replace_peer(self) -> bool:
        """Return whether the peer is to give up its replica, and nothing depends on it any more."""
        volume, third, others = self._volume, self._volume.third, self._volume.placement.others
        if third is None or third.name not in others or self._peer.name in others:
            return False
        if volume.is_changing_generation or volume.is_changing_role or volume.failed:
            return False
        peer, record = self._peer, volume.record
        if volume.is_primary:
            is_left_behind = not peer.is_member and not identity.possibly_newer(record)
            return is_left_behind and not volume.unconfirmed_peers
        # This replica cannot take over, so it only has to find the primary.
        is_passive = record.fresh or record.is_follower or record.inconsistent or record.outdated
        away_s = volume.now - peer.absence.since_s
        return is_passive and not peer.connected and away_s >= volume.timeouts.peer_timeout_s

    def _remove(self, third: Peer) -> None:
        volume = self._volume
        third.drop("it no longer holds a replica of this volume")
        self._wiring.mark_pending_for(third)
        unlinked.release(third)
        # A move changes the peer without this name, so it must not outlast the third node.
        volume.change_record(volume.record.with_peer_name(""))
        self._wiring.on_extra_changed()

    @property
    def is_asked(self) -> bool:
        """Whether this node dials the third only for its HELLO, which a promotion may need."""
        volume = self._volume
        if volume.third is None or volume.failed or volume.record.fresh:
            return False
        if volume.contact.is_being_forced(volume.now):
            return True
        if volume.is_primary:
            return False
        # An ordinary takeover is over sooner, and is not to meet a handshake in progress.
        away_s = volume.now - self._peer.absence.since_s
        is_away = self._peer.phase in (Phase.DOWN, Phase.HANDSHAKE)
        is_stranded = is_away and away_s >= volume.timeouts.peer_timeout_s
        # A peer that shows a newer generation never counts as away, even if it cannot serve.
        sighting = survivors.recent_sighting(self._peer)
        is_stranded |= sighting is not None and sighting.replica.inconsistent
        # Only a handshake can show that a promoted or diverged third replica was discarded since.
        is_barred = succession.refusal(volume) is not None or bool(account.sides(volume))
        return is_stranded or is_barred or revalidation.awaits_follower(volume)

    # The one-source rule.

    def refuse_decision(self, peer: Peer, decision: Decision) -> bool:
        if self._is_awaited_member(peer):
            self.change_peer()
            peer.drop("it is the peer again: the handshake begins anew")
            return True
        objection = self._objection(peer, decision)
        assert peer.their_hello is not None
        is_forced = _was_forced_since(self._volume.record, peer.their_hello)
        # A forced node that has acknowledged nothing does not resume, and would be rewound.
        would_be_rewound = decision.action in _LEADING and not peer.their_hello.is_primary
        if peer is self._volume.third and (would_be_rewound or not is_forced):
            self._volume.contact.has_heard_third = True
        peer.absence.is_successor = False
        if objection is not None:
            peer.absence.is_successor = peer is self._volume.third and succession.is_shown_by(
                self._volume, peer.their_hello, is_overruled=decision.action in _LEADING
            )
            self._decline(peer, objection)
            return True
        peer.absence.sighting = None
        if self._expects_decline(peer.their_hello, decision):
            self._note_sighting(peer)
        if peer is not self._volume.third or decision.action not in _FOLLOWING:
            return False
        if self._volume.is_primary:
            self._roles.step_down(f"{peer.name} has newer writes; this node becomes its target")
            return True
        self.change_peer()
        return False

    def _is_awaited_member(self, peer: Peer) -> bool:
        """Return whether this replica can get no further with its peer, for want of that node.

        The settings have turned it away from that member, which still has it as its peer.
        """
        volume, theirs = self._volume, peer.their_hello
        assert theirs is not None
        if peer is not volume.third or theirs.is_to_third or theirs.is_primary:
            return False
        if volume.is_primary or volume.is_changing_role or volume.is_changing_generation:
            return False
        awaited = {each.node_id for each in identity.removed_members(volume)}
        is_in_vain = volume.record.outdated and self._peer.source is not None
        return (is_in_vain or self._lacks_source(theirs)) and theirs.node_id in awaited

    def _lacks_source(self, theirs: Hello) -> bool:
        """Return whether this replica is an idle, unfinished copy of the other's generation."""
        record = self._volume.record
        if not record.inconsistent or record.fresh or self._source is not None:
            return False
        if theirs.inconsistent or theirs.fresh:
            return False
        return theirs.lineage[0].id == record.generation.id

    def _decline(self, peer: Peer, objection: Reason) -> None:
        """End the connection, and remember what the other node has shown."""
        self._note_sighting(peer)
        peer.drop(objection.why)
        peer.send_control(Type.GOODBYE, {"code": DECLINED, "sentence": objection.why[:500]})

    def _expects_decline(self, theirs: Hello, decision: Decision) -> bool:
        """Return whether the other node, which has another peer, will end the connection."""
        if not theirs.is_to_third or decision.action in _FOLLOWING:
            return False
        return decision.action not in _LEADING or not self._volume.is_primary

    def _note_sighting(self, peer: Peer) -> None:
        volume = self._volume
        assert peer.their_hello is not None
        theirs = account.shown_by(peer.their_hello)
        has_better_claim = dead_nodes.has_better_claim(volume.record, theirs)
        peer.absence.sighting = Sighting(peer.connected_s, volume.now, has_better_claim, theirs)

    def _objection(self, peer: Peer, decision: Decision) -> Reason | None:
        """Return why this node does not act on a decision, or None."""
        volume, theirs = self._volume, peer.their_hello
        assert theirs is not None
        if volume.record.is_follower and decision.action in _LEADING:
            return volume.reason("follower-is-no-source")
        if peer is not volume.third:
            is_in_vain = theirs.only_asks and decision.action in _FOLLOWING
            return peer.reason("peer-serves-no-third") if is_in_vain else None
        if not theirs.follows or theirs.arbiter != volume.arbiter_id:
            return peer.reason("cannot-be-third")
        if decision.action in _FOLLOWING:
            if self._is_filled_by_rival_of(theirs):
                return peer.reason("follows-other-side")
            is_free = not (volume.is_changing_role or volume.is_changing_generation)
            is_serving = theirs.is_primary and not theirs.only_asks
            is_forced = _was_forced_since(volume.record, theirs)
            may_lead = is_serving or (is_forced and not self._is_filled_with(theirs))
            return None if may_lead and is_free else peer.reason("third-is-no-source")
        if decision.action in _LEADING:
            return None if volume.may_serve_third else volume.reason("serves-no-third")
        return decision.cause

    @property
    def _source(self) -> Hello | None:
        """The hello of the peer, if that is resyncing this replica."""
        is_target = self._peer.phase in (Phase.TARGET_STARTING, Phase.TARGET)
        return self._peer.their_hello if is_target else None

    def _is_filled_with(self, theirs: Hello) -> bool:
        """Return whether the peer is resyncing this replica, and has the other's generation."""
        source = self._source
        if source is None:
            return False
        return any(entry.id == theirs.lineage[0].id for entry in source.lineage)

    def _is_filled_by_rival_of(self, theirs: Hello) -> bool:
        """Return whether a primary on the other side of a forced fork is resyncing this replica.

        Both sides go on dialing. If each could interrupt the other, neither resync would end.
        """
        source = self._source
        if source is None or not source.is_primary:
            return False
        if lineage.relate(source.lineage, theirs.lineage) is not Relation.FORKED:
            return False
        ancestor = lineage.common_ancestor(source.lineage, theirs.lineage)
        assert ancestor is not None
        sides = (lineage.since(side.lineage, ancestor.id) for side in (source, theirs))
        return any(succession.has_forced(side) for side in sides)

    def on_handshake_recorded(self, peer: Peer, theirs: Hello) -> None:
        """Report the end of a split-brain. Void the base that a full resync makes meaningless."""
        volume, third, decision = self._volume, self._volume.third, peer.decision
        if decision is None:
            return
        self._report_sides()
        # This replica's former content is unknown, and so is where it differs from the third's.
        is_overwritten = decision.action is Action.FULL_TARGET
        if is_overwritten:
            unlinked.forget_all(volume)
        if third is None:
            return
        # The new contact token would let the next handshake trust a restored image.
        is_doubted = peer is third and decision.action is Action.FULL_SOURCE and not theirs.fresh
        if is_overwritten or is_doubted:
            volume.set_base(third.name, 0)

    def change_peer(self) -> None:
        """Make the third node the peer. The former peer is disconnected, and becomes the third."""
        volume, former = self._volume, self._peer
        assert volume.third is not None
        former.drop(f"{volume.third.name} is the peer now")
        if volume.record.is_follower:
            former.set_exact(False)
        if volume.record.crashed:
            # The next resync with the new peer clears these.
            former.mark_intents_in(volume.maps.dirty[former.name], hot=False)
            volume.maps.dirty[former.name].merge(volume.maps.remaining)
        resuming.before_extra_becomes_peer(volume.third)
        volume.swap_peer_and_extra()
        volume.change_record(volume.record.with_peer_name(self._peer.name))
        volume.commits.request(with_maps=True)
        self._wiring.on_peer_changed(self._peer)

    def on_record_stored(self, old: VolumeRecord, new: VolumeRecord) -> None:
        """Tell the receivers of a new generation. Later frames carry it."""
        self._generations.announce_if_stored()
        third = self._volume.third
        if third is not None and _ends_disagreement(third, old, new):
            forget_decision(third)
        if third is None or old.lineage[:1] == new.lineage[:1]:
            return
        if _ends_succession(old, new):
            third.absence.is_successor = False
        is_new = not old.lineage or old.generation.id != new.generation.id
        if not is_new or third.is_named or not third.connected:
            return
        if third.phase is Phase.SOURCE:
            self._generations.announce(third)
        else:
            third.drop("the generation has changed: the handshake begins anew")

    def tick(self) -> None:
        """Make the changes of the placement that had to wait. Retry a resume."""
        volume = self._volume
        if volume.third is not None:
            self.on_placed()
        if volume.third is None:
            return
        self._roles.review_return(self._peer)
        self._report_sides()

    def _report_sides(self) -> None:
        """Tell the nodes of this side of a split-brain. They may not reach the other side."""
        sides = account.seen_sides(self._volume)
        for each in self._volume.others():
            if each.phase in AGREED and self._reported.get(each.name, ()) != sides:
                self._reported[each.name] = sides
                each.send_status({"sides": [side.to_json() for side in sides]})

    def on_connection_ended(self, peer: Peer) -> None:
        self._reported.pop(peer.name, None)


def _ends_succession(old: VolumeRecord, new: VolumeRecord) -> bool:
    """Return whether an operator has chosen this side since, or the third replica has joined it."""
    known = {entry.id for entry in old.lineage}
    added = tuple(entry for entry in new.lineage if entry.id not in known)
    return bool(added) and (succession.has_forced(added) or bool(added[0].follower))


def _ends_disagreement(third: Peer, old: VolumeRecord, new: VolumeRecord) -> bool:
    """Return whether a refusal or a split-brain with the third node is out of date.

    The secondary and the follower do not meet while they have a primary, so no handshake tells.
    """
    if third.connected or third.decision is None or not new.lineage:
        return False
    is_new = not old.lineage or old.generation.id != new.generation.id
    names_all = is_new and bool(new.generation.follower)
    if third.decision.action is Action.REFUSE:
        return names_all or (old.inconsistent and not new.inconsistent)
    return names_all and third.decision.action is Action.SPLIT_BRAIN


def _was_forced_since(record: VolumeRecord, theirs: Hello) -> bool:
    """Return whether an operator has promoted the other node after this one's last generation."""
    known = {entry.id for entry in record.lineage}
    return any(entry.origin in FORCED_ORIGINS and entry.id not in known for entry in theirs.lineage)
