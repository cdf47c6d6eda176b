"""The client writes that the target of a resync has yet to apply, and a limit on them.

A write does not wait for a target, which is no member. So a fast client can queue seconds of work
in the stream, and each chunk of the resync waits behind that. Above the limit, new requests wait on
the primary instead. Those of a client with few writes never reach it.

The limit guards no data. It uses the same freeze as any other wait of the clients.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

from repl.core.replication.writes import ClientWrites
from repl.core.state.volume_state import Peer

#: A write counts as its length and this much more, for what the target spends on each.
WRITE_COST_BYTES = 28 << 10
SMALL_WRITE_BYTES: Final = 4 << 10
#: The longest length that counts. A trim is long, but has no payload.
LENGTH_BYTES_MAX: Final = 1 << 20
#: Clients stop waiting for a target that has applied nothing for this long.
SILENT_S: Final = 1.0


class Backlog:
    """The backlog on one connection."""

    def __init__(self, peer: Peer, writes: ClientWrites) -> None:
        self._peer = peer
        self._writes = writes
        self._freeze = f"the backlog of {peer.name} on connection {peer.connection_number}"
        #: The unapplied writes as (sequence number, cost), and the sum of their costs.
        self._unapplied: deque[tuple[int, int]] = deque()
        self._bytes = 0
        self._limit_bytes: int | None = None
        self.holds_clients = False

    @property
    def free_bytes(self) -> int | None:
        """The payload of the small writes that it takes to reach the limit; None without one."""
        if self._limit_bytes is None:
            return None
        cost_bytes = SMALL_WRITE_BYTES + WRITE_COST_BYTES
        writes = math.ceil((self._limit_bytes - self._bytes) / cost_bytes)
        return max(0, writes) * SMALL_WRITE_BYTES

    def on_write(self, seq: int, length: int) -> None:
        """Count a write whose last frame is `seq`. At the limit, hold the requests that follow."""
        if self._limit_bytes is None:
            return
        cost_bytes = min(length, LENGTH_BYTES_MAX) + WRITE_COST_BYTES
        self._unapplied.append((seq, cost_bytes))
        self._bytes += cost_bytes
        if self._bytes >= self._limit_bytes:
            self.holds_clients = True
            self._writes.freezes.freeze(self._freeze)

    def update(self, limit_bytes: int | None) -> None:
        """Set the limit, or None for none. Let requests go on if the backlog is below it."""
        peer = self._peer
        while self._unapplied and self._unapplied[0][0] <= peer.acked_seq:
            self._bytes -= self._unapplied.popleft()[1]
        since_s = peer.live.unapplied_since_s
        is_silent = since_s is not None and peer.volume.now - since_s > SILENT_S
        self._limit_bytes = None if is_silent else limit_bytes
        if self.holds_clients and (self._limit_bytes is None or self._bytes < self._limit_bytes):
            self._release()

    def on_connection_ended(self) -> None:
        """Let the requests go on, in a later turn: the peer still counts as connected in this."""
        self._limit_bytes = None
        if self.holds_clients:
            self._peer.volume.commits.request(self._release)

    def _release(self) -> None:
        self.holds_clients = False
        self._writes.freezes.thaw(self._freeze)
