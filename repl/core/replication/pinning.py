"""Rounds of pinning: keep evidence of the newest durable writes, and report it to the peer.

A round begins with a sync of the backing, and ends with a commit that pins some of the last writes.
Only then does the peer get a report (PINNED), and forget those writes. So a backing that is put
back to an older state either fails the check at the next start, or lacks only writes that the peer
remembers. See "Exact recovery" in `docs/internals/resync.md`.
"""

from __future__ import annotations

from collections.abc import Callable

from repl.core.replication.receiver import Receiver
from repl.core.replication.writes import ClientWrites
from repl.core.state.volume_state import Peer, VolumeState

#: The shortest time between two rounds. Each costs a commit, and so does a write to a pin.
ROUND_INTERVAL_S = 2.0
#: The same while no block with data is pinned.
URGENT_INTERVAL_S = 0.2
#: While more than this is hot, the primary does not wait for a client's flush. It syncs for a round
#: after `ROUND_WRITES` writes. That bounds what its crash leaves to compare.
SPREAD_BYTES = 256 << 20
ROUND_WRITES = 4096


class Pinning:
    """The rounds of one volume. `receiver_of` gives the current receiver of a peer's stream."""

    def __init__(
        self, volume: VolumeState, writes: ClientWrites, receiver_of: Callable[[Peer], Receiver]
    ) -> None:
        self._volume = volume
        self._writes = writes
        self._receiver_of = receiver_of
        self._began_s = volume.now - ROUND_INTERVAL_S
        #: `Pins.writes` at the last tick, and since when it has had that value.
        self._seen = 0
        self._seen_s = volume.now
        #: At the start of the last round: the third replica's connection, the last frame sent on
        #: it, and the number of the last write.
        self._third_position = (0, 0, 0)

    def tick(self) -> None:
        """Request a sync if a round is due, and clients have gone quiet or written much."""
        volume = self._volume
        if volume.commits.pins.writes != self._seen:
            self._seen, self._seen_s = volume.commits.pins.writes, volume.now
        is_quiet = volume.now - self._seen_s >= ROUND_INTERVAL_S / 2
        if (
            self.is_round_due()
            and (is_quiet or self._has_many_writes())
            and not volume.syncs.is_running
        ):
            volume.syncs.request_background()
            for receiver in map(self._receiver_of, volume.peers.values()):
                if receiver.unsynced:
                    receiver.sync()  # so that the same sync moves the durable watermark

    def _has_many_writes(self) -> bool:
        volume, intents = self._volume, self._volume.intents
        is_wide = intents.doublings > 0 or len(intents.hot) << intents.shift > SPREAD_BYTES
        return is_wide and volume.is_primary and volume.commits.pins.writes >= ROUND_WRITES

    def is_round_due(self) -> bool:
        """Return whether the next sync would begin a round."""
        volume, pins = self._volume, self._volume.commits.pins
        if not pins.writes or volume.abandoned_writes or volume.record.clean:
            return False
        waited_s = volume.now - self._began_s
        if waited_s < URGENT_INTERVAL_S:
            return False
        return waited_s >= ROUND_INTERVAL_S or self._has_many_writes() or not pins.has_data

    def on_sync_begins(self) -> None:
        """Begin a round with the sync that is being issued, if one is due."""
        if self.is_round_due():
            self._begin()

    def _begin(self) -> None:
        volume = self._volume
        self._began_s = volume.now
        volume.commits.pins.begin_round(self._writes.applying)
        reports = [
            peer.begin_report(self._writes.written_seq(peer), self._receiver_of(peer).queued_seq)
            for peer in volume.peers.values()
            if peer.keeps_log
        ]
        if volume.third is not None and volume.third.keeps_log:
            reports.append(volume.third.begin_report(self._written_seq(volume.third), 0))
        volume.syncs.join(lambda: self._on_synced(reports))

    def _written_seq(self, third: Peer) -> int:
        """Return a frame up to which all writes to the third replica are in the local backing."""
        connection, seq, number = self._third_position
        self._third_position = (third.connection_number, third.sent_seq, self._writes.number)
        written_number = self._writes.written_number
        if written_number == self._writes.number:
            return third.sent_seq
        return seq if connection == third.connection_number and written_number >= number else 0

    def _on_synced(self, reports: list[Callable[[], None]]) -> None:
        volume = self._volume
        blocks = volume.commits.pins.end_round()

        def on_stored() -> None:
            for report in reports if volume.commits.pins.is_any_stored(blocks) else ():
                report()

        if blocks and not volume.record.clean:
            volume.commits.request(on_stored)
