"""A full resync on an operator's command: compare this whole replica with the peer's.

The node durably invalidates its replica: the replica becomes inconsistent
and no block of it is trusted. The next handshake makes it the target of a full comparison, which
copies only the blocks that differ. The command is refused where it is known to risk an acknowledged
write: on a primary, if the source is not up-to-date, and if this replica is the newer one.

Until the source has synced, this replica may hold writes that a power loss there would destroy. So
`FullResync` first hands over like a node that stops. It stores that it agrees to be dropped and
sends LEAVE. The peer syncs and, if it is primary, stores a generation without this node. The
replica is invalidated only on proof of that: LEAVE_STORED from a secondary, or the new generation
in a primary's next hello. Without proof the command is refused, and the next handshake makes this
replica an ordinary member again.

If the nodes share no contact token or no history, as after a restore from backup, the handshake
would refuse forever. This replica must then be reset to a fresh one. The core cannot do that, so
`judge` returns `FullResyncMethod.RESET` to its caller.
"""

from __future__ import annotations

import enum

from repl.core.handshake.hello import Hello
from repl.core.membership.roles import Roles
from repl.core.membership.survivors import recent_sighting
from repl.core.model import lineage
from repl.core.model.lineage import Relation
from repl.core.model.peer_facts import ShownReplica
from repl.core.model.states import Phase
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.state.undo import UndoCause, keep_version
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.wording.reasons import Reason, reason

#: Handshake refusals between replicas of one volume that a reset and a full comparison resolve.
RULES_NEEDING_RESET = frozenset({"no-common-contact", "unrelated", "not-a-member"})
#: Timeout of the command. It is long enough for a sync on the peer and a reconnect.
TIMEOUT_S = 20.0
_COMPARABLE = frozenset({Phase.ESTABLISHED, Phase.TARGET, Phase.TARGET_STARTING, Phase.IDLE})


class FullResyncMethod(enum.Enum):
    """The way in which this replica becomes the target of a full comparison."""

    #: The replica keeps its node id and lineage, and becomes inconsistent.
    INVALIDATE = enum.auto()
    #: The replica gets new metadata. The blocks in its backing stay.
    RESET = enum.auto()


def judge(volume: VolumeState, peer_name: str) -> FullResyncMethod | Verdict:
    """Return how the comparison can be started, or the refusal. Has no side effects."""
    if _is_declined_as_unrelated(volume, peer_name):
        return _local_refusal(volume) or FullResyncMethod.RESET
    for other in volume.others():
        if other.name == peer_name and (shown := _shown_in_refusal(other)) is not None:
            return _local_refusal(volume) or _shown_refusal(other, shown) or FullResyncMethod.RESET
    peer = volume.peers.get(peer_name)
    if peer is None:
        cause = reason("no-such-peer", peer=peer_name, known=[*volume.peers])
        return refused("NO_SUCH_PEER", cause if volume.peers else volume.reason("no-peer"))
    refusal = _local_refusal(volume) or _source_refusal(volume, peer)
    if refusal is not None:
        return refusal
    decision = peer.decision
    if peer.phase is Phase.REFUSED:
        assert decision is not None
        if decision.rule not in RULES_NEEDING_RESET:
            return refused("RESYNC_SOURCE", decision.cause)
        return FullResyncMethod.RESET
    return FullResyncMethod.INVALIDATE


def _is_declined_as_unrelated(volume: VolumeState, name: str) -> bool:
    """Whether this replica has failed, and its last handshake with that one of three was refused.

    Two nodes that are no pair disconnect after a refusal. Beside an inconsistent replica, the rule
    `unrelated` shows that the other one is consistent.
    """
    if volume.third is None or not volume.record.everything_suspect:
        return False
    decisions = [each.decision for each in volume.others() if each.name == name]
    return any(each is not None and each.rule == "unrelated" for each in decisions)


def _shown_in_refusal(other: Peer) -> ShownReplica | None:
    """Return what one of three has just shown, in a declined handshake that needs a reset."""
    sighting = recent_sighting(other)
    if sighting is None or other.decision is None:
        return None
    return sighting.replica if other.decision.rule in RULES_NEEDING_RESET else None


def _shown_refusal(source: Peer, shown: ShownReplica) -> Verdict | None:
    """Like `_source_refusal`, for a source that keeps no connection open."""
    if shown.inconsistent or shown.outdated:
        state = "inconsistent" if shown.inconsistent else "outdated"
        return refused("RESYNC_SOURCE", source.reason("source-unfit", state=state))
    return _newer_refusal(source, shown, is_refused=True)


def _local_refusal(volume: VolumeState) -> Verdict | None:
    record = volume.record
    if volume.failed:
        return refused("DISK_FAILED", volume.reason("failed-see-status", reason=volume.failed))
    if record.fresh:
        return refused("ALREADY", volume.reason("new-anyway"))
    if record.is_primary and not volume.is_primary:
        return refused("RESYNC_PRIMARY", volume.reason("target-would-resume"))
    if volume.is_primary:
        return refused("RESYNC_PRIMARY", volume.reason("target-is-primary"))
    if volume.is_changing_generation or volume.is_changing_role:
        return refused("VOLUME_BUSY", reason("changing"))
    return None


def _source_refusal(volume: VolumeState, peer: Peer) -> Verdict | None:
    theirs = peer.their_hello
    if not peer.connected:
        return refused("RESYNC_SOURCE", peer.reason("source-away"))
    if peer.phase is Phase.HANDSHAKE or theirs is None:
        return refused("VOLUME_BUSY", peer.reason("handshaking"))
    if peer.phase is Phase.SPLIT_BRAIN:
        return refused("SPLIT_BRAIN", peer.reason("diverged"))
    state = peer.status.disk_state
    # The hello predates any resync. Once established, only the peer's current status counts.
    if peer.phase is not Phase.ESTABLISHED and (theirs.fresh or theirs.inconsistent):
        state = "inconsistent"
    if state in ("inconsistent", "failed", "outdated", "diskless"):
        return refused("RESYNC_SOURCE", peer.reason("source-unfit", state=state))
    if peer.phase not in _COMPARABLE and peer.phase is not Phase.REFUSED:
        return refused("RESYNC_SOURCE", peer.reason("source-is-target"))
    if peer.phase is Phase.ESTABLISHED:
        return None
    return _newer_refusal(peer, theirs, is_refused=peer.phase is Phase.REFUSED)


def _newer_refusal(peer: Peer, theirs: Hello | ShownReplica, *, is_refused: bool) -> Verdict | None:
    volume = peer.volume
    relation = lineage.relate(volume.record.lineage, theirs.lineage)
    if relation in (Relation.DESCENDANT, Relation.FORKED):
        return refused("RESYNC_NEWER", peer.reason("source-older"))
    if is_refused and theirs.cache_lost and not volume.record.cache_lost:
        return refused("RESYNC_NEWER", peer.reason("source-lost-cache"))
    return None


def start(volume: VolumeState, roles: Roles, number: int, peer: str, by: str) -> None:
    """Start the comparison if `judge` still allows it.

    Command `number` gets its result once the replica is invalidated, or a refusal within
    `TIMEOUT_S`.
    """
    found = judge(volume, peer)
    if found is FullResyncMethod.INVALIDATE:
        comparison = FullResync(volume, volume.peers[peer], by, roles)
        roles.begin_full_resync(number, comparison.poll, comparison.on_leave_stored)
    elif isinstance(found, Verdict):
        volume.answer(number, found)
    else:
        volume.answer(number, refused("VOLUME_BUSY", reason("unrecognized")))


class _Step(enum.Enum):
    """The progress of the handover that precedes the invalidation."""

    #: A crash-recovery resync of this replica must end first.
    SETTLING = enum.auto()
    #: The handover is being stored, or LEAVE was sent.
    ASKED = enum.auto()
    #: The connection has ended. The peer's next HELLO shows whether it continued degraded.
    DISCONNECTED = enum.auto()


class FullResync:
    """The steps from the command to the invalidation of this replica.

    `Roles` polls it once a turn and ends it.
    """

    def __init__(self, volume: VolumeState, peer: Peer, by: str, roles: Roles) -> None:
        self._roles = roles
        self._volume = volume
        self._peer = peer
        self._by = by
        self._step = _Step.SETTLING
        #: The number of the connection that carries LEAVE.
        self._leave_connection = peer.connection_number
        self._until_s = volume.now + TIMEOUT_S

    def poll(self) -> None:
        """Run the next step if its condition is now met, or refuse the command on timeout."""
        peer = self._peer
        if self._volume.record.inconsistent:
            self._invalidate()  # no node relies on it, so no handover is needed
        elif self._step is _Step.SETTLING:
            self._hand_over()
        elif self._step is _Step.ASKED and peer.connection_number != self._leave_connection:
            self._step = _Step.DISCONNECTED
        elif self._step is _Step.DISCONNECTED and peer.their_hello is not None:
            self._check_hello(peer.their_hello)
        elif self._volume.now >= self._until_s:
            self._refuse(peer.reason("handover-timed-out"))

    def _hand_over(self) -> None:
        peer = self._peer
        if not peer.connected:
            self._refuse(peer.reason("handover-cut"))
        elif self._volume.record.holds_release:
            # If two promotion grants crossed, both nodes could be promoted.
            self._refuse(peer.reason("handover-to-leaver"))
        elif peer.phase is Phase.ESTABLISHED and self._volume.agreed_to is None:
            self._step = _Step.ASKED
            self._leave_connection = peer.connection_number
            self._roles.send_leave(peer, compares=True)
        elif self._volume.now >= self._until_s:
            self._refuse(reason("handover-in-recovery"))

    def _check_hello(self, theirs: Hello) -> None:
        """Check the first hello after the disconnect for a generation that excludes this node."""
        record = self._volume.record
        alone = bool(theirs.lineage) and record.node_id not in theirs.lineage[0].named
        behind = alone and lineage.relate(record.lineage, theirs.lineage) is Relation.ANCESTOR
        if behind and not theirs.inconsistent:
            self._invalidate()
        else:
            self._refuse(self._peer.reason("handover-unstored"))

    def on_leave_stored(self, peer: Peer) -> None:
        """Handle LEAVE_STORED: the peer, a secondary, has synced everything that it applied."""
        assert peer is self._peer and self._step is _Step.ASKED
        self._invalidate()

    def _refuse(self, cause: Reason) -> None:
        """Refuse the command. The replica stays valid; the next handshake undoes the handover."""
        if self._step is _Step.ASKED:
            self._peer.drop("the full resync of this replica was not carried out")
        refusal = refused("RESYNC_SOURCE", self._peer.reason("handover-failed", cause=cause))
        self._volume.answer(self._roles.end_full_resync(), refusal)

    def _invalidate(self) -> None:
        """Durably invalidate this replica, then complete the command.

        The connections are closed first, so that no frame in flight can mark the replica as valid
        again. The next handshake starts the comparison.
        """
        volume, peer_name = self._volume, self._peer.name
        number = self._roles.end_full_resync()
        for peer in volume.peers.values():
            peer.drop("this replica needs a full resync")
        volume.cancel_resume()
        keep_version(volume, UndoCause.FULL_RESYNC)
        volume.change_record(volume.record.invalidate())
        told = self._peer.reason("FULL_COMPARISON_ORDERED")
        volume.emit("FULL_COMPARISON_ORDERED", told, peer=peer_name, by=self._by)
        volume.commits.request(lambda: volume.answer(number, granted(told)))
