"""Clearing of write intents on a primary: at checkpoints, and when intent slots run short.

An intent may be cleared only when its writes are durable on every member, and are marked in the
dirty bitmap of every other peer. See `docs/internals/write-intents.md`.
"""

from __future__ import annotations

from collections.abc import Callable

from repl.core.model.states import Phase
from repl.core.replication.writes import ClientWrites
from repl.core.state.durability import Barrier, Waiter
from repl.core.state.volume_state import Peer, VolumeState

#: The interval between checkpoints, which clear the write intents of idle extents.
CHECKPOINT_INTERVAL_S = 2.0
#: While regions are wider than an extent, only one in this many checkpoints runs. Scattered writes
#: take longer to return to a region.
WIDE_CHECKPOINT_ONE_IN = 15


class Checkpoints:
    """The clearing of one volume's write intents. At most one round runs at a time."""

    def __init__(self, volume: VolumeState, writes: ClientWrites) -> None:
        self._volume = volume
        self._writes = writes
        self._checkpoint_at_s = volume.now + CHECKPOINT_INTERVAL_S
        self._checkpointing = False
        #: The barrier that `free_slots` is waiting for, if any.
        self._slots_barrier: Barrier | None = None
        #: The number of the last write when the previous checkpoint was due. An extent that has not
        #: been written since is idle.
        self._idle_number = 0
        #: By peer: the connection and its last frame at that time.
        self._idle_frames: dict[str, tuple[int, int]] = {}
        self._skipped = 0

    def tick(self) -> None:
        """Free intent slots if they run short, and start a checkpoint if one is due."""
        volume = self._volume
        if self._slots_barrier is not None:
            self._pass_hung_targets(self._slots_barrier)
        if volume.intents.crowded:
            self.free_slots()
        volume.limit_width()
        if volume.now < self._checkpoint_at_s:
            return
        self._checkpoint_at_s = volume.now + CHECKPOINT_INTERVAL_S
        volume.intents.age()
        is_wide = volume.intents.doublings and volume.intents.may_widen
        # At rest, the ticks are already as far apart as the checkpoints of wide regions.
        may_skip = is_wide and not volume.lease.is_resting
        self._skipped = (self._skipped + 1) % WIDE_CHECKPOINT_ONE_IN if may_skip else 0
        if not self._skipped:
            volume.intents.narrow()
            self._checkpoint()

    def abort(self) -> None:
        """Abandon the current checkpoint, whose barrier will never complete, so another can run."""
        self._checkpointing, self._slots_barrier = False, None

    def _checkpoint(self) -> None:
        """Clear the intents of idle extents once their data is durable here and on all members.

        Extents written since the previous checkpoint stay hot, because clearing them would cost
        their next write a commit. If there is no idle or suspect extent, nothing is synced.
        """
        volume, intents = self._volume, self._volume.intents
        if (
            volume.is_changing_generation
            or self._checkpointing
            or not volume.is_primary
            or volume.failed
        ):
            return
        if not self._no_resync_runs():
            return
        if intents.doublings and not intents.may_widen:
            volume.lane.recall()
            writes = self._writes.in_flight.values()
            intents.reset_width(
                [(w.number, w.intent_offset, w.intent_bytes) for w in writes if w.intent_bytes]
            )
        number, self._idle_number = self._idle_number, self._writes.written_number
        clear_on_peers = [self.begin_on(peer) for peer in volume.named()]
        if not (intents.suspect.count or intents.any_ended(number)):
            return
        self._checkpointing = True
        generation = volume.record.generation.id
        self._writes.barrier(
            Waiter.CHECKPOINT, lambda: self._checkpoint_durable(number, generation, clear_on_peers)
        )

    def _no_resync_runs(self) -> bool:
        """Return whether all members are established and no other peer may be resyncing.

        A checkpoint must wait otherwise. A resync clears dirty bits as it goes, and clears the
        suspect intents itself when it ends.
        """
        return all(
            peer.is_established if peer.is_member else peer.phase in (Phase.DOWN, Phase.SPLIT_BRAIN)
            for peer in self._volume.peers.values()
        )

    def begin_on(self, peer: Peer) -> Callable[[], None]:
        """Mark a checkpoint in the peer's stream, and return a callback that sends CLEAR_INTENTS.

        The callback covers the frames sent before the previous checkpoint. It does nothing once
        this connection has ended.
        """
        connection, seq = self._idle_frames.get(peer.name, (0, 0))
        idle_seq = seq if connection == peer.connection_number else 0
        self._idle_frames[peer.name] = peer.connection_number, peer.sent_seq
        return peer.on_this_connection(lambda: peer.send_clear_intents(idle_seq))

    def _checkpoint_durable(
        self, number: int, generation: int, clear_on_peers: list[Callable[[], None]]
    ) -> None:
        volume = self._volume
        self._checkpointing = False
        if not volume.is_primary or volume.record.generation.id != generation:
            return
        if not self._no_resync_runs():
            return
        outside = [peer for peer in volume.peers.values() if not peer.is_member]
        for peer in outside:
            # Dirty bits take over from the intents. The commit stores them before it clears any.
            peer.mark_intents_in(volume.maps.dirty[peer.name], hot=False)
        volume.intents.clear_suspects()
        cleared = volume.intents.clear_up_to(number)
        volume.hooks.before_intents_clear()
        for clear in clear_on_peers:
            clear()
        self._cleared(cleared, with_maps=bool(outside))

    def clear_all(self) -> None:
        """Clear the write intents here and on the peers, provided that all peers are established.

        All writes must already be durable here and on every established member.
        """
        if all(peer.is_established for peer in self._volume.peers.values()):
            self._volume.intents.clear_suspects()
            self._volume.hooks.before_intents_clear()
            receivers = [each for each in self._volume.others() if each.is_established]
            if self._volume.intents.clear_up_to(self._writes.number):
                for peer in receivers:
                    peer.send_clear_intents(peer.sent_seq)
            for peer in receivers:
                # Both nodes sample the last writes when they clear these intents.
                if peer.keeps_log:
                    peer.unpinned.forget(peer.sent_seq)
                    peer.begin_report(peer.sent_seq, 0)()

    # Freeing intent slots.

    @property
    def are_slots_due(self) -> bool:
        """Whether intent slots run short, and none are being freed yet."""
        intents = self._volume.intents
        return intents.crowded and not (self._checkpointing or intents.clearing)

    def free_slots(self) -> None:
        """Free intent slots by clearing the least recently written hot extents.

        Clients wait for this. So unlike a checkpoint, it does not wait for a resync, a generation
        change or a disconnected member. That is safe because each write that a peer lacks or could
        lose is either in its dirty bitmap, or is made durable on the peer first. A single commit
        stores the bitmap and clears the intents.

        Suspect intents stay. The end of the resync, or a checkpoint, clears them.
        """
        volume = self._volume
        if self._checkpointing or volume.intents.clearing or not volume.is_primary or volume.failed:
            return
        number = self._writes.written_number
        if not volume.intents.any_ended(number):
            return
        self._checkpointing = True
        awaited = [each for each in volume.others() if each.is_named or not each.is_extra]
        mirrors = [peer for peer in awaited if peer.mirroring]
        clear_on_peers = [self._clear_on_peer_later(peer) for peer in mirrors]
        barrier = self._slots_barrier = Barrier(
            {peer.name for peer in mirrors},
            Waiter.CHECKPOINT,
            lambda: self._slots_durable(number, clear_on_peers),
        )
        for peer in mirrors:
            peer.require_durable(barrier, established=False)
        self._pass_hung_targets(barrier)
        volume.syncs.request(barrier.local_done)

    def _pass_hung_targets(self, barrier: Barrier) -> None:
        """Stop waiting for a non-member resync target whose sync exceeds `peer_timeout_s`.

        Its disk must not block clients. Its unsynced writes go into the dirty bitmap instead.
        """
        volume = self._volume
        for peer in volume.peers.values():
            since_s, source = peer.live.unsynced_since_s, peer.source
            if (
                peer.name in barrier.peers
                and peer.phase is Phase.SOURCE
                and not peer.is_member
                and source is not None
                and since_s is not None
                and volume.now - since_s >= volume.timeouts.peer_timeout_s
            ):
                source.keep_marked()
                barrier.peer_done(peer.name)

    def _clear_on_peer_later(self, peer: Peer) -> Callable[[], None]:
        seq = peer.sent_seq

        def send() -> None:
            # A write that waits for free space here is not durable. Both nodes keep its intent.
            if peer.is_established and not self._volume.full:
                peer.send_clear_intents(seq)

        return peer.on_this_connection(send)

    def _slots_durable(self, number: int, clear_on_peers: list[Callable[[], None]]) -> None:
        volume, intents = self._volume, self._volume.intents
        self._checkpointing, self._slots_barrier = False, None
        if not volume.is_primary:
            return
        # Free enough slots for the first waiting write. If it needs more than the limit, free all
        # that can be freed; it is then admitted beyond the limit.
        wanted = min(self._writes.slots.wanted, intents.limit)
        cleared = intents.free_slots(number, min(intents.limit // 2, intents.limit - wanted))
        volume.hooks.before_intents_clear()
        for clear in clear_on_peers:
            clear()
        self._cleared(cleared, with_maps=True)

    def _cleared(self, extents: int, *, with_maps: bool) -> None:
        """Commit `extents` intents that were cleared in memory, then admit waiting writes.

        Their slots count as free only when the commit is durable.
        """
        volume, intents = self._volume, self._volume.intents
        intents.clearing += extents

        def stored() -> None:
            intents.clearing -= extents
            self._writes.on_slots_freed()

        volume.commits.request(stored, with_maps=with_maps)
