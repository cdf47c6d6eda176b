"""The replies to finished writes and flushes, and what must be durable before one may leave.

A write is acknowledged only under a generation whose `answered` mark is durable. The mark records
that writes may have been acknowledged under that generation. If the replicas diverge, generations
without the mark can be discarded without an operator.

A write is also synced locally first if a member's copy of it cannot be counted on.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from repl.core.model.outbox import Op
from repl.core.model.record import VolumeRecord
from repl.core.state.durability import Waiter
from repl.core.state.volume_state import Peer, VolumeState

#: Above every sequence number. In `recovering_members`: the end of the resync is not sent yet.
_END_NOT_SENT: Final = 1 << 62


class Replies:
    """The finished requests of a volume that have not had their reply yet."""

    def __init__(self, volume: VolumeState) -> None:
        self._volume = volume
        #: All clients were disconnected. Their requests in flight finish, but get no reply.
        self.are_suppressed = False
        #: The requests that wait for a sync, in arrival order.
        self.syncing: dict[Op, None] = {}
        #: The requests that wait until `_may_acknowledge` allows their reply.
        self.held: list[Op] = []
        #: A peer disconnected that may hold the only durable copy of the writes in `held`. They
        #: must be synced locally before they are acknowledged.
        self._must_sync_held = False
        #: Members that are still recovering from a power loss or a resync. If this node lost power
        #: now, its replica would overwrite theirs, so each write is synced locally before it is
        #: acknowledged. Maps the peer's name to a sequence number; an ACK above it proves that the
        #: peer has stored the end of its recovery.
        self.recovering_members: dict[str, int] = {}
        #: The id of the generation that this process marked `answered`, until the first reply under
        #: it is sent. Otherwise 0.
        self.marked_ahead = 0
        #: The number of pending commits that remove such a mark.
        self.mark_removals_pending = 0
        #: Cache for `_may_acknowledge`: the record in memory, the stored record, and the result.
        self._judged: tuple[VolumeRecord | None, VolumeRecord | None, bool] = (None, None, False)
        #: Incremented by `abandon`, so that late callbacks for abandoned requests do nothing.
        self._epoch = 0

    @property
    def are_immediate(self) -> bool:
        """Whether the generation allows a reply without any further step, as the lane needs."""
        return self._may_acknowledge() and not (self.marked_ahead or self.held)

    def reply(self, op: Op, waiter: Waiter = Waiter.WRITE) -> None:
        """Reply to a finished request, now or as soon as `_may_acknowledge` allows it."""
        if self.are_suppressed:
            self._volume.outbox.forget.append(op)
            return
        if self._may_acknowledge() or (waiter is Waiter.FLUSH and self._set_is_stored()):
            self._volume.outbox.replies.append(op)
            return
        self.held.append(op)
        if len(self.held) == 1 and not self._volume.unconfirmed_peers:
            # During revalidation after a process pause, leave this to `reply_to_waiting`. The
            # generation may have been superseded, and can be discarded only while it is unmarked.
            self.mark_answered()

    def defer(self, op: Op, waiter: Waiter) -> Callable[[], None]:
        """Let a reply wait for a sync. Return the function to call when that sync has ended."""
        self.syncing[op] = None
        epoch = self._epoch

        def on_synced() -> None:
            if epoch == self._epoch:
                del self.syncing[op]
                self.reply(op, waiter)

        return on_synced

    def reply_synced(self, op: Op) -> None:
        """Reply to a complete write once it is durable on the local disk."""
        self._volume.syncs.request(self.defer(op, Waiter.WRITE))

    def reply_to_waiting(self) -> None:
        """Send the replies that waited for the mark or a revalidation, if they may leave now."""
        if not self.held or self._volume.unconfirmed_peers:
            return
        if not self._may_acknowledge():
            self.mark_answered()  # a new generation was created meanwhile, and needs its mark
            return
        must_sync = self._must_sync_held or bool(self.recovering_members)
        self._must_sync_held = False
        released = self.held
        self.held = []
        if must_sync:
            for op in released:
                self.reply_synced(op)
        else:
            self._volume.outbox.replies += released

    def suppress(self) -> None:
        """Suppress the replies to all requests in flight, because their clients were closed.

        A generation that is created only to finish those requests is then never marked `answered`.
        """
        self.are_suppressed = True
        self._volume.outbox.forget += self.held
        self.held.clear()
        self.remove_mark()

    def allow(self) -> None:
        """End `suppress`. No request of the closed clients may be left."""
        self.are_suppressed = False

    def abandon(self) -> list[Op]:
        """Drop all waiting requests without a reply, and return them."""
        dropped = [*self.held, *self.syncing]
        self.held.clear()
        self.syncing.clear()
        self.allow()
        self._epoch += 1
        return dropped

    # The `answered` mark.

    def _set_is_stored(self) -> bool:
        """Return whether the current generation is stored and no revalidation is pending.

        That suffices to reply to a flush, without the `answered` mark. A member that is promoted in
        this node's place has every write that the flush covers.
        """
        stored = self._volume.commits.stored
        record = self._volume.record
        is_stored = stored.generation.id == record.generation.id and is_announced(record)
        return is_stored and not self._volume.unconfirmed_peers

    def _may_acknowledge(self) -> bool:
        """Return whether writes may be acknowledged now.

        The current generation, with its in-sync set and its `answered` mark, must be durable (see
        the peer-loss rule). No revalidation after a process pause may be pending.
        """
        volume = self._volume
        if volume.unconfirmed_peers:
            return False
        record = volume.record
        stored = volume.commits.stored
        if record is not self._judged[0] or stored is not self._judged[1]:
            # Both records are immutable, so the result holds until one of them is replaced.
            generation = stored.generation
            # A pending commit that removes the mark may already have reached the disk.
            answered = generation.answered and not self.mark_removals_pending
            answered = answered and generation.id == record.generation.id
            self._judged = record, stored, answered and is_announced(record)
        return self._judged[2]

    def mark_answered(self) -> None:
        """Store the current generation's `answered` mark, then send the replies that wait for it.

        While this node revalidates its peers after a process pause, it neither replies nor marks a
        generation.
        """
        record = self._volume.record
        if self._volume.unconfirmed_peers:
            return  # `reply_to_waiting` retries after the revalidation
        if not is_announced(record):
            return  # or after the last confirmation
        if not record.generation.answered:
            self._volume.change_record(self._volume.record.set_answered(True))
            self.marked_ahead = record.generation.id
        self._volume.commits.request(self.reply_to_waiting)

    def on_created_with_mark(self) -> None:
        """Record that the current generation was created `answered`, ahead of its first reply."""
        self.marked_ahead = self._volume.record.generation.id

    def make_mark_final(self) -> None:
        """Keep a stored `answered` mark for good, because a reply is about to leave under it."""
        stored = self._volume.commits.stored.generation
        if stored.answered and stored.id == self.marked_ahead:
            self.marked_ahead = 0

    def remove_mark(self) -> None:
        """Remove the `answered` mark if this process set it and has sent no reply under it.

        Call this when replies are no longer allowed. Without the mark, this node can still discard
        its generation in favour of a peer that was promoted in its place.
        """
        volume = self._volume
        if self.marked_ahead and self.marked_ahead == volume.record.generation.id:
            self.marked_ahead = 0
            self.mark_removals_pending += 1
            volume.change_record(volume.record.set_answered(False))
            volume.commits.request(self._mark_removed)

    def _mark_removed(self) -> None:
        self.mark_removals_pending -= 1
        self._judged = (None, None, False)

    # Members whose copy of a write cannot be counted on.

    def on_recovery_started(self, peer: Peer) -> None:
        """Sync each write locally before it is acknowledged, until this member has recovered."""
        self.recovering_members[peer.name] = _END_NOT_SENT

    def on_recovery_end_sent(self, peer: Peer) -> None:
        """Let the ACK of the next frame end those syncs.

        The peer has not stored the end of its recovery yet, but will before it applies that frame.
        """
        if peer.name in self.recovering_members:
            self.recovering_members[peer.name] = peer.sent_seq

    def on_applied(self, peer: Peer, seq: int) -> None:
        """End those syncs if frame `seq`, which the peer has applied, follows its recovery."""
        if seq > self.recovering_members.get(peer.name, _END_NOT_SENT):
            self.on_recovery_ended(peer)

    def on_recovery_ended(self, peer: Peer) -> None:
        """End those syncs, because the peer has recovered or is no longer a member."""
        self.recovering_members.pop(peer.name, 0)

    def on_peer_lost(self, peer: Peer) -> None:
        """Require a local sync before the held replies, whose writes this peer may lose."""
        self.on_recovery_ended(peer)
        self._must_sync_held = bool(self.held)


def is_announced(record: VolumeRecord) -> bool:
    """Return whether the announcement rule allows replies under the current generation.

    Beside a follower, a generation can begin while requests are in flight. A replica's ACK then
    does not show that it has stored the generation, so only its confirmation counts.
    """
    if not any(entry.follower for entry in record.lineage[:2]):
        return True
    current = record.generation
    confirmed = {known.node_id for known in record.peers if known.base_from == current.id}
    return confirmed.issuperset({*current.named} - {record.node_id})
