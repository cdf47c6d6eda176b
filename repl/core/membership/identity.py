"""What a node records about each peer: its node id, contact tokens and last contact.

At each handshake the two nodes store a shared random token. If they later have no token in common,
one of them was restored from a backup, a snapshot or a clone. This module also handles members
whose replica was replaced or that were removed from the configuration.
"""

from __future__ import annotations

from dataclasses import replace

from repl.core.handshake.decision import AWAITED, SOURCE_ACTIONS, Action, Decision
from repl.core.handshake.hello import Hello
from repl.core.model.lineage import FORCED_ORIGINS, Relation, common_ancestor, relate, since, within
from repl.core.model.liveness import SYNC_TIMEOUT_FACTOR
from repl.core.model.record import TOKENS_KEPT, PeerRecord, VolumeRecord
from repl.core.model.states import Phase
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.wording.reasons import TEMPLATES, Reason

#: Handshake outcomes for which `record_handshake` stores neither the peer's id nor a token.
UNRECORDED = frozenset({Action.REFUSE, Action.WAIT, Action.SPLIT_BRAIN})
#: The connection's phase after a decision that moves no data and needs no action on this node.
WAITS_AT = {
    Action.REFUSE: Phase.REFUSED,
    Action.SPLIT_BRAIN: Phase.SPLIT_BRAIN,
    Action.WAIT: Phase.IDLE,
    Action.AWAIT_YIELD: Phase.IDLE,
    Action.AWAIT_PART: Phase.IDLE,
}

#: Relations of our lineage to the peer's in which the peer has a generation that we lack.
_PEER_IS_NEWER = frozenset({Relation.ANCESTOR, Relation.FORKED, Relation.UNRELATED})


def refusal(peer: Peer, fix: Reason | None = None) -> list[Reason]:
    """Return the peer's refusal to connect, and `fix` or else the one for the refusal's code."""
    if fix is None and peer.volume.is_primary and peer.absence.refusal_code == "REPLICA_RETIRED":
        fix = peer.reason("retired-but-primary")
    if fix is None and f"fix-{peer.absence.refusal_code}" in TEMPLATES:
        fix = peer.reason(f"fix-{peer.absence.refusal_code}", size_bytes=peer.volume.size_bytes)
    told = peer.reason("peer-refuses", refusal=peer.absence.refusal)
    return [told, fix or peer.reason("compare-configurations")]


def possibly_newer(record: VolumeRecord) -> set[int]:
    """Return the ids of the replicas that may have acknowledged writes without this node.

    These are the other members of the in-sync set. If this node is alone but has acknowledged
    nothing yet, the members that it left behind count too, unless an operator confirmed that they
    were down. A promotion grant from the peer rules all of them out, unless it must be recorded.
    """
    if record.holds_release and not record.must_record_grant:
        return set()
    members: set[int] = set()
    for entry in record.lineage:
        members.update(entry.members)
        if entry.answered or entry.origin in FORCED_ORIGINS or entry.members != (record.node_id,):
            break
    return members - {record.node_id}


def removed_members(volume: VolumeState) -> list[PeerRecord]:
    """Return the members of the in-sync set that are no longer configured as peers.

    Such a member was removed from the configuration or replaced by another node. It may be primary,
    and this node cannot ask it. Promotion therefore needs `--peer-dead` with that member's name, or
    a promotion grant from it.
    """
    record = volume.record
    peers = volume.peers.values()
    within_reach = {peer.node_id for peer in peers}
    # Also count ids seen in a hello but not yet recorded: the member may just have been renamed.
    within_reach |= {each.their_hello.node_id for each in peers if each.their_hello is not None}
    members = possibly_newer(record)
    return [
        known
        for known in record.peers
        if known.name not in volume.peers
        and known.node_id in members
        and known.node_id not in within_reach
    ]


def unconfigured_members(volume: VolumeState) -> list[PeerRecord]:
    """Return `removed_members` without the third node, which is no peer but has a link."""
    third = "" if volume.third is None else volume.third.name
    return [known for known in removed_members(volume) if known.name != third]


def has_newer_generation(peer: Peer) -> bool:
    """Whether the handshake in progress shows that the peer has a generation that we lack.

    The peer may have been promoted in this node's place. The handshake decides what follows.
    """
    mine, theirs = peer.volume.record, peer.their_hello
    if peer.phase is not Phase.HANDSHAKE or theirs is None or theirs.fresh or mine.fresh:
        return False
    return not peer.is_extra and relate(mine.lineage, theirs.lineage) in _PEER_IS_NEWER


def shows_other_replica(peer: Peer) -> bool:
    """Whether the handshake in progress shows another replica than the one on record."""
    return peer.their_hello is not None and peer.their_hello.node_id != peer.node_id


def is_only_provisionally_ahead(peer: Peer) -> bool:
    """Whether the peer's newer generations are provisional, so that this node may still serve."""
    assert peer.their_hello is not None
    theirs = peer.their_hello.lineage
    ancestor = common_ancestor(peer.volume.record.lineage, theirs)
    return ancestor is not None and all(entry.former for entry in since(theirs, ancestor.id))


def may_still_report(peer: Peer, since_s: float) -> bool:
    """Whether to keep waiting for the handshake in progress, in a wait begun at `since_s`.

    A peer with a newer generation must not be taken for unreachable just because a slow disk delays
    the handshake.
    """
    if has_newer_generation(peer):
        return True
    live, now, timeouts = peer.live, peer.volume.now, peer.volume.timeouts
    # A new connection has not been pinged yet, so recent traffic also counts as a sign of life.
    there = live.answers or now - live.received_s < 2 * timeouts.ping_interval_s
    if peer.phase is not Phase.HANDSHAKE or peer.their_hello or not there:
        return False
    # The peer may be committing its own promotion, and sends its hello only after that.
    return now - since_s < SYNC_TIMEOUT_FACTOR * timeouts.peer_timeout_s


def void_grant(volume: VolumeState) -> None:
    """Void our promotion grant, because the peer may have acknowledged writes alone since."""
    if volume.record.holds_release:
        volume.change_record(volume.record.void_grant())


def mark_superseded(volume: VolumeState) -> None:
    """Note that the peer is primary or continued without us, though no handshake completed."""
    volume.contact.superseded = True
    void_grant(volume)


def on_in_sync(volume: VolumeState) -> None:
    """Drop the mark of a superseded primary once all other replicas are in sync with it.

    The peer that has shown a newer generation may have given it up as the third node.
    """
    if volume.is_primary and all(each.is_established for each in volume.others()):
        volume.contact.superseded = False


def suggests_restore(decision: Decision) -> bool:
    """Whether the decision suggests that one node's disks were restored to an earlier state."""
    return decision.rule == "no-common-contact"


def _mark_restored(volume: VolumeState) -> None:
    """Mark this replica as outdated and not primary, because it was restored to an old state.

    The disks predate the peer's newest generation, so the role and rights in the record are stale.
    """
    volume.cancel_resume()
    volume.change_record(volume.record.mark_outdated())


def record_handshake(peer: Peer, decision: Decision, theirs: Hello) -> int:
    """Update the volume record, in memory, with the peer's identity and the handshake's result.

    Returns the contact token to offer to the peer, or 0 if this node offers none.
    """
    volume = peer.volume
    record = volume.record
    # A primary peer that is due to discard its generation may acknowledge a write before it acts on
    # the decision. It then keeps the generation and continues without this node.
    if not peer.is_extra:
        volume.contact.superseded = decision.action in AWAITED and theirs.is_primary
        volume.contact.handshakes_decided += 1
    if decision.action in UNRECORDED:
        if not (theirs.fresh or record.fresh):
            relation = relate(record.lineage, theirs.lineage)
            if relation in _PEER_IS_NEWER:
                void_grant(volume)
                if not volume.is_primary:
                    # Otherwise it could be restarted out of the peer's reach, and resume.
                    volume.give_up_stored_role()
                volume.contact.superseded = (
                    suggests_restore(decision) or decision.action is Action.SPLIT_BRAIN
                )
            older = relation is Relation.ANCESTOR and not theirs.inconsistent
            if older and suggests_restore(decision) and not volume.is_primary:
                _mark_restored(volume)
        return 0
    known = record.peer(peer.name)
    if known.node_id != theirs.node_id:
        given_up = theirs.discarded_id == known.node_id
        if decision.action in SOURCE_ACTIONS and not (volume.is_primary or given_up):
            assert known.node_id not in possibly_newer(record), "a newer replica would be forgotten"
        known = PeerRecord(peer.name, theirs.node_id, contact_lost_s=known.contact_lost_s)
    shown = 0 if theirs.fresh else theirs.lineage[0].id
    if within(record.lineage, shown, known.base_from, known.base_to):
        # Narrow the bitmap base to the generation that the peer actually stored. Otherwise, if a
        # peer is lost during every join, the lineage would keep each generation offered to it and
        # eventually exceed the size limit of a hello.
        known = replace(known, base_from=shown, base_to=shown)
    token = 0
    if record.node_id < theirs.node_id:
        token = _choose_token(peer, known.tokens, theirs)
        if token not in known.tokens:
            known = replace(known, tokens=(token, *known.tokens)[:TOKENS_KEPT])
    volume.update_peer(known)
    if (learned := volume.record.learn_lines(theirs.lineage)) is not volume.record:
        volume.change_record(learned)
    # Our promotion grant is void if the peer may have continued without us. A fresh replica cannot
    # have done so.
    if record.holds_release and not theirs.fresh:
        volume.change_record(volume.record.void_grant())
    return token


def is_about_to_yield(peer: Peer) -> bool:
    """Whether the peer is about to discard or start a generation, before a new handshake."""
    decision = peer.decision
    return peer.phase is Phase.IDLE and decision is not None and decision.action in AWAITED


class ContactTimes:
    """The times at which this node has lost and regained contact with one peer."""

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        #: This connection's handshake reached an agreement that both nodes recorded.
        self._in_contact = False
        #: Wall-clock start and end of the peer's last disconnection, or None. For display only.
        self.last_away: tuple[int, int] | None = None

    def on_handshake_agreed(self, action: Action) -> None:
        """Record the contact when both nodes act on the handshake. Nothing awaits the commit."""
        peer = self._peer
        known = peer.volume.record.peer(peer.name)
        if known.contact_lost_s:
            self.last_away = (known.contact_lost_s, peer.volume.wall_clock_s)
        # A resync target still lacks writes that the source acknowledged, and has not yet stored
        # that fact. Its time of last contact must stay as it is.
        if action not in (Action.RESYNC_TARGET, Action.FULL_TARGET):
            self._record_contact()

    def on_in_sync(self) -> None:
        """Record that both replicas have every write and that both nodes have stored this."""
        self._record_contact()
        self._peer.trust_newest_only()

    def _record_contact(self) -> None:
        """Record contact: this replica has every write that the peer acknowledged."""
        peer = self._peer
        self._in_contact = True
        if not peer.is_extra:
            peer.volume.contact.was_made = True
        known = peer.volume.record.peer(peer.name)
        if known.contact_lost_s:
            peer.volume.update_peer(replace(known, contact_lost_s=0))

    def on_disconnected(self) -> None:
        """Store the time of last contact when a connection ends.

        The time stored is when this node sent the last ping that the peer answered. The peer may
        have continued degraded at any point after that, long before this node noticed.

        A connection that never counted as contact is ignored, because it says nothing about
        when the peer's data was last known.
        """
        peer = self._peer
        volume = peer.volume
        if self._in_contact:
            self._in_contact = False
            known = volume.record.peer(peer.name)
            volume.update_peer(replace(known, contact_lost_s=peer.live.answered_wall_s))
            volume.commits.request()


def lost_at(peer: Peer) -> tuple[int | None, int | None]:
    """Return the time of last contact for display, as (time, upper bound).

    If the time was not recorded, the upper bound is when the volume was opened. Both are None if
    the peer is in contact or has never been seen.
    """
    known = peer.volume.record.peer(peer.name)
    # A connection without a handshake is not contact: a hung node's kernel still accepts TCP.
    if peer.phase not in (Phase.DOWN, Phase.HANDSHAKE) or not known.node_id:
        return None, None
    if known.contact_lost_s:
        return known.contact_lost_s, None
    return None, peer.volume.contact.opened_wall_s


def on_peer_decision(peer: Peer, action: Action, token: int) -> None:
    """Handle the peer's DECISION: store its contact token (0 for none) and clear `released`.

    If the peer recorded the handshake, it has also stored that it no longer holds our promotion
    grant. Until then, `released` warns an operator who promotes this node that a plain command
    could promote the peer too. If the grant's holder was replaced by another node in the
    configuration, `released` stays set until an operator confirms that the holder is down.
    """
    volume = peer.volume
    known = volume.record.peer(peer.name)
    if token:
        older = [each for each in known.tokens if each != token]
        volume.update_peer(replace(known, tokens=(token, *older)[:TOKENS_KEPT]))
    is_holder = action not in UNRECORDED and not peer.is_extra
    if volume.record.released and is_holder and not removed_members(volume):
        volume.change_record(volume.record.end_handover())


def _choose_token(peer: Peer, mine: tuple[int, ...], theirs: Hello) -> int:
    volume = peer.volume
    known_to_peer = theirs.tokens if theirs.known_peer_id == volume.record.node_id else ()
    is_one_behind = not set(mine).isdisjoint(known_to_peer) and mine[0] != known_to_peer[0]
    if is_one_behind and not theirs.fresh:
        # The peer has not stored our newest token, so offer it again instead of making another. A
        # fresh peer does get a new token: its former replica may have stored the newest one, and an
        # image of that replica must not pass for the new one.
        return mine[0]
    return volume.random_id()
