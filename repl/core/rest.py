"""An idle volume rests: both nodes agree to stop their pings, and tick seldom.

Rest grants nothing. The read lease lapses, and a promise still counts from the last frame or later.
It only excuses the peer's silence, and so delays a claim. The supervisor's hint takes that delay
back. See `docs/internals/idle-volumes.md`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from repl.core.failover.automatic import AutomaticFailover
from repl.core.failover.register import READ_INTERVAL_S
from repl.core.model.timeouts import PAUSE_S
from repl.core.parts import Parts
from repl.core.state.volume_state import Peer

#: A node offers to rest when it has had no request and no command for this long.
REST_AFTER_S = 10.0
#: Each tick at rest reads the arbiter's record.
REST_TICK_S: Final = READ_INTERVAL_S
#: A timer may fire this much too early.
EARLY_S: Final = 0.05
#: A ping or a read that is older at a tick ends the rest.
OVERDUE_S: Final = 1.5
#: At rest, only one tick in this time runs all timers.
ROUND_S: Final = 30.0
#: Each node pings this often. The answer dates its last contact, which an operator may be shown.
SLOW_PING_S: Final = 12.0
#: A woken node leaves its peer at least this long to answer, whatever the hint says.
ANSWER_S: Final = 1.0
LEASE_S_MIN: Final = 2.0


class Rest:
    """The rest of one volume. `count_requests` returns a number that each request raises."""

    def __init__(self, parts: Parts, count_requests: Callable[[], int]) -> None:
        self._parts = parts
        self._volume = parts.state
        self._count_requests = count_requests
        #: Whether the peer and the disks answered promptly at the last tick.
        self.is_sound = False
        self._is_allowed = False
        self._requests = 0
        self._busy_s = self._round_s = parts.state.now
        self._woke_s = -math.inf
        #: The connection on which this node has offered to rest, or 0.
        self._offered_on = 0

    @property
    def _peer(self) -> Peer:
        return next(iter(self._volume.peers.values()))

    @property
    def silent_s(self) -> float:
        """How long the peer has been silent, except for a rest."""
        volume = self._volume
        return min((volume.now - peer.heard_s for peer in volume.peers.values()), default=0.0)

    # The supervisor's word.

    def allow(self, is_allowed: bool) -> None:
        """Take whether another volume watches the peer's node and the disks for this one."""
        self._is_allowed = is_allowed
        if not is_allowed:
            self.wake()

    def on_hint(self, silent_s: float) -> None:
        """Wake, because the peer may have been dead for this long."""
        self.wake()
        volume = self._volume
        if volume.lease.is_excused and self._peer.live.received_s < self._woke_s:
            live, earliest_s = self._peer.live, self._woke_s - self._lease_s
            live.presumed_s = min(live.presumed_s, max(earliest_s, volume.now - silent_s))

    # Turns and ticks.

    @property
    def tick_s(self) -> float:
        """The time until the next tick at rest. All volumes tick together, and share a read."""
        return REST_TICK_S - (self._volume.now + EARLY_S) % REST_TICK_S + EARLY_S

    def on_turn(self, gap_s: float) -> float:
        """Begin a turn at rest. Return how much of the gap since the last one was a pause."""
        live, pause_s = self._peer.live, gap_s - REST_TICK_S
        live.rested_s = live.presumed_s = self._volume.now
        if pause_s > PAUSE_S:
            live.rested_s = live.presumed_s = self._volume.now - pause_s  # `excuse` adds it again
            self.wake()
        return pause_s

    def poll(self) -> None:
        """End a turn at rest. Wake if its input has brought work."""
        if not (self._is_unused() and self._is_agreed() and self._is_sound()):
            self.wake()

    def light_tick(self) -> bool:
        """Tick at rest. Return False if all timers must run instead."""
        volume, live, failover = self._volume, self._peer.live, self._parts.failover
        assert isinstance(failover, AutomaticFailover)
        is_silent = live.is_ping_open and volume.now - live.pinged_s > OVERDUE_S
        self._parts.fitness.examination.on_supervisor_heard(failover.arbiter.waited_s)
        if is_silent or failover.arbiter.waited_s > OVERDUE_S or not self._is_calm():
            self.wake()
            return False
        if volume.now - live.pinged_s >= SLOW_PING_S:
            self._peer.ping()
        if not failover.arbiter.waited_s:
            failover.arbiter.refresh()
        if volume.now - self._round_s >= ROUND_S:
            self._round_s = volume.now
            return False
        failover.arbiter.tick()
        return True

    def tick(self) -> None:
        """Offer to rest, withdraw the offer, or begin the rest. Call it before the other timers."""
        volume = self._volume
        if not isinstance(self._parts.failover, AutomaticFailover) or volume.lease.is_resting:
            return
        if volume.lease.is_excused and not self._is_lease_excused():
            volume.lease.is_excused, volume.outbox.changed = False, True
        if self._is_sound() != self.is_sound:
            self.is_sound, volume.outbox.changed = not self.is_sound, True
        if not (self._is_allowed and self.is_sound and self._is_unused() and self._is_calm()):
            self.wake()
        elif volume.now - self._busy_s >= REST_AFTER_S:
            self._offer()

    def _offer(self) -> None:
        volume, peer = self._volume, self._peer
        if self._offered_on != peer.connection_number:
            self._offered_on = peer.connection_number
            peer.send_status({"rests": True})
        elif self._is_agreed() and not volume.lease.reads_wait:
            volume.lease.is_resting = volume.lease.is_excused = True
            volume.hooks.ask_for_polls()
            volume.outbox.changed, self._round_s = True, volume.now

    def wake(self) -> None:
        """End the rest, or the offer of one. The next offer waits for `REST_AFTER_S`."""
        volume = self._volume
        self._busy_s, self._requests = volume.now, self._count_requests()
        offered_on, self._offered_on = self._offered_on, 0
        if offered_on and offered_on == self._peer.connection_number:
            self._peer.send_status({"rests": False})
        if volume.lease.is_resting:
            volume.lease.is_resting, volume.outbox.changed = False, True
            self._woke_s = volume.now
            self._parts.lease.ping(self._peer)

    # The conditions.

    @property
    def _lease_s(self) -> float:
        return min(self._volume.lease.length_s, self._parts.lease.length_s(self._peer))

    def _is_lease_excused(self) -> bool:
        """Whether the lease that has lapsed at rest would still hold if the pings had gone on."""
        volume, peer = self._volume, self._peer
        if peer.live.received_s > self._woke_s and not volume.lease.reads_wait:
            return False
        ends_s = min(peer.heard_s, self._woke_s) + self._parts.lease.length_s(peer)
        return volume.now < max(ends_s, self._woke_s + ANSWER_S)

    def _is_agreed(self) -> bool:
        peer = self._peer
        return peer.status.offers_rest and self._offered_on == peer.connection_number

    def _is_unused(self) -> bool:
        return self._requests == self._count_requests() and not self._parts.writes.pending

    def _is_sound(self) -> bool:
        volume = self._volume
        forwards = self._parts.introduction.forwards
        if len(volume.peers) != 1 or volume.extra is not None or forwards or volume.failed:
            return False
        peer, fitness = self._peer, volume.health.report
        if (
            not (peer.is_established and peer.terms.shares_arbiter)
            or fitness.ailments
            or fitness.wait_s
        ):
            return False
        lease_s = self._lease_s
        return lease_s >= LEASE_S_MIN and volume.now - peer.heard_s < lease_s / 2

    def _is_calm(self) -> bool:
        """Whether nothing runs that needs a timer."""
        parts, volume, peer = self._parts, self._volume, self._peer
        assert isinstance(parts.failover, AutomaticFailover)
        is_changing = volume.is_changing_role or volume.is_changing_generation
        is_held = volume.is_withheld or volume.unconfirmed_peers
        is_working = any(feature.prevents_rest for feature in parts.features)
        is_writing = volume.syncs.is_running or not volume.commits.idle or volume.full
        is_awaited = peer.acked_seq < peer.sent_seq or not peer.confirmed
        is_served = volume.is_primary or peer.status.role == "primary"
        if is_changing or is_held or is_working or is_writing or is_awaited or not is_served:
            return False
        return parts.failover.arbiter.is_settled
