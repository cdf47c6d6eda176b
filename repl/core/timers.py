"""A volume's timers: timeouts, pings, peer loss, background syncs and intent checkpoints.

`Timers.tick` is called several times a second and compares timestamps. It never sleeps and owns no
real timer.
"""

from __future__ import annotations

from repl.core.membership.connect import Session
from repl.core.model.states import Phase
from repl.core.parts import Parts
from repl.core.stalls import paused_on, why_stalled
from repl.core.state import events

#: A receiver syncs the frames it has applied at least this often, even without a SYNC request.
WATERMARK_INTERVAL_S = 5.0


class Timers:
    """The periodic work of one volume."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._volume = parts.state
        self._synced_at_s = parts.state.now

    def on_synced(self) -> None:
        """Record that a sync of the backing has ended."""
        self._synced_at_s = self._volume.now

    def tick(self) -> None:
        """Run everything that is due at `VolumeState.now`."""
        parts = self._parts
        parts.process_pause.tick()
        parts.examination.tick()
        parts.giving_way.tick()
        parts.slow_peers.tick()
        parts.lease.tick()
        for session in parts.sessions.values():
            self._tick_peer(session)
        parts.growth.tick()
        parts.generations.look_for_losses()
        if parts.failover is not None and parts.readiness is not None:
            parts.failover.tick()
            parts.readiness.tick()
        parts.checkpoints.tick()
        parts.pinning.tick()
        parts.eagerness.tick()
        parts.verification.tick()
        parts.snapshots.tick()

    def _tick_peer(self, session: Session) -> None:
        peer = session.peer
        if peer.phase is Phase.DOWN:
            return
        now, timeouts = self._volume.now, self._volume.timeouts
        outstanding = peer.live.worst(now, timeouts)
        if outstanding.part > 1:
            why = f"it did not answer for {outstanding.for_s:.1f} s: {outstanding.what.why}"
            peer.drop(why, outstanding.ending)
            return
        if peer.live.slowness_changed(now, outstanding):
            self._volume.outbox.changed = True
            events.slowness_changed(peer, outstanding)
        if now - peer.live.pinged_s >= timeouts.ping_interval_s:
            peer.ping()
        if paused_on(peer):
            peer.progress.begin(now)
        else:
            peer.progress.measure(now)
        events.check_resync_stall(peer, why_stalled(peer))
        if peer.phase is Phase.HANDSHAKE and self._volume.is_watched:
            session.send_hello()  # a disk may have recovered
        session.token_renewal.tick()
        if session.split is not None:
            session.split.tick()
        if session.receiver.unsynced and now - self._synced_at_s >= WATERMARK_INTERVAL_S:
            session.receiver.sync()
