"""The read lease: a primary serves reads only while no member can have replaced it.

A write needs no lease, because it waits for every member. A read is local. Without a lease, a
primary that is cut off would return old data after its peer has been promoted. A flush waits for
the lease too, because it is local when nothing is left to sync.

The lease comes from the member. A member is not promoted until its `lease_s` have passed since it
last received a frame (`Peer.promise_ends_s`). So when a member has received a frame that was sent
at time t, the primary may serve reads until t + `lease_s`. The proof is the reply to a ping, or the
ACK of a write, because a ping can queue behind data on a slow link.

Only frames sent after the handshake count. A node that was promoted answers pings too.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from typing import Final, NamedTuple

from repl.core.model.states import AGREED
from repl.core.replication.writes import ClientWrites
from repl.core.state.volume_state import Peer, VolumeState

PINGS_PER_LEASE: Final = 4
#: With three replicas. The lease counts from a ping, so an older one would shorten the head start
#: that the majority rule gives to the secondary.
PING_INTERVAL_MAX_S: Final = 1.0


class _Ping(NamedTuple):
    connection_number: int
    number: int
    #: The last numbered frame before the ping. Any later one was sent after `sent_s`.
    sent_seq: int
    sent_s: float


class Lease:
    """The leases from all members. `always` asks for one even from a peer without an arbiter.

    A secondary keeps its leases too, so that they are valid at once after a promotion. A primary
    keeps one from a newcomer, for the same reason.
    """

    def __init__(self, volume: VolumeState, writes: ClientWrites, *, always: bool) -> None:
        self._volume = volume
        self._writes = writes
        self._always = always
        self._pings: dict[str, deque[_Ping]] = defaultdict(deque)
        self._pinged_s: dict[str, float] = defaultdict(lambda: -math.inf)
        self._ends_s: dict[str, float] = defaultdict(lambda: -math.inf)

    def length_s(self, peer: Peer) -> float:
        """Return the length of the lease that this peer gives."""
        return peer.terms.lease_s or self._volume.lease.length_s

    def has_lapsed(self, peer: Peer) -> bool:
        """Return whether reads need a lease from this peer, and have none."""
        return peer.is_member and self._needs(peer) and self._volume.now > self._ends_s[peer.name]

    def tick(self) -> None:
        """Send the pings that are due, and start the peer-loss rule for reads that wait."""
        volume = self._volume
        for peer in () if volume.lease.is_resting else volume.peers_and_extra():
            if volume.now - self._pinged_s[peer.name] >= self._ping_interval_s(peer):
                self.ping(peer)
        self.update()
        if volume.is_primary and self._writes.awaits_lease:
            for peer in volume.members():
                if self.has_lapsed(peer) and not peer.is_established:
                    peer.note_needed()

    def _ping_interval_s(self, peer: Peer) -> float:
        interval_s = self.length_s(peer) / PINGS_PER_LEASE
        return interval_s if self._volume.third is None else min(interval_s, PING_INTERVAL_MAX_S)

    def ping(self, peer: Peer) -> None:
        """Ask the peer for a renewal, if its handshake has ended in an agreement."""
        if peer.phase in AGREED and self._needs(peer):
            now = self._pinged_s[peer.name] = self._volume.now
            ping = _Ping(peer.connection_number, peer.ping(), peer.sent_seq, now)
            self._pings[peer.name].append(ping)

    def update(self) -> None:
        """Hold or release reads. Call it when a lease may have ended, or the members changed."""
        volume = self._volume
        for peer in volume.peers_and_extra():
            self._renew(peer)
        givers = [peer for peer in volume.members() if self._needs(peer)]
        ends_s = min((self._ends_s[peer.name] for peer in givers), default=math.inf)
        waited, volume.lease.reads_wait = volume.lease.reads_wait, volume.now > ends_s
        volume.lease.ends_s = math.inf if volume.lease.reads_wait else ends_s
        volume.outbox.changed |= waited != volume.lease.reads_wait and not volume.lease.is_resting
        if waited and not volume.lease.reads_wait:
            self._writes.on_lease_renewed()

    def _renew(self, peer: Peer) -> None:
        pings = self._pings[peer.name]
        while pings:
            ping = pings[0]
            if ping.connection_number == peer.connection_number:
                if not (peer.live.has_answered(ping.number) or peer.acked_seq > ping.sent_seq):
                    return
                self._ends_s[peer.name] = ping.sent_s + self.length_s(peer)
            pings.popleft()

    def _needs(self, peer: Peer) -> bool:
        return self._always or bool(peer.terms.shares_arbiter)
