"""The fields that the parts of fitness share. Lower layers read them as `VolumeState.health`."""

from __future__ import annotations

import math

from repl.core.fitness.disk_watch import STALL_S, DiskWatch
from repl.core.model.fitness import FitnessReport, Withdrawal
from repl.core.state.volume_state import Peer, VolumeState


class FitnessState:
    """The fitness of both nodes. `Health` describes the members that have no comment here."""

    def __init__(self, volume: VolumeState) -> None:
        self._volume = volume
        self.disk = DiskWatch(volume.now)
        self.report = FitnessReport()
        self.disk_trouble = ""
        self.disk_proven_s = -math.inf
        self.thin_full_s = -math.inf
        #: Whether the backing's disk may be over-committed, and `FitnessReport.has_free_space`.
        self.is_thin = False
        self.has_free_space: bool | None = None
        #: Whether the disk keeps corrupting data. See `Corruption`.
        self.corrupts_data = False
        #: By peer: the number of a connection, and the report last received on it.
        self.received: dict[str, tuple[int, FitnessReport]] = {}
        #: Set while this node offers its peer a promotion grant that it has not stored.
        self.withdrawal: Withdrawal | None = None
        #: The peer that this primary last left behind for its slow disk, and until when.
        self.shunned: Peer | None = None
        self.shunned_until_s = -math.inf
        #: By peer: why its standing notice cannot be stored. Its data must wait for that.
        self.unstored_notices: dict[str, str] = {}

    @property
    def disk_wait_s(self) -> float:
        return self.disk.wait_s

    @property
    def is_disk_lagging(self) -> bool:
        return bool(self.disk_trouble) or (self._volume.is_watched and self.disk.wait_s >= STALL_S)

    def report_of(self, peer: Peer) -> FitnessReport | None:
        number, report = self.received.get(peer.name, (0, None))
        return report if number == peer.connection_number else None

    def reports(self) -> list[tuple[str, FitnessReport]]:
        theirs = [(name, self.report_of(peer)) for name, peer in self._volume.peers.items()]
        return [(self._volume.node, self.report), *((name, each) for name, each in theirs if each)]

    def why_unstored(self, peer: Peer) -> str:
        """Return why this node refuses the peer for its standing notice, or ""."""
        takes_data = not self._volume.is_primary and self.withdrawal is None
        return self.unstored_notices.get(peer.name, "") if takes_data else ""

    def is_shunned(self, peer: Peer) -> bool:
        """Return whether this primary refuses the peer's connections because of its slow disk."""
        volume = self._volume
        return volume.is_primary and peer is self.shunned and volume.now < self.shunned_until_s
