"""Whom this node meets: node ids, contact tokens, and a copy that takes a former member's place.

Two nodes that meet store a common random token; nodes that meet again without one in common were
restored from a backup, a snapshot or a clone (design §5, handshake step 1).
"""

from __future__ import annotations

from collections.abc import Container
from dataclasses import replace
from typing import TYPE_CHECKING

from repl.core.facts import TOKENS_KEPT, Facts, PeerRecord
from repl.core.handshake import AWAITED, SOURCE_ACTIONS, Action, Decision
from repl.core.hello import Hello
from repl.core.lineage import Origin, Relation, relate, within
from repl.core.liveness import SYNC_PATIENCE
from repl.core.states import Phase

if TYPE_CHECKING:
    from repl.core.session import Session
    from repl.core.volume import Volume

#: Decisions by which two nodes do not come to know each other, so that `record` notes nothing.
UNRECORDED = frozenset({Action.REFUSE, Action.WAIT, Action.SPLIT_BRAIN})
#: What a connection is at after a decision that moves no data and changes nothing on this side.
WAITS_AT = {
    Action.REFUSE: Phase.REFUSED,
    Action.SPLIT_BRAIN: Phase.SPLIT_BRAIN,
    Action.WAIT: Phase.IDLE,
    Action.AWAIT_YIELD: Phase.IDLE,
    Action.AWAIT_PART: Phase.IDLE,
}

#: What this node's history is to that of a peer which made a generation without it.
_WENT_ON = frozenset({Relation.ANCESTOR, Relation.FORKED, Relation.UNRELATED})

#: What helps where the peer refuses the connection, by the refusal's code.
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
    """Return that the peer refuses the connection, with its reason, and what helps."""
    volume, peer = session.volume, session.name
    mend = _MENDS.get(session.refusal_code, _MEND_OTHERWISE)
    why = f"{peer} refuses the connection: {session.refusal}"
    return why, mend.format(volume=volume.name, node=volume.node, peer=peer)


#: Generations of this node alone that an operator answers for.
_BY_WORD = frozenset({Origin.PEER_DEAD, Origin.DATA_LOST})


def out_of_reach(session: Session, refusal: str = "", code: str = "") -> None:
    """No connection came about. What the peer refused before says nothing of it now; `refusal` and
    its code are what it said this time, if it said anything."""
    session.refusal, session.refusal_code = refusal, code


def without_bases(facts: Facts, peers: Container[str]) -> tuple[PeerRecord, ...]:
    """Return the records with the bases void (G7) of all that are not among the volume's peers.

    Nobody notes what changes meanwhile for a peer that was taken out of the configuration: if it
    comes back, everything is compared.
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
    """Return the members of the in-sync set that are no peers of the volume any more.

    They were taken out of the configuration, or another node was put in their place. One of them
    may be primary, and nobody can ask it: only an operator's word, by its name, makes up for that,
    or that it gave its right to be promoted to this node.
    """
    facts = volume.facts
    sessions = volume.sessions.values()
    within_reach = {session.node_id for session in sessions}
    # Shown, but not agreed on: the same node under another name.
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
    """Whether the handshake that is going on has shown that the peer made a generation of its own.

    It may have been promoted in this node's place; what follows from it both sides decide.
    """
    mine, theirs = session.volume.facts, session.their_hello
    if session.phase is not Phase.GREETING or theirs is None or theirs.fresh or mine.fresh:
        return False
    return relate(mine.lineage, theirs.lineage) in _WENT_ON


def may_yet_say(session: Session, since_s: float) -> bool:
    """Whether the handshake that goes on is worth waiting for: no slow disk makes a peer that went
    on without this node one that is out of reach. `since_s`: the doubt began then."""
    if went_on(session):
        return True
    live, now, timeouts = session.live, session.volume.now, session.volume.timeouts
    # A new connection has yet to be pinged for the first time.
    there = live.answers or now - live.received_s < 2 * timeouts.ping_interval_s
    if session.phase is not Phase.GREETING or session.their_hello or not there:
        return False
    # It may be storing at this moment that it is promoted, and says hello when it has.
    return now - since_s < SYNC_PATIENCE * timeouts.peer_timeout_s


def retires_member(session: Session, decision: Decision) -> bool:
    """Go on without a member whose copy was replaced, before the new copy is met (G4).

    A new disk under a configured name shows a new node id; the old id can never answer again.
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
    """The peer may have acknowledged writes alone since it gave this node the right to serve."""
    if volume.facts.holds_release:
        volume.change_facts(holds_release=False)
        volume.commits.request()


def went_on_without(volume: Volume) -> None:
    """A peer said that it went on without this node, or that it serves, and no handshake decided
    what follows from that."""
    volume.hearing.went_on = True
    void_release(volume)


def taken_back(decision: Decision) -> bool:
    """Whether one of the two nodes seems to have its disks of an earlier time."""
    return decision.rule == "no-common-contact"


def _stand_back(volume: Volume) -> None:
    """This node's disks are of a time before the peer's newest generation: whatever the record says
    of this node's role and rights has ended since."""
    volume.roles.resume_pending = False
    volume.change_facts(outdated=True, is_primary=False)
    volume.commits.request()


def _ceased(volume: Volume) -> None:
    """The peer went on without this node, and no copy gives way by itself: whoever restarts this
    node later, out of that one's reach, is not to find a primary that resumes."""
    volume.roles.resume_pending = False
    if volume.facts.is_primary:
        volume.change_facts(is_primary=False)
        volume.commits.request()


def record(session: Session, decision: Decision, theirs: Hello) -> int:
    """Note whom we met, and what that says of this copy; return the token that it offers, or 0."""
    volume = session.volume
    facts = volume.facts
    # A primary that is to give way may have answered somebody by the time it hears of that, and
    # then it goes on.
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
        if decision.action in SOURCE_ACTIONS and not (volume.is_primary or theirs.defers):
            assert known.node_id not in possibly_newer(facts), "a newer replica would be forgotten"
        known = replace(known, node_id=theirs.node_id, tokens=(), base_from=0, base_to=0)
    shown = 0 if theirs.fresh else theirs.lineage[0].id
    if within(facts.lineage, shown, known.base_from, known.base_to):
        # Of all that it was offered it stored this. Else the lineage would keep every generation of
        # a peer that is lost at each join, until no hello takes it.
        known = replace(known, base_from=shown, base_to=shown)
    token = 0
    if facts.node_id < theirs.node_id:
        token = _choose_token(session, known.tokens, theirs)
        if token not in known.tokens:
            known = replace(known, tokens=(token, *known.tokens)[:TOKENS_KEPT])
    # What was given to this node is void where somebody may have gone on: a new copy has not.
    holds_release = facts.holds_release and theirs.fresh
    volume.change_peer(known, holds_release=holds_release)
    return token


def gives_way(session: Session) -> bool:
    """Whether the peer is about to change what it is; both shake hands again after that."""
    decision = session.decision
    return session.phase is Phase.IDLE and decision is not None and decision.action in AWAITED


def began(session: Session, action: Action) -> None:
    """Both sides act on the handshake. Nothing waits for this to be stored."""
    known = session.volume.facts.peer(session.name)
    if known.contact_lost_s:
        session.last_away = (known.contact_lost_s, session.volume.wall_clock_s)
    # The target of a resync lacks what the other one acknowledged since, and has yet to store that.
    if action not in (Action.RESYNC_TARGET, Action.FULL_TARGET):
        _made(session)


def _made(session: Session) -> None:
    """This copy lacks nothing that the peer has acknowledged so far."""
    session.met = session.volume.hearing.met = True
    known = session.volume.facts.peer(session.name)
    if known.contact_lost_s:
        session.volume.change_peer(replace(known, contact_lost_s=0))
        session.volume.commits.request()


def lost(session: Session) -> None:
    """The connection is over: remember since when, if the two nodes had come to an understanding.

    That is when the peer was last asked something that it answered: after that it may have gone on
    alone, long before this node noticed anything.

    One that never got so far says nothing about when the other's data was last known.
    """
    volume = session.volume
    if session.met:
        known = volume.facts.peer(session.name)
        volume.change_peer(replace(known, contact_lost_s=session.live.answered_wall_s))
        volume.commits.request()


def lost_at(session: Session) -> tuple[int | None, int | None]:
    """Return (when contact was lost, or before when), as far as it is known; for people."""
    known = session.volume.facts.peer(session.name)
    # A connection on which nothing was said yet is no contact: a hung node's kernel accepts, too.
    if session.phase not in (Phase.DOWN, Phase.GREETING) or not known.node_id:
        return None, None
    if known.contact_lost_s:
        return known.contact_lost_s, None
    return None, session.volume.opened_wall_s


def settled(session: Session) -> None:
    """Both sides have every write, and have stored that."""
    _made(session)
    trust_newest_only(session)


def trust_newest_only(session: Session) -> None:
    """Both sides have stored the newest token: from now on no older one will do, so that an image
    of an earlier contact is recognised. That has to be so before a map forgets the first block that
    a copy has brought: the image lacks it again."""
    volume = session.volume
    known = volume.facts.peer(session.name)
    if len(known.tokens) > 1:
        volume.change_peer(replace(known, tokens=known.tokens[:1]))
        volume.commits.request()


def accept(session: Session, action: Action, token: int) -> None:
    """The peer has decided, too. Remember the token that it offered; 0 is none.

    It has stored that it holds no release of this node's any more. Until then this node warns
    whoever promotes it that the peer may be promoted without a word. Where another node was put in
    that peer's place, only an operator's word about it ends that.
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
        # The peer has not seen the newest yet: offer it again, make no other. (One that began anew
        # had seen it, perhaps, and an image of that time is not to be taken for the new copy.)
        return mine[0]
    return volume.random_id()
