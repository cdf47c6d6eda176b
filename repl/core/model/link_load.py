"""What the links to the peers can take without delaying a ping. The data path's `Pacer` reports it.

The core uses it to size the work that it starts by itself: a resync, a repair, the transfer of a
snapshot and a rollback. It guards no data. Without any report, it limits nothing.
"""

from __future__ import annotations

from typing import Final

from repl.core.wire import PAYLOAD_BYTES_MAX

UNLIMITED_BYTES: Final = 1 << 50
#: The smallest piece. A client's write of this size or less is never split.
PIECE_BYTES_MIN: Final = 16 << 10
#: While chunks are small, a resync has at most this many waiting for the link or being read.
SMALL_READS_MAX: Final = 16
#: A link is flooded when more than so many windows, and so many bytes, wait for it.
FLOOD_WINDOWS: Final = 8
FLOOD_BYTES: Final = 1 << 20


class LinkLoad:
    """The last report, for all peers of a volume."""

    def __init__(self) -> None:
        #: How many more bytes of writes may be started before the data path measures again.
        self.credit_bytes = UNLIMITED_BYTES
        #: A rollback waits for more credit. The data path resets this when there is some.
        self.is_awaited = False
        #: The peers whose resync has chunks that wait for the link.
        self.backed_up: set[str] = set()
        #: The peers whose link is far behind. A newcomer's can be: no client waits for it.
        self.flooded: set[str] = set()
        self._piece_bytes: dict[str, int] = {}

    def set_window(self, peer: str, window_bytes: int, free_bytes: int) -> None:
        """Take the size of a connection's send window, and its free part, which can be negative."""
        if -free_bytes > FLOOD_WINDOWS * window_bytes + FLOOD_BYTES:
            self.flooded.add(peer)
        else:
            self.flooded.discard(peer)
        # Two pieces fit into the window, so that the link stays busy. A power of two keeps blocks
        # whole.
        half_bytes = 1 << max(0, window_bytes.bit_length() - 2)
        self._piece_bytes[peer] = min(max(half_bytes, PIECE_BYTES_MIN), PAYLOAD_BYTES_MAX)

    def piece_bytes(self, peer: str) -> int:
        """Return the most data that one frame to this peer should carry."""
        return self._piece_bytes.get(peer, PAYLOAD_BYTES_MAX)

    def takes_read(self, peer: str, reads: int) -> bool:
        """Return whether a resync that has so many chunks unsent may begin another."""
        return reads < SMALL_READS_MAX or self.piece_bytes(peer) == PAYLOAD_BYTES_MAX

    def ask(self) -> bool:
        """Return whether there is credit. If not, have the data path run a turn when there is."""
        self.is_awaited = self.credit_bytes <= 0
        return not self.is_awaited
