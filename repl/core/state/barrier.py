"""A barrier that completes when earlier writes are durable locally and on every member.

Flushes use it to keep the all-members rule (`docs/internals/replication.md`).
"""

from __future__ import annotations

import enum
from collections.abc import Callable


class Waiter(enum.Enum):
    """The purpose of a barrier.

    Only a client's request (`WRITE`, `FLUSH`) needs a permit to continue degraded. Only a `WRITE`
    sets the `answered` mark of the generation that drops the peer. `ROLE` is the flush of a
    demotion. `UPKEEP` is background clearing of write intents, and never causes a peer to be
    dropped from the set.
    """

    WRITE = "write"
    FLUSH = "flush"
    ROLE = "role"
    UPKEEP = "upkeep"


class Barrier:
    """A callback that runs once all completed writes are durable locally and on `peers`."""

    __slots__ = ("local", "peers", "then", "waiter")

    def __init__(self, peers: set[str], waiter: Waiter, then: Callable[[], None]) -> None:
        self.waiter = waiter
        self.local = False
        self.peers = peers
        self.then = then

    def local_done(self) -> None:
        self.local = True
        self._finish()

    def peer_done(self, peer: str) -> None:
        """Stop waiting for `peer`: the writes are durable there, or it is no longer a member."""
        if peer in self.peers:
            self.peers.discard(peer)
            self._finish()

    def _finish(self) -> None:
        if self.local and not self.peers:
            self.then()
