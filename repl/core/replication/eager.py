"""When a primary may write eagerly, that is, without waiting for its member's receipt.

A receipt costs a frame and a wake-up. While little is under write intents, comparing all of that
after a crash is cheap, so the primary does without receipts. **It writes eagerly only while its
stored record says so, and the record says so until each such write is known to the member or has
stored dirty bits.** See "The receipt rule" in `docs/internals/resync.md`.
"""

from __future__ import annotations

from repl.core.replication.writes import ClientWrites
from repl.core.state.volume_state import VolumeState

#: The most that may be under write intents. The primary becomes eager again at half of this.
EAGER_BYTES_MAX = 256 << 20


class Eagerness:
    """The changes of `ClientWrites.is_eager` and of its flag in the volume record."""

    def __init__(self, volume: VolumeState, writes: ClientWrites) -> None:
        self._volume = volume
        self._writes = writes
        #: By peer: the connection and its last frame at the moment when eager writing ended.
        self._last_frames: dict[str, tuple[int, int]] = {}

    def tick(self) -> None:
        """Begin or end eager writing, as the role and the intents require."""
        volume = self._volume
        if volume.record.is_eager:
            self.check()
        elif volume.established_members() and self._suits(EAGER_BYTES_MAX // 2):
            volume.change_record(volume.record.set_eager(True))
            volume.commits.request(self._on_stored)

    def _suits(self, bytes_max: int) -> bool:
        volume = self._volume
        is_serving = volume.is_primary and not volume.record.clean
        return is_serving and volume.maps.intents.set_bytes <= bytes_max

    def _on_stored(self) -> None:
        volume = self._volume
        self._writes.is_eager = volume.record.is_eager and volume.commits.stored.is_eager

    @property
    def is_settled(self) -> bool:
        """Whether `check` would change nothing."""
        if not self._volume.record.is_eager:
            return True
        return self._writes.is_eager and self._suits(EAGER_BYTES_MAX)

    def check(self) -> None:
        """End eager writing if too much is marked. Call it before a commit takes new intents."""
        volume, peers = self._volume, self._volume.peers.values()
        if not volume.record.is_eager or volume.record.clean:
            return
        if self._writes.is_eager:
            if self._suits(EAGER_BYTES_MAX):
                return
            self._writes.is_eager = False
            self._last_frames = {p.name: (p.connection_number, p.sent_seq) for p in peers}
        for peer in peers:
            connection, seq = self._last_frames.get(peer.name, (0, 0))
            if peer.connection_number == connection and peer.acked_seq < seq:
                return
        if volume.commits.stored.is_eager:
            volume.change_record(volume.record.set_eager(False))
            volume.commits.request(with_maps=True)
