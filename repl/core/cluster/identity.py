"""What a node records about each peer: its node id, contact tokens and last contact.

At each handshake the two nodes store a shared random token. If they later have no token in common,
one of them was restored from a backup, a snapshot or a clone. This module also handles members
whose replica was replaced or that were removed from the configuration.
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import replace
from typing import TYPE_CHECKING

from repl.core.handshake.decision import AWAITED, SOURCE_ACTIONS, Action, Decision
from repl.core.handshake.hello import Hello
from repl.core.model.lineage import Origin, Relation, relate, within
from repl.core.model.liveness import SYNC_PATIENCE
from repl.core.model.record import TOKENS_KEPT, Facts, PeerRecord
from repl.core.model.states import Phase

if TYPE_CHECKING:
    from repl.core.state.peer import Session
    from repl.core.volume import Volume

#: Handshake outcomes for which `record` stores neither the peer's id nor a token.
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
_WENT_ON = frozenset({Relation.ANCESTOR, Relation.FORKED, Relation.UNRELATED})

#: Advice for the operator when the peer refuses the connection, by refusal code.
_MENDS = {
    "DISK_FULL": "make room under {volume}'s backing on {peer}; it comes back by itself",
    "REPLICA_REPLACED": (
        "if the former disk of {node} is only not mounted, mount it and restart repld; if it is "
        "gone for good, accept the loss of those writes on {peer}: replctl promote {volume} "
        "--lose-data {volume}"
    ),
    "disconnected": "on {peer}: replctl connect {volume}",
    "DISK_FAILED": "see what to do about the disk of {peer}, on {peer}: replctl status {volume}",
}
_MEND_OTHERWISE = "compare the configurations of {node} and {peer}"


def refusal_and_mend(session: Session) -> tuple[str, str]:
    """Return a sentence that explains the peer's refusal to connect, and the suggested fix."""
    volume, peer = session.volume, session.name
    mend = _MENDS.get(session.refusal_code, _MEND_OTHERWISE)
    why = f"{peer} refuses the connection: {session.refusal}"
    return why, mend.format(volume=volume.name, node=volume.node, peer=peer)


#: Origins of single-member generations that an operator forced and is responsible for.
_BY_WORD = frozenset({Origin.PEER_DEAD, Origin.DATA_LOST})


def out_of_reach(session: Session, refusal: str = "", code: str = "") -> None:
    """Record a failed connection attempt, replacing any earlier refusal as stale.

    `refusal` and `code` are the peer's reason for this attempt, or empty if it gave none.
    """
    session.refusal, session.refusal_code = refusal, code


def without_bases(facts: Facts, peers: Container[str]) -> tuple[PeerRecord, ...]:
    """Return the peer records, with the bitmap base voided for each peer not in `peers`.

    No dirty bits are kept for a peer that was removed from the configuration. If it is added again,
    the bitmap-base rule then forces a full comparison.
    """
    return tuple(
        known if known.name in peers else replace(known, base_from=0, base_to=0)
        for known in facts.peers
    )


def possibly_newer(facts: Facts) -> set[int]:
    """Return the ids of the replicas that may have acknowledged writes without this node.

    These are the other members of the in-sync set. If this node is alone but has acknowledged
    nothing yet, the members that it left behind count too, unless an operator confirmed that they
    were down. A promotion grant from the peer rules all of them out.
    """
    if facts.holds_release:
        return set()
    members: set[int] = set()
    for entry in facts.lineage:
        members.update(entry.members)
        if entry.answered or entry.origin in _BY_WORD or entry.members != (facts.node_id,):
            break
    return members - {facts.node_id}


def removed_members(volume: Volume) -> list[PeerRecord]:
    """Return the members of the in-sync set that are no longer configured as peers.

    Such a member was removed from the configuration or replaced by another node. It may be primary,
    and this node cannot ask it. Promotion therefore needs `--peer-dead` with that member's name, or
    a promotion grant from it.
    """
    facts = volume.facts
    sessions = volume.sessions.values()
    within_reach = {session.node_id for session in sessions}
    # Also count ids seen in a hello but not yet recorded: the member may just have been renamed.
    within_reach |= {each.their_hello.node_id for each in sessions if each.their_hello is not None}
    members = possibly_newer(facts)
    return [
        known
        for known in facts.peers
        if known.name not in volume.sessions
        and known.node_id in members
        and known.node_id not in within_reach
    ]


def went_on(session: Session) -> bool:
    """Whether the handshake in progress shows that the peer has a generation that we lack.

    The peer may have been promoted in this node's place. The handshake decides what follows.
    """
    mine, theirs = session.volume.facts, session.their_hello
    if session.phase is not Phase.GREETING or theirs is None or theirs.fresh or mine.fresh:
        return False
    return relate(mine.lineage, theirs.lineage) in _WENT_ON


def may_yet_say(session: Session, since_s: float) -> bool:
    """Whether to keep waiting for the handshake in progress, in a wait begun at `since_s`.

    A peer with a newer generation must not be taken for unreachable just because a slow disk delays
    the handshake.
    """
    if went_on(session):
        return True
    live, now, timeouts = session.live, session.volume.now, session.volume.timeouts
    # A new connection has not been pinged yet, so recent traffic also counts as a sign of life.
    there = live.answers or now - live.received_s < 2 * timeouts.ping_interval_s
    if session.phase is not Phase.GREETING or session.their_hello or not there:
        return False
    # The peer may be committing its own promotion, and sends its hello only after that.
    return now - since_s < SYNC_PATIENCE * timeouts.peer_timeout_s


def retires_member(session: Session, decision: Decision) -> bool:
    """On a primary, drop a member whose replica was replaced before accepting the new replica.

    A new disk under a configured name shows a new node id. The old id can never reply again, so the
    peer-loss rule applies. Returns True if the caller must not continue the handshake.
    """
    volume = session.volume
    assert session.their_hello is not None
    replaced = session.is_member and session.node_id != session.their_hello.node_id
    if not replaced or not volume.is_primary or decision.action is Action.REFUSE:
        return False
    if not volume.changes.busy:
        permit = f"{session.name} shows a new copy in place of the one that was a member"
        volume.changes.lose([session], permit)
    return True


def void_release(volume: Volume) -> None:
    """Void our promotion grant, because the peer may have acknowledged writes alone since."""
    if volume.facts.holds_release:
        volume.change_facts(holds_release=False)
        volume.commits.request()


def went_on_without(volume: Volume) -> None:
    """Note that the peer is primary or continued without us, though no handshake completed."""
    volume.hearing.went_on = True
    void_release(volume)


def taken_back(decision: Decision) -> bool:
    """Whether the decision suggests that one node's disks were restored to an earlier state."""
    return decision.rule == "no-common-contact"


def _stand_back(volume: Volume) -> None:
    """Mark this replica as outdated and not primary, because it was restored to an old state.

    The disks predate the peer's newest generation, so the role and rights in the record are stale.
    """
    volume.roles.resume_pending = False
    volume.change_facts(outdated=True, is_primary=False)
    volume.commits.request()


def _ceased(volume: Volume) -> None:
    """Clear the stored primary role of a superseded node when no automatic resolution exists.

    Otherwise the node could be restarted later, out of the peer's reach, and resume as primary.
    """
    volume.roles.resume_pending = False
    if volume.facts.is_primary:
        volume.change_facts(is_primary=False)
        volume.commits.request()


def record(session: Session, decision: Decision, theirs: Hello) -> int:
    """Update the volume record, in memory, with the peer's identity and the handshake's result.

    Returns the contact token to offer to the peer, or 0 if this node offers none.
    """
    volume = session.volume
    facts = volume.facts
    # A primary peer that is due to discard its generation may acknowledge a write before it acts on
    # the decision. It then keeps the generation and continues without this node.
    volume.hearing.went_on = decision.action in AWAITED and theirs.is_primary
    volume.hearing.meetings += 1
    if decision.action in UNRECORDED:
        if not (theirs.fresh or facts.fresh):
            relation = relate(facts.lineage, theirs.lineage)
            if relation in _WENT_ON:
                void_release(volume)
                if not volume.is_primary:
                    _ceased(volume)
                volume.hearing.went_on = (
                    taken_back(decision) or decision.action is Action.SPLIT_BRAIN
                )
            older = relation is Relation.ANCESTOR and not theirs.inconsistent
            if older and taken_back(decision) and not volume.is_primary:
                _stand_back(volume)
        return 0
    known = facts.peer(session.name)
    if known.node_id != theirs.node_id:
        given_up = theirs.discarded_id == known.node_id
        if decision.action in SOURCE_ACTIONS and not (volume.is_primary or given_up):
            assert known.node_id not in possibly_newer(facts), "a newer replica would be forgotten"
        known = replace(known, node_id=theirs.node_id, tokens=(), base_from=0, base_to=0)
    shown = 0 if theirs.fresh else theirs.lineage[0].id
    if within(facts.lineage, shown, known.base_from, known.base_to):
        # Narrow the bitmap base to the generation that the peer actually stored. Otherwise, if a
        # peer is lost during every join, the lineage would keep each generation offered to it and
        # eventually exceed the size limit of a hello.
        known = replace(known, base_from=shown, base_to=shown)
    token = 0
    if facts.node_id < theirs.node_id:
        token = _choose_token(session, known.tokens, theirs)
        if token not in known.tokens:
            known = replace(known, tokens=(token, *known.tokens)[:TOKENS_KEPT])
    # Our promotion grant is void if the peer may have continued without us. A fresh replica cannot
    # have done so.
    holds_release = facts.holds_release and theirs.fresh
    volume.change_peer(known, holds_release=holds_release)
    return token


def gives_way(session: Session) -> bool:
    """Whether the peer is about to discard or start a generation, before a new handshake."""
    decision = session.decision
    return session.phase is Phase.IDLE and decision is not None and decision.action in AWAITED


def began(session: Session, action: Action) -> None:
    """Record the contact when both nodes act on the handshake. Nothing waits for the commit."""
    known = session.volume.facts.peer(session.name)
    if known.contact_lost_s:
        session.last_away = (known.contact_lost_s, session.volume.wall_clock_s)
    # A resync target still lacks writes that the source acknowledged, and has not yet stored that
    # fact. Its time of last contact must stay as it is.
    if action not in (Action.RESYNC_TARGET, Action.FULL_TARGET):
        _made(session)


def _made(session: Session) -> None:
    """Record contact with the peer: this replica has every write that the peer acknowledged."""
    session.met = session.volume.hearing.met = True
    known = session.volume.facts.peer(session.name)
    if known.contact_lost_s:
        session.volume.change_peer(replace(known, contact_lost_s=0))
        session.volume.commits.request()


def lost(session: Session) -> None:
    """Store the time of last contact when a connection ends.

    The time stored is when this node sent the last ping that the peer answered. The peer may have
    continued degraded at any point after that, long before this node noticed.

    A connection that never reached `Session.met` is ignored, because it says nothing about when the
    peer's data was last known.
    """
    volume = session.volume
    if session.met:
        known = volume.facts.peer(session.name)
        volume.change_peer(replace(known, contact_lost_s=session.live.answered_wall_s))
        volume.commits.request()


def lost_at(session: Session) -> tuple[int | None, int | None]:
    """Return the time of last contact for display, as (time, upper bound).

    If the time was not recorded, the upper bound is when the volume was opened. Both are None if
    the peer is in contact or has never been seen.
    """
    known = session.volume.facts.peer(session.name)
    # A connection without a handshake is not contact: a hung node's kernel still accepts TCP.
    if session.phase not in (Phase.DOWN, Phase.GREETING) or not known.node_id:
        return None, None
    if known.contact_lost_s:
        return known.contact_lost_s, None
    return None, session.volume.opened_wall_s


def settled(session: Session) -> None:
    """Record that both replicas have every write and that both nodes have stored this."""
    _made(session)
    trust_newest_only(session)


def trust_newest_only(session: Session) -> None:
    """Forget the older contact token. Both nodes must have stored the newest one.

    From then on, a disk image taken during an earlier contact is detected. This must happen before
    a resync clears its first bitmap bit, because a restored image would lack that block again.
    """
    volume = session.volume
    known = volume.facts.peer(session.name)
    if len(known.tokens) > 1:
        volume.change_peer(replace(known, tokens=known.tokens[:1]))
        volume.commits.request()


def accept(session: Session, action: Action, token: int) -> None:
    """Handle the peer's DECISION: store its contact token (0 for none) and clear `released`.

    If the peer recorded the handshake, it has also stored that it no longer holds our promotion
    grant. Until then, `released` warns an operator who promotes this node that a plain command
    could promote the peer too. If the grant's holder was replaced by another node in the
    configuration, `released` stays set until an operator confirms that the holder is down.
    """
    volume = session.volume
    known = volume.facts.peer(session.name)
    if token and token not in known.tokens:
        known = replace(known, tokens=(token, *known.tokens)[:TOKENS_KEPT])
    released = volume.facts.released and (action in UNRECORDED or bool(removed_members(volume)))
    if known is not volume.facts.peer(session.name) or released != volume.facts.released:
        volume.change_peer(known, released=released)
        volume.commits.request()


def _choose_token(session: Session, mine: tuple[int, ...], theirs: Hello) -> int:
    volume = session.volume
    known_to_peer = theirs.tokens if theirs.known_peer_id == volume.facts.node_id else ()
    if mine and mine[0] not in known_to_peer[:1] and not theirs.fresh:
        # The peer has not stored our newest token, so offer it again instead of making another. A
        # fresh peer does get a new token: its former replica may have stored the newest one, and an
        # image of that replica must not pass for the new one.
        return mine[0]
    return volume.random_id()
