"""A volume's timers: timeouts, pings, peer loss, background syncs and intent checkpoints.

`Timers.tick` is called several times a second and compares timestamps. It never sleeps and owns no
real timer.
"""

from __future__ import annotations

import math

from repl.core.membership.connect import Session
from repl.core.model.states import Phase
from repl.core.parts import Parts
from repl.core.stalls import paused_on, why_stalled
from repl.core.state import events

#: A receiver syncs the frames it has applied at least this often, even without a SYNC request.
WATERMARK_INTERVAL_S = 5.0
#: A dozing volume does its housekeeping this often. Whatever has a deadline runs at every tick.
HOUSEKEEPING_INTERVAL_S = 1.0
#: A volume dozes only with a lease and a ping interval at least this long. Its ticks are then far
#: enough apart for no ping to be late.
DOZING_LEASE_S_MIN = 2.0
DOZING_PING_S_MIN = 1.0


class Timers:
    """The periodic work of one volume."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._volume = parts.state
        self._synced_at_s = self._housekept_s = parts.state.now
        #: Whether the last tick found the volume idle, with each peer's last word fresh.
        self.is_dozing = False

    def on_synced(self) -> None:
        """Record that a sync of the backing has ended."""
        self._synced_at_s = self._volume.now

    def tick(self, is_quiet: bool) -> None:
        """Run everything that is due at `VolumeState.now`. `is_quiet` allows dozing."""
        parts, now = self._parts, self._volume.now
        self.is_dozing = is_quiet and self._may_doze()
        keeps_house = not self.is_dozing or now - self._housekept_s >= HOUSEKEEPING_INTERVAL_S
        parts.process_pause.tick()
        for feature in parts.features:
            feature.watch()
        parts.lease.tick()
        for session in parts.sessions.values():
            self._tick_peer(session)
        if keeps_house:
            for feature in parts.features:
                feature.tick_before_losses()
        parts.generations.look_for_losses()
        if parts.failover is not None:
            parts.failover.tick()
        if keeps_house:
            self._housekept_s = now
            self._keep_house()

    def _may_doze(self) -> bool:
        parts, volume = self._parts, self._volume
        fresh_s = 1.5 * volume.timeouts.ping_interval_s
        if volume.timeouts.ping_interval_s < DOZING_PING_S_MIN:
            return False
        if volume.is_changing_role or any(feature.prevents_dozing for feature in parts.features):
            return False
        for peer in volume.peers.values():
            lease_s = min(volume.lease.length_s or math.inf, peer.terms.lease_s or math.inf)
            is_fresh = volume.now - peer.heard_s < min(fresh_s, lease_s / 2)
            if not (peer.is_established and is_fresh and lease_s >= DOZING_LEASE_S_MIN):
                return False
        return True

    def _keep_house(self) -> None:
        parts = self._parts
        if parts.failover is not None and parts.readiness is not None:
            parts.readiness.tick()
        parts.checkpoints.tick()
        parts.pinning.tick()
        parts.eagerness.tick()
        for feature in parts.features:
            feature.tick()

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
        if (
            now - peer.live.pinged_s >= timeouts.ping_interval_s
            and not self._volume.lease.is_resting
        ):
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
