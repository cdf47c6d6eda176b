"""A volume's timers: timeouts, pings, peer loss, background syncs and intent checkpoints.

`Upkeep.tick` is called several times a second and compares timestamps. It never sleeps and owns no
real timer. This module also frees intent slots ("room" in identifiers) when they run short.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from repl.core.cluster import identity
from repl.core.model.states import Phase
from repl.core.resync.stalls import held_back
from repl.core.state import events
from repl.core.state.barrier import Barrier, Waiter

if TYPE_CHECKING:
    from repl.core.state.peer import Session
    from repl.core.volume import Volume

#: The interval between checkpoints, which clear the write intents of idle extents.
CHECKPOINT_INTERVAL_S = 2.0
#: A receiver syncs the frames it has applied at least this often, even without a SYNC request.
WATERMARK_INTERVAL_S = 5.0


class Upkeep:
    """The periodic work of one volume."""

    def __init__(self, volume: Volume) -> None:
        self._volume = volume
        self.synced_at_s = volume.now
        self._checkpoint_at_s = volume.now + CHECKPOINT_INTERVAL_S
        self._checkpointing = False
        #: The barrier that `make_room` is waiting for, if any.
        self._room: Barrier | None = None
        #: The number of the last write when the previous checkpoint was due. An extent that has not
        #: been written since is idle.
        self._rested_number = 0

    def checkpoint_given_up(self) -> None:
        """Abandon the current checkpoint, whose barrier will never complete, so another can run."""
        self._checkpointing, self._room = False, None

    def tick(self) -> None:
        """Run everything that is due at `volume.now`."""
        volume = self._volume
        volume.absence.tick()
        for session in volume.sessions.values():
            self._tick_session(session)
        self.look_for_losses()
        if self._room is not None:
            self._pass_hung_targets(self._room)
        if volume.intents.crowded:
            self.make_room()
        if volume.now >= self._checkpoint_at_s:
            self._checkpoint_at_s = volume.now + CHECKPOINT_INTERVAL_S
            self._checkpoint()

    def _tick_session(self, session: Session) -> None:
        if session.phase is Phase.DOWN:
            return
        now, timeouts = self._volume.now, self._volume.timeouts
        debt = session.live.worst(now, timeouts)
        if debt.part > 1:
            session.drop(f"it did not answer for {debt.for_s:.1f} s: {debt.what}")
            return
        if session.live.slowness_changed(now, debt):
            self._volume.outbox.changed = True
            events.slowness_changed(session, debt)
        if now - session.live.pinged_s >= timeouts.ping_interval_s:
            session.ping()
        if held_back(session):
            session.progress.begin(now)
        else:
            session.progress.measure(now)
        events.look_at_copy(session)
        session.token_renewal.tick()
        if session.split is not None:
            session.split.tick()
        if session.receiver.unsynced and now - self.synced_at_s >= WATERMARK_INTERVAL_S:
            session.receiver.sync()

    def look_for_losses(self) -> None:
        """Apply the peer-loss rule: continue without an unresponsive member, if permitted."""
        volume = self._volume
        if not volume.is_primary or volume.changes.busy or volume.failed:
            return
        if volume.absence.doubtful:
            return
        for session in volume.member_sessions():
            if (
                not session.settled
                and session.needed_since_s is not None
                and self._given_up(session)
            ):
                volume.changes.lose_unanswered(session)
                return

    def _given_up(self, session: Session) -> bool:
        """Return whether a member that an acknowledgement waits for has run out of time."""
        timeouts, now = self._volume.timeouts, self._volume.now
        assert session.needed_since_s is not None
        if identity.went_on(session):
            return False
        if session.phase in (Phase.SOURCE_STARTING, Phase.SOURCE, Phase.JOINING):
            # The peer has reconnected and is being resynced. A crash-recovery resync gets an extra
            # `peer_timeout_s`. Resyncing an inconsistent replica may take hours, so that gets no
            # more time than a broken connection.
            limit = timeouts.reconnect_grace_s
            if session.source is None or not session.source.target_is_incomplete:
                limit += timeouts.peer_timeout_s
            return now - session.needed_since_s >= limit
        return now - session.down_since_s >= timeouts.reconnect_grace_s

    def _checkpoint(self) -> None:
        """Clear the intents of idle extents once their data is durable here and on all members.

        Extents written since the previous checkpoint stay hot, because clearing them would cost
        their next write a commit. If there is no idle or suspect extent, nothing is synced.
        """
        volume, intents = self._volume, self._volume.intents
        if volume.changes.busy or self._checkpointing or not volume.is_primary or volume.failed:
            return
        if not self._nothing_is_copied():
            return
        number, self._rested_number = self._rested_number, volume.writes.written_number
        clear_there = [session.rested() for session in volume.member_sessions()]
        if not (intents.suspect or intents.any_rested(number)):
            return
        self._checkpointing = True
        generation = volume.facts.generation.id
        volume.writes.barrier(
            Waiter.UPKEEP, lambda: self._checkpoint_durable(number, generation, clear_there)
        )

    def _nothing_is_copied(self) -> bool:
        """Return whether all members are established and no other peer may be resyncing.

        A checkpoint must wait otherwise. A resync clears dirty bits as it goes, and clears the
        suspect intents itself when it ends.
        """
        return all(
            session.settled if session.is_member else not session.connected or session.split
            for session in self._volume.sessions.values()
        )

    def _checkpoint_durable(
        self, number: int, generation: int, clear_there: list[Callable[[], None]]
    ) -> None:
        volume = self._volume
        self._checkpointing = False
        if not volume.is_primary or volume.facts.generation.id != generation:
            return
        if not self._nothing_is_copied():
            return
        outside = [session for session in volume.sessions.values() if not session.is_member]
        for session in outside:
            # Dirty bits take over from the intents. The commit stores them before it clears any.
            volume.intents.mark_suspects_in(volume.maps.dirty[session.name])
        volume.intents.clear_suspects()
        cleared = volume.intents.clear_up_to(number)
        for clear in clear_there:
            clear()
        self._cleared(cleared, with_maps=bool(outside))

    # Freeing intent slots.

    def make_room(self) -> None:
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
        number = volume.writes.written_number
        if not volume.intents.any_ended(number):
            return
        self._checkpointing = True
        mirrors = [session for session in volume.sessions.values() if session.mirroring]
        clear_there = [self._told_there(session) for session in mirrors]
        barrier = self._room = Barrier(
            {session.name for session in mirrors},
            Waiter.UPKEEP,
            lambda: self._room_durable(number, clear_there),
        )
        for session in mirrors:
            session.require_durable(barrier, settled=False)
        self._pass_hung_targets(barrier)
        volume.syncs.request(barrier.local_done)

    def _pass_hung_targets(self, barrier: Barrier) -> None:
        """Stop waiting for a non-member resync target whose sync exceeds `peer_timeout_s`.

        Its disk must not block clients. Its unsynced writes go into the dirty bitmap instead.
        """
        volume = self._volume
        for session in volume.sessions.values():
            since_s, source = session.live.unsynced_since_s, session.source
            if (
                session.name in barrier.peers
                and session.phase is Phase.SOURCE
                and not session.is_member
                and source is not None
                and since_s is not None
                and volume.now - since_s >= volume.timeouts.peer_timeout_s
            ):
                source.keep_marked()
                barrier.peer_done(session.name)

    def _told_there(self, session: Session) -> Callable[[], None]:
        seq = session.sent_seq

        def tell() -> None:
            # A write that waits for free space here is not durable. Both nodes keep its intent.
            if session.settled and not self._volume.full:
                session.clear_intents_there(seq)

        return session.on_this_connection(tell)

    def _room_durable(self, number: int, clear_there: list[Callable[[], None]]) -> None:
        volume, intents = self._volume, self._volume.intents
        self._checkpointing, self._room = False, None
        if not volume.is_primary:
            return
        # Free enough slots for the first waiting write. If it needs more than the limit, free all
        # that can be freed; it is then admitted beyond the limit.
        wanted = min(volume.writes.room.wanted, intents.limit)
        cleared = intents.make_room(number, min(intents.limit // 2, intents.limit - wanted))
        for clear in clear_there:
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
            volume.writes.room_made()

        volume.commits.request(stored, with_maps=with_maps)
