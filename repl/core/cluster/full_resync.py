"""`replctl resync --full --from PEER`: compare this whole replica with the peer's.

The node durably invalidates its replica ("gives up its claim"): the replica becomes inconsistent
and no block of it is trusted. The next handshake makes it the target of a full comparison, which
copies only the blocks that differ. The command is refused where it is known to risk an acknowledged
write: on a primary, if the source is not up-to-date, and if this replica is the newer one.

Until the source has synced, this replica may hold writes that a power loss there would destroy. So
`Comparison` first hands over like a node that stops. It stores that it agrees to be dropped and
sends LEAVE. The peer syncs and, if it is primary, stores a generation without this node. The
replica is invalidated only on proof of that: LEAVE_STORED from a secondary, or the new generation
in a primary's next hello. Without proof the command is refused, and the next handshake makes this
replica an ordinary member again.

If the nodes share no contact token or no history, as after a restore from backup, the handshake
would refuse forever. This replica must then be reset to a fresh one. The core cannot do that, so
`judge` returns `Ordered.BECOME_NEW` to its caller.
"""

from __future__ import annotations

import enum
from typing import TYPE_CHECKING

from repl.core.handshake.hello import Hello
from repl.core.model import lineage
from repl.core.model.lineage import Relation
from repl.core.model.states import Phase
from repl.core.model.verdict import Verdict, granted, refused

if TYPE_CHECKING:
    from repl.core.state.peer import Session
    from repl.core.volume import Volume

#: Handshake refusals between replicas of one volume that a reset and a full comparison resolve.
RULES_BECOME_NEW = frozenset({"no-common-contact", "unrelated", "not-a-member"})
#: Timeout of the command. It is long enough for a sync on the peer and a reconnect.
PATIENCE_S = 20.0
_COMPARABLE = frozenset({Phase.ESTABLISHED, Phase.TARGET, Phase.TARGET_STARTING, Phase.IDLE})


class Ordered(enum.Enum):
    """The way in which this replica becomes the target of a full comparison."""

    GIVE_UP_CLAIM = "this copy gives up its claim; it stays the copy that it is"
    BECOME_NEW = "this copy becomes a new one; the blocks in its backing stay"


def judge(volume: Volume, peer: str) -> Ordered | Verdict:
    """Return how the comparison can be started, or the refusal. Has no side effects."""
    session = volume.sessions.get(peer)
    if session is None:
        known = ", ".join(volume.sessions) or "it has none"
        return refused("NO_SUCH_PEER", f"the volume has no peer {peer}", f"its peers: {known}")
    bar = _own_bar(volume) or _source_bar(volume, session)
    if bar is not None:
        return bar
    decision = session.decision
    if session.phase is Phase.REFUSED:
        assert decision is not None
        if decision.rule not in RULES_BECOME_NEW:
            return refused("RESYNC_SOURCE", decision.sentence, decision.next_step)
        return Ordered.BECOME_NEW
    return Ordered.GIVE_UP_CLAIM


def _own_bar(volume: Volume) -> Verdict | None:
    facts, name = volume.facts, volume.name
    if volume.failed:
        return refused("DISK_FAILED", f"the local copy failed: {volume.failed}", "")
    if facts.fresh:
        return refused(
            "ALREADY",
            "this copy is new: all of it is copied anyway",
            f"replctl wait {name} --for in-sync",
        )
    peers = ", ".join(volume.sessions)
    if facts.is_primary and not volume.is_primary:
        return refused(
            "RESYNC_PRIMARY",
            f"{volume.node} was primary when it stopped, and waits to resume",
            f"replctl demote {name}, then: replctl resync {name} --full --from {peers}",
        )
    if volume.is_primary:
        return refused(
            "RESYNC_PRIMARY",
            f"{volume.node} is primary: its copy is the one in use",
            f"to mend the copy on {peers} by this one, there: replctl resync {name} --full --from "
            f"{volume.node}   (to mend this one, first: replctl demote {name})",
        )
    if volume.changes.busy or volume.roles.busy:
        return refused(
            "VOLUME_BUSY", "another change of this volume is in progress", "try again in a moment"
        )
    return None


def _source_bar(volume: Volume, session: Session) -> Verdict | None:
    peer, name, theirs = session.name, volume.name, session.their_hello
    if not session.connected:
        return refused(
            "RESYNC_SOURCE",
            f"{peer} is not connected: nobody knows whether its copy is whole",
            f"replctl wait {name} --for connected",
        )
    if session.phase is Phase.GREETING or theirs is None:
        return refused("VOLUME_BUSY", f"the handshake with {peer} goes on", "try again in a moment")
    if session.phase is Phase.SPLIT_BRAIN:
        return refused(
            "SPLIT_BRAIN",
            f"this copy and {peer}'s were both written without the other",
            session.decision.next_step if session.decision is not None else "",
        )
    state = session.peer_status.get("disk_state", "")
    # The hello predates any resync. Once established, only the peer's current status counts.
    if session.phase is not Phase.ESTABLISHED and (theirs.fresh or theirs.inconsistent):
        state = "inconsistent"
    if state in ("inconsistent", "failed", "outdated", "diskless"):
        return refused(
            "RESYNC_SOURCE", f"the copy on {peer} is {state}: nothing can be compared with it", ""
        )
    if session.phase not in _COMPARABLE and session.phase is not Phase.REFUSED:
        return refused(
            "RESYNC_SOURCE",
            f"{peer} is being brought up to this copy",
            f"replctl wait {name} --for in-sync",
        )
    return _newer_bar(volume, session, theirs)


def _newer_bar(volume: Volume, session: Session, theirs: Hello) -> Verdict | None:
    if session.phase is Phase.ESTABLISHED:
        return None
    relation = lineage.relate(volume.facts.lineage, theirs.lineage)
    if relation in (Relation.DESCENDANT, Relation.FORKED):
        return refused(
            "RESYNC_NEWER",
            f"this copy holds writes that {session.name}'s lacks",
            f"run it on {session.name}:  replctl resync {volume.name} --full --from {volume.node}",
        )
    if session.phase is Phase.REFUSED and theirs.cache_lost and not volume.facts.cache_lost:
        name = volume.name
        return refused(
            "RESYNC_NEWER",
            f"{session.name} lost power, or was restored as it was while in use: this copy may "
            "hold writes that it lacks",
            f"on {session.name}:  replctl resync {name} --full --from {volume.node}   (or, to keep "
            f"that copy, first there:  replctl promote {name} --lose-data {name})",
        )
    return None


def order(volume: Volume, number: int, peer: str, by: str) -> None:
    """Start the comparison if `judge` still allows it.

    Command `number` gets its result once the replica is invalidated, or a refusal within
    `PATIENCE_S`.
    """
    found = judge(volume, peer)
    if found is Ordered.GIVE_UP_CLAIM:
        volume.roles.stand_back(number, Comparison(volume, volume.sessions[peer], by))
    elif isinstance(found, Verdict):
        volume.answer(number, found)
    else:
        reason = f"the two copies met again, and do not know each other: {found.value}"
        volume.answer(number, refused("VOLUME_BUSY", reason, "try again"))


class _Step(enum.Enum):
    """The progress of the handover that precedes the invalidation."""

    SETTLING = "this copy is still being settled"
    ASKED = "the release is being stored, or was sent"
    PARTED = "the other side let go; whether it goes on alone, its hello will show"


class Comparison:
    """The steps from the command to the invalidation of this replica.

    `Roles` polls it once a turn and ends it.
    """

    def __init__(self, volume: Volume, session: Session, by: str) -> None:
        self._volume = volume
        self._session = session
        self._by = by
        self._step = _Step.SETTLING
        #: Identifies the connection that carries LEAVE: each connection has its own `Receiver`.
        self._told_on = session.receiver
        self._until_s = volume.now + PATIENCE_S

    @property
    def stands_back(self) -> bool:
        """Whether LEAVE was sent to the peer, or is about to be."""
        return self._step is not _Step.SETTLING

    def poll(self) -> None:
        """Run the next step if its condition is now met, or refuse the command on timeout."""
        session = self._session
        if self._volume.facts.inconsistent:
            self._give_up_claim()  # no node relies on it, so no handover is needed
        elif self._step is _Step.SETTLING:
            self._stand_back()
        elif self._step is _Step.ASKED and session.receiver is not self._told_on:
            self._step = _Step.PARTED
        elif self._step is _Step.PARTED and session.their_hello is not None:
            self._look_at(session.their_hello)
        elif self._volume.now >= self._until_s:
            self._refuse(f"{session.name} has not shown in time that it has everything")

    def _stand_back(self) -> None:
        session, roles = self._session, self._volume.roles
        if not session.connected:
            self._refuse(f"the connection to {session.name} ended before the copies were equal")
        elif self._volume.facts.holds_release:
            # If two promotion grants crossed, both nodes could be promoted.
            self._refuse(f"{session.name} is being stopped")
        elif session.phase is Phase.ESTABLISHED and not roles.agreed:
            self._step = _Step.ASKED
            self._told_on = session.receiver
            roles.release_to(session, compares=True)
        elif self._volume.now >= self._until_s:
            self._refuse("this copy is still being settled")

    def _look_at(self, theirs: Hello) -> None:
        """Check the first hello after the disconnect for a generation that excludes this node."""
        facts, name = self._volume.facts, self._session.name
        alone = bool(theirs.lineage) and facts.node_id not in theirs.lineage[0].members
        behind = alone and lineage.relate(facts.lineage, theirs.lineage) is Relation.ANCESTOR
        if behind and not theirs.inconsistent:
            self._give_up_claim()
        else:
            self._refuse(f"{name} was lost before it had stored that it goes on alone")

    def stored_there(self, session: Session) -> None:
        """Handle LEAVE_STORED: the peer, a secondary, has synced everything that it applied."""
        assert session is self._session and self._step is _Step.ASKED
        self._give_up_claim()

    def _refuse(self, reason: str) -> None:
        """Refuse the command. The replica stays valid; the next handshake undoes the handover."""
        volume, name = self._volume, self._session.name
        if self._step is _Step.ASKED:
            self._session.drop("the order to compare this copy was not carried out")
        next_step = (
            f"replctl wait {volume.name} --for in-sync, then: "
            f"replctl resync {volume.name} --full --from {name}"
        )
        volume.answer(volume.roles.end_comparison(), refused("RESYNC_SOURCE", reason, next_step))

    def _give_up_claim(self) -> None:
        """Durably invalidate this replica, then complete the command.

        The connections are closed first, so that no frame in flight can mark the replica as valid
        again. The next handshake starts the comparison.
        """
        volume, peer = self._volume, self._session.name
        number = volume.roles.end_comparison()
        for session in volume.sessions.values():
            session.drop("this copy is to be compared as a whole")
        volume.roles.resume_pending = False
        volume.change_facts(
            inconsistent=True,
            everything_suspect=True,
            source_generation=0,
            holds_release=False,
        )
        text = f"the whole copy on {volume.node} is compared with {peer}'s; what differs is brought"
        volume.tell("FULL_COMPARISON_ORDERED", text, peer=peer, by=self._by)
        volume.commits.request(lambda: volume.answer(number, granted(text)))
