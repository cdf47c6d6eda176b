"""`replctl resync --full --from PEER`: compare this whole replica with the peer's.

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
from repl.core.model import lineage
from repl.core.model.lineage import Relation
from repl.core.model.states import Phase
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.state.undo import Cause, keep_version
from repl.core.state.volume_state import Peer, VolumeState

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
    peer = volume.peers.get(peer_name)
    if peer is None:
        known = ", ".join(volume.peers) or "it has none"
        return refused("NO_SUCH_PEER", f"the volume has no peer {peer_name}", f"its peers: {known}")
    refusal = _local_refusal(volume) or _source_refusal(volume, peer)
    if refusal is not None:
        return refusal
    decision = peer.decision
    if peer.phase is Phase.REFUSED:
        assert decision is not None
        if decision.rule not in RULES_NEEDING_RESET:
            return refused("RESYNC_SOURCE", decision.sentence, decision.next_step)
        return FullResyncMethod.RESET
    return FullResyncMethod.INVALIDATE


def _local_refusal(volume: VolumeState) -> Verdict | None:
    record, name = volume.record, volume.name
    if volume.failed:
        return refused("DISK_FAILED", f"the local replica failed: {volume.failed}", "")
    if record.fresh:
        return refused(
            "ALREADY",
            "this replica is new: it gets a full resync anyway",
            f"replctl wait {name} --for in-sync",
        )
    peers = ", ".join(volume.peers)
    if record.is_primary and not volume.is_primary:
        return refused(
            "RESYNC_PRIMARY",
            f"{volume.node} was primary when it stopped, and waits to resume",
            f"copy what you need of this replica; to overwrite it: replctl demote {name}, then: "
            f"replctl resync {name} --full --from {peers}",
        )
    if volume.is_primary:
        return refused(
            "RESYNC_PRIMARY",
            f"{volume.node} is primary: its replica is the one in use",
            f"a verify shows what differs; to overwrite the replica on {peers} from this one, "
            f"there: replctl resync {name} --full --from {volume.node}   "
            f"(to overwrite this one, first: replctl demote {name})",
        )
    if volume.is_changing_generation or volume.is_changing_role:
        return refused(
            "VOLUME_BUSY", "another change of this volume is in progress", "try again in a moment"
        )
    return None


def _source_refusal(volume: VolumeState, peer: Peer) -> Verdict | None:
    peer_name, name, theirs = peer.name, volume.name, peer.their_hello
    if not peer.connected:
        return refused(
            "RESYNC_SOURCE",
            f"{peer_name} is not connected: its replica may not be up to date",
            f"replctl wait {name} --for connected",
        )
    if peer.phase is Phase.HANDSHAKE or theirs is None:
        return refused(
            "VOLUME_BUSY", f"the handshake with {peer_name} is in progress", "try again in a moment"
        )
    if peer.phase is Phase.SPLIT_BRAIN:
        return refused(
            "SPLIT_BRAIN",
            f"this replica and {peer_name}'s have diverged (split-brain)",
            peer.decision.next_step if peer.decision is not None else "",
        )
    state = peer.peer_status.get("disk_state", "")
    # The hello predates any resync. Once established, only the peer's current status counts.
    if peer.phase is not Phase.ESTABLISHED and (theirs.fresh or theirs.inconsistent):
        state = "inconsistent"
    if state in ("inconsistent", "failed", "outdated", "diskless"):
        return refused(
            "RESYNC_SOURCE",
            f"the replica on {peer_name} is {state}: nothing can be compared with it",
            "",
        )
    if peer.phase not in _COMPARABLE and peer.phase is not Phase.REFUSED:
        return refused(
            "RESYNC_SOURCE",
            f"{peer_name} is being resynced from this replica",
            f"replctl wait {name} --for in-sync",
        )
    return _newer_refusal(volume, peer, theirs)


def _newer_refusal(volume: VolumeState, peer: Peer, theirs: Hello) -> Verdict | None:
    if peer.phase is Phase.ESTABLISHED:
        return None
    relation = lineage.relate(volume.record.lineage, theirs.lineage)
    if relation in (Relation.DESCENDANT, Relation.FORKED):
        return refused(
            "RESYNC_NEWER",
            f"this replica holds writes that {peer.name}'s lacks",
            f"copy what you need of {peer.name}'s replica; to overwrite it, on {peer.name}:  "
            f"replctl resync {volume.name} --full --from {volume.node}",
        )
    if peer.phase is Phase.REFUSED and theirs.cache_lost and not volume.record.cache_lost:
        name = volume.name
        return refused(
            "RESYNC_NEWER",
            f"{peer.name} lost power, or was restored as it was while in use: this replica may "
            "hold writes that it lacks",
            f"copy what you need of {peer.name}'s replica; to overwrite it, on {peer.name}:  "
            f"replctl resync {name} --full --from {volume.node}   (or, to keep that replica and "
            f"give up those writes, first there:  replctl promote {name} --lose-data {name})",
        )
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
        reason = "the replicas reconnected and did not recognize each other"
        volume.answer(number, refused("VOLUME_BUSY", reason, "try again"))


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
            self._refuse(f"{peer.name} has not shown in time that it has everything")

    def _hand_over(self) -> None:
        peer = self._peer
        if not peer.connected:
            self._refuse(f"the connection to {peer.name} ended before the replicas were equal")
        elif self._volume.record.holds_release:
            # If two promotion grants crossed, both nodes could be promoted.
            self._refuse(f"{peer.name} is being stopped")
        elif peer.phase is Phase.ESTABLISHED and self._volume.agreed_to is None:
            self._step = _Step.ASKED
            self._leave_connection = peer.connection_number
            self._roles.send_leave(peer, compares=True)
        elif self._volume.now >= self._until_s:
            self._refuse("a crash-recovery resync of this replica is still running")

    def _check_hello(self, theirs: Hello) -> None:
        """Check the first hello after the disconnect for a generation that excludes this node."""
        record, name = self._volume.record, self._peer.name
        alone = bool(theirs.lineage) and record.node_id not in theirs.lineage[0].members
        behind = alone and lineage.relate(record.lineage, theirs.lineage) is Relation.ANCESTOR
        if behind and not theirs.inconsistent:
            self._invalidate()
        else:
            self._refuse(f"{name} was lost before it had stored that it continues degraded")

    def on_leave_stored(self, peer: Peer) -> None:
        """Handle LEAVE_STORED: the peer, a secondary, has synced everything that it applied."""
        assert peer is self._peer and self._step is _Step.ASKED
        self._invalidate()

    def _refuse(self, reason: str) -> None:
        """Refuse the command. The replica stays valid; the next handshake undoes the handover."""
        volume, name = self._volume, self._peer.name
        if self._step is _Step.ASKED:
            self._peer.drop("the full resync of this replica was not carried out")
        next_step = (
            f"replctl wait {volume.name} --for in-sync, then, to overwrite this replica: "
            f"replctl resync {volume.name} --full --from {name}"
        )
        volume.answer(self._roles.end_full_resync(), refused("RESYNC_SOURCE", reason, next_step))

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
        keep_version(volume, Cause.FULL_RESYNC)
        volume.change_record(volume.record.invalidate())
        text = (
            f"a full resync compares the replica on {volume.node} with {peer_name}'s; "
            "blocks that differ are overwritten"
        )
        volume.emit("FULL_COMPARISON_ORDERED", text, peer=peer_name, by=self._by)
        volume.commits.request(lambda: volume.answer(number, granted(text)))
