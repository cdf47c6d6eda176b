"""How long the peer takes to acknowledge writes, and the backing to sync.

All times are those at which a turn began, so these histograms cost no reading of the clock.
"""

from __future__ import annotations

import os
from typing import Final

from nbdserver.latency import Histogram
from repl.core.model.outbox import SendJob
from repl.core.wire import Frame, Type

#: `REPL_LATENCY=off` leaves all histograms empty. The benchmark measures their cost with it.
IS_MEASURED: Final = os.environ.get("REPL_LATENCY") != "off"

_WRITE: Final = Type.WRITE
_ACK: Final = Type.ACK


class _Batch:
    """Client writes that were sent in one turn. `seq` is the number of the last."""

    __slots__ = ("count", "later", "sent_s", "seq")

    def __init__(self, seq: int, count: int, sent_s: float) -> None:
        self.seq = seq
        self.count = count
        self.sent_s = sent_s
        self.later: _Batch | None = None


class ReplicaLatency:
    """The histograms `peer` and `sync` of a volume. It relies on a volume having one peer."""

    def __init__(self) -> None:
        self.peer = Histogram()
        self.sync = Histogram()
        #: The ends of the queue of unacknowledged batches. Compiled code handles a linked list
        #: natively, but not a deque.
        self._oldest: _Batch | None = None
        self._newest: _Batch | None = None
        #: The core runs one sync at a time.
        self._sync_number, self._sync_begun_s = 0, 0.0

    def on_connected(self) -> None:
        """Forget the writes of the previous connection, because sequence numbers start again."""
        while self._oldest is not None:  # one by one: freeing a long chain would recurse
            self._oldest = self._oldest.later
        self._newest = None

    def on_sent(self, jobs: list[SendJob], now_s: float) -> None:
        """Remember when the client writes among `jobs` were sent."""
        if not IS_MEASURED:
            return
        count = seq = 0
        for job in jobs:
            if job.kind is _WRITE:
                count += 1
                seq = job.seq
        if count:
            batch = _Batch(seq, count, now_s)
            if self._newest is None:
                self._oldest = batch
            else:
                self._newest.later = batch
            self._newest = batch

    def on_received(self, frames: list[Frame], now_s: float) -> None:
        """Count the batches of writes that the ACKs among `frames` cover."""
        if self._oldest is None:
            return
        applied = 0
        for frame in frames:
            if frame[0] is _ACK:
                applied = frame[1]
        self.on_applied(applied, now_s)

    def on_applied(self, applied: int, now_s: float) -> None:
        """Count the batches of writes up to frame `applied`."""
        while (batch := self._oldest) is not None and batch.seq <= applied:
            self.peer.add(now_s - batch.sent_s, batch.count)
            self._oldest = batch.later
        if batch is None:
            self._newest = None

    def on_sync_started(self, number: int, now_s: float) -> None:
        if IS_MEASURED:
            self._sync_number, self._sync_begun_s = number, now_s

    def on_sync_ended(self, number: int, now_s: float) -> None:
        if number == self._sync_number:
            self.sync.add(now_s - self._sync_begun_s, 1)
