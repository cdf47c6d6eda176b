"""Taking a snapshot on both nodes at the same point of the stream.

The leader is the primary, or either node while both are secondary and in sync. It flushes, holds
new requests, and waits for those in flight. Then it sends CUT, and each node cuts its own replica.
A node that misses the cut fetches the snapshot later.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from typing import Final

from repl.core.growth.state import GrowthState
from repl.core.membership import revalidation
from repl.core.model import snapshot_index
from repl.core.model.procedure import Awaited, Procedure, Steps
from repl.core.model.snapshot_index import ANCHOR, NAME, OPERATOR, RESTORED, ROLLBACK, Snapshot
from repl.core.model.states import DiskState, Phase
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.replication.receiver import Receiver
from repl.core.replication.writes import ClientWrites
from repl.core.snapshots.exchange import Exchange
from repl.core.snapshots.keeper import Keeper
from repl.core.snapshots.listing import snapshot_from
from repl.core.snapshots.state import SnapshotState
from repl.core.state.durability import Waiter
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields, Type
from repl.messages.wording.reasons import Reason, quoted, reason

#: How long new requests may be held before the cut begins.
HOLD_S: Final = 5.0
#: How long a snapshot may take in all, as when it waits for a lost member.
TAKE_S: Final = 45.0
#: The least time between two anchors. The peer's request for one may predate the last.
ANCHOR_INTERVAL_S = 5.0
_FREEZE: Final = "snapshot"


@dataclass(slots=True)
class CutOrder:
    """A request for a snapshot. `then` gets the verdict."""

    name: str
    kind: str
    then: Callable[[Verdict], None]
    #: With this, the verdict is given once requests are held. The cut waits for `Cuts.release`.
    waits: bool = False


class Cuts:
    """The snapshot that this node is leading, if any, and the cuts that its peer asks for."""

    def __init__(
        self,
        volume: VolumeState,
        state: SnapshotState,
        sizes: GrowthState,
        writes: ClientWrites,
        keeper: Keeper,
        exchange: Exchange,
        receiver_of: Callable[[Peer], Receiver],
    ) -> None:
        self._volume = volume
        self._state = state
        self._sizes = sizes
        self._writes = writes
        self._keeper = keeper
        self._exchange = exchange
        self._receiver_of = receiver_of
        self._procedure = Procedure()
        self._order: CutOrder | None = None
        self._was_primary = False
        self._until_s = self._anchor_at_s = 0.0
        #: The snapshot, from the moment at which a node may store it.
        self._snapshot: Snapshot | None = None
        self._answer: Awaited[str] = Awaited()
        self._followers_answer: Awaited[str] = Awaited()
        #: The node that was the follower at the cut. It may be the secondary when it answers.
        self._follower: Peer | None = None

    @property
    def is_running(self) -> bool:
        return self._order is not None

    def judge(self, name: str, kind: str) -> Verdict:
        """Return whether this node can take such a snapshot now."""
        volume, keeper, exchange = self._volume, self._keeper, self._exchange
        if kind != ANCHOR and not NAME.fullmatch(name):
            return refused("SNAPSHOT_NAME", reason("bad-snapshot-name"))
        if (refusal := self._refusal_of_state(kind)) is not None:
            return refusal
        is_unheard = exchange.is_expected and not exchange.is_current
        is_changing = volume.is_changing_role or volume.is_changing_generation
        if self.is_running or keeper.is_busy or is_unheard or is_changing or volume.is_provisional:
            return refused("VOLUME_BUSY", reason("changing"))
        if not volume.is_primary and (refusal := self._refusal_as_secondary()) is not None:
            return refusal
        known = exchange.known(also_stale=True)
        if any(each.name == name for each in known):
            return refused("SNAPSHOT_EXISTS", volume.reason("snapshot-exists", name=name))
        spares = snapshot_index.ROLLBACK_SPARES if kind in (ROLLBACK, RESTORED) else 0
        if name and len(known) >= snapshot_index.SNAPSHOTS_MAX + spares:
            return refused("SNAPSHOT_LIMIT", volume.reason("too-many-snapshots", count=len(known)))
        return granted()

    def _refusal_of_state(self, kind: str) -> Verdict | None:
        volume, keeper, peer = self._volume, self._keeper, self._exchange.peer
        if volume.failed:
            return refused("DISK_FAILED", volume.reason("failed-there", error=volume.failed))
        if peer is not None and peer.phase is Phase.SPLIT_BRAIN:
            return refused("SPLIT_BRAIN", peer.reason("diverged"))
        if peer is not None and self._exchange.is_peer_old:
            return refused("PEER_TOO_OLD", peer.reason("keeps-no-snapshots"))
        if not keeper.bytes_max:
            return refused("SNAPSHOT_FAILED", volume.reason("snapshots-off"))
        if keeper.is_stuck:
            return refused("SNAPSHOT_FAILED", keeper.why_stuck)
        if volume.full:
            return refused("SNAPSHOT_FAILED", volume.reason("full", reason=volume.full))
        if self._state.is_rolling_back and kind not in (ROLLBACK, RESTORED, ANCHOR):
            return refused("ROLLBACK_UNFINISHED", volume.reason("rolling-back"))
        return None

    def _refusal_as_secondary(self) -> Verdict | None:
        """A secondary leads only while its replica is current and no node can write."""
        volume = self._volume
        for peer in volume.peers.values():
            if peer.status.role == "primary":
                return refused("NOT_PRIMARY", peer.reason("snapshot-on-primary"))
            is_settling = peer.phase in (Phase.HANDSHAKE, Phase.TARGET_STARTING, Phase.TARGET)
            if is_settling or not self._receiver_of(peer).is_idle:
                return refused("VOLUME_BUSY", reason("changing"))
        if volume.record.fresh or volume.record.is_follower:
            return refused("NOT_PRIMARY", volume.reason("snapshot-not-current"))
        is_alone = not volume.members() and bool(volume.peers)
        if volume.resume_pending or (is_alone and revalidation.has_to_wait(volume)):
            return refused("VOLUME_BUSY", reason("changing"))
        is_current = (
            volume.disk_state_text == DiskState.UP_TO_DATE.value and not volume.contact.superseded
        )
        is_proven = not is_alone or volume.is_sole_survivor
        if not (is_current and is_proven) or volume.record.size_is_open or volume.abandoned_writes:
            return refused("NOT_PRIMARY", volume.reason("snapshot-not-current"))
        return None

    # Leading.

    def take(self, order: CutOrder) -> None:
        """Begin a snapshot, or give the refusal."""
        if not (verdict := self.judge(order.name, order.kind)).ok:
            order.then(verdict)
            return
        self._order, self._was_primary = order, self._volume.is_primary
        self._until_s, self._snapshot = self._volume.now + TAKE_S, None
        self._procedure.start(self._lead(order))

    def release(self, name: str, then: Callable[[Verdict], None] | None) -> None:
        """Let the snapshot that waits be cut, with a new verdict for `then`. None cancels it."""
        order = self._order
        if order is None or not order.waits or order.name != name:
            if then is not None:
                then(refused("SNAPSHOT_FAILED", self._volume.reason("snapshot-too-slow")))
        elif then is None:
            self._abort(reason("snapshot-too-slow"))
        else:
            order.waits, order.then = False, then

    def _lead(self, order: CutOrder) -> Steps:
        volume = self._volume
        if self._was_primary:
            yield from self._hold()
        if order.waits:
            answer, order.then = order.then, lambda _verdict: None
            self._until_s = min(self._until_s, volume.now + HOLD_S)
            answer(granted())
            yield lambda: not order.waits
        if not self._was_primary and (refusal := self._refusal_as_secondary()) is not None:
            self._end(refusal)
            return
        assert self._writes.drained, "cut rule: a request is in flight"
        self._until_s = volume.now + TAKE_S
        snapshot = self._snapshot = Snapshot(
            volume.random_id(),
            self._exchange.next_order(),
            order.name,
            order.kind,
            self._time_for(order.name),
            self._sizes.served_bytes,
        )
        answered, connection = self._ask_peer(snapshot)
        has_follower_cut = self._ask_follower(snapshot)
        stored: Awaited[str] = Awaited()
        self._keeper.cut(snapshot, stored.set)
        yield stored
        self._on_stored(snapshot, stored.value)
        self._writes.freezes.thaw(_FREEZE)
        yield lambda: answered() or not connection()
        yield has_follower_cut
        if self._was_primary and not answered():
            # Only a member's word, or its removal, shows that no other node has become primary.
            yield self._flush()
        yield lambda: not volume.unconfirmed_peers
        self._end(self._verdict(snapshot, stored.value, answered))

    def _time_for(self, name: str) -> int:
        """Return the time for a new snapshot, which is later than that of a lost one of its name.

        A peer may bring that one back, and in every release the later time keeps the name.
        """
        deleted = self._exchange.known_deleted()
        marked = (each.snapshot for each in self._keeper.index.bookmarks)
        lost = (each for each in marked if name and each.name == name and each.id not in deleted)
        return max([self._volume.wall_clock_s, *(each.made_at_s + 1 for each in lost)])

    def _on_stored(self, snapshot: Snapshot, error: str) -> None:
        # The wait after failed fetches grows to an hour. An operator who has removed their cause
        # ends it by taking a snapshot.
        if snapshot.kind == OPERATOR and not error:
            self._exchange.retry_now()

    def _hold(self) -> Steps:
        """Hold new requests at a moment at which every member has every completed write."""
        volume, until_s = self._volume, self._until_s
        while True:
            # This takes the long part of both syncs out of the clients' pause.
            yield self._flush()
            self._until_s = min(until_s, volume.now + HOLD_S)
            self._writes.freezes.freeze(_FREEZE)
            yield lambda: self._writes.drained or not self._is_settled()
            if self._is_settled():
                return
            self._writes.freezes.thaw(_FREEZE)
            self._until_s, since_s = until_s, volume.now
            yield lambda: volume.now > since_s and not volume.is_changing_generation  # noqa: B023

    def _is_settled(self) -> bool:
        volume = self._volume
        is_whole = all(peer.is_established for peer in volume.named())
        return is_whole and not volume.is_changing_generation

    def _flush(self) -> Awaited[None]:
        flushed: Awaited[None] = Awaited()
        self._writes.barrier(Waiter.FLUSH, flushed.end)
        return flushed

    def _ask_peer(self, snapshot: Snapshot) -> tuple[Awaited[str], Callable[[], bool]]:
        """Send CUT if the peer is in sync. Return its answer, and whether that can still come."""
        peer, self._answer = self._exchange.peer, Awaited()
        if (newcomer := self._equal_newcomer()) is not None:
            newcomer.send_control(Type.CUT, asdict(snapshot) | {"newcomer": True})
        if peer is None or not peer.is_established or self._exchange.is_peer_old:
            return self._answer, bool
        peer.send_control(Type.CUT, asdict(snapshot))
        number = peer.connection_number
        return self._answer, lambda: peer.connection_number == number

    def _ask_follower(self, snapshot: Snapshot) -> Callable[[], bool]:
        """Send CUT to a follower in sync. Return a test of whether its answer is no longer due."""
        follower = self._follower = self._volume.third
        answer = self._followers_answer = Awaited()
        if follower is None or not follower.is_established:
            return lambda: True
        follower.send_control(Type.CUT, asdict(snapshot))
        number = follower.connection_number
        return lambda: answer() or follower.connection_number != number

    def _equal_newcomer(self) -> Peer | None:
        """Return a newcomer whose stream leads to this replica's content. No cut waits for it."""
        extra = self._volume.extra
        if extra is None or extra.source is None or self._exchange.of_extra is None:
            return None
        if extra is self._volume.third:
            return None  # it fetches snapshots once it is in sync
        if extra.source.zeroed_chunks:
            return None  # its snapshots would have zeroes for lost blocks, as good data
        return extra if extra.source.is_complete else None

    def on_answer(self, peer: Peer, fields: Fields) -> None:
        """Handle CUT_ANSWER."""
        snapshot_id, error = fields.number("id"), fields.text("error")
        if self._snapshot is None or self._snapshot.id != snapshot_id:
            return
        if peer is self._follower:
            self._followers_answer.set(error)
        if not peer.is_extra:
            self._answer.set(error)

    def _verdict(self, snapshot: Snapshot, error: str, answered: Awaited[str]) -> Verdict:
        volume, peer, name = self._volume, self._exchange.peer, snapshot.name
        is_there = answered() and not answered.value
        if error and not is_there:
            return refused("SNAPSHOT_FAILED", volume.reason("snapshot-not-stored", error=error))
        if peer is None or (is_there and not error):
            return granted()
        lacking, why = volume.node, quoted(error)
        if not error:
            lacking = peer.name
            why = quoted(answered.value) if answered() else peer.reason("cut-missed")
        return granted(volume.reason("snapshot-on-one-node", name=name, lacking=lacking, why=why))

    def _end(self, verdict: Verdict) -> None:
        order, self._order = self._order, None
        assert order is not None
        self._writes.freezes.thaw(_FREEZE)
        if self._snapshot is not None and order.name:
            if verdict.ok:
                self._volume.emit("SNAPSHOT_TAKEN", name=order.name, kind=order.kind)
                verdict = replace(verdict, snapshot_id=self._snapshot.id)
            else:
                self._exchange.delete(self._snapshot.id)
        order.then(verdict)

    def _abort(self, cause: Reason) -> None:
        self._procedure.abort()
        self._end(refused("SNAPSHOT_FAILED", self._volume.reason("not-taken", cause=cause)))

    def poll(self) -> None:
        volume, exchange = self._volume, self._exchange
        if self._order is not None:
            is_leaving = volume.is_changing_role and self._snapshot is None
            if volume.failed or volume.is_primary != self._was_primary or is_leaving:
                self._abort(volume.reason("role-has-changed"))
            elif volume.now > self._until_s:
                self._abort(reason("snapshot-too-slow"))
        elif volume.now >= self._anchor_at_s and exchange.is_current:
            assert exchange.peer is not None
            is_leader = volume.is_primary or volume.record.node_id < exchange.peer.node_id
            is_needed = exchange.needs_anchor or exchange.theirs.needs_anchor
            if exchange.of_extra is not None and self._equal_newcomer() is not None:
                is_needed |= exchange.of_extra.needs_anchor
            is_needed |= exchange.of_third.needs_anchor
            if is_needed and is_leader and self.judge("", ANCHOR).ok:
                self.take(CutOrder("", ANCHOR, self._on_anchored))
        self._procedure.advance()

    def _on_anchored(self, _verdict: Verdict) -> None:
        self._anchor_at_s = self._volume.now + ANCHOR_INTERVAL_S

    # Following.

    def on_cut(self, peer: Peer, fields: Fields) -> None:
        """Handle CUT, in its place in the stream. Raises `PeerError`."""
        volume, snapshot = self._volume, snapshot_from(fields)
        connection = peer.connection_number

        def stored(error: str) -> None:
            self._on_stored(snapshot, error)
            if error and snapshot.name:
                volume.emit("SNAPSHOT_MISSED", name=snapshot.name, error=error)
            elif snapshot.name:
                volume.emit("SNAPSHOT_TAKEN", name=snapshot.name, kind=snapshot.kind)
            if peer.connection_number == connection:
                peer.send_control(Type.CUT_ANSWER, {"id": snapshot.id, "error": error[:400]})

        is_newcomer = fields.has("newcomer") and fields.flag("newcomer")
        is_copied = peer.is_established or (is_newcomer and peer.phase is Phase.TARGET)
        is_equal = is_copied and self._receiver_of(peer).has_applied_all
        is_passive = not (volume.is_primary or volume.role_task is not None)
        if is_equal and is_passive and snapshot.size_bytes <= volume.size_bytes:
            self._keeper.cut(snapshot, stored)
        else:
            stored(volume.reason("role-has-changed").why)
