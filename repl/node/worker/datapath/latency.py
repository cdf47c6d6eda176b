"""How long the peer takes to acknowledge writes, and the backing to sync.

All times are those at which a turn began, so these histograms cost no reading of the clock.
"""

from __future__ import annotations

import os
from collections import deque
from typing import Final

from nbdserver.latency import Histogram
from repl.core.model.outbox import SendJob
from repl.core.wire import Frame, Type

#: `REPL_LATENCY=off` leaves all histograms empty. The benchmark measures their cost with it.
IS_MEASURED: Final = os.environ.get("REPL_LATENCY") != "off"

_WRITE: Final = Type.WRITE
_ACK: Final = Type.ACK


class ReplicaLatency:
    """The histograms `peer` and `sync` of a volume. It relies on a volume having one peer."""

    def __init__(self) -> None:
        self.peer = Histogram()
        self.sync = Histogram()
        #: The unacknowledged writes of each turn, oldest first: (last seq, count, time sent).
        self._batches: deque[tuple[int, int, float]] = deque()
        #: The core runs one sync at a time.
        self._sync_number, self._sync_begun_s = 0, 0.0

    def on_connected(self) -> None:
        """Forget the writes of the previous connection, because sequence numbers start again."""
        self._batches.clear()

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
            self._batches.append((seq, count, now_s))

    def on_received(self, frames: list[Frame], now_s: float) -> None:
        """Count the batches of writes that the ACKs among `frames` cover."""
        if not self._batches:
            return
        applied = 0
        for frame in frames:
            if frame[0] is _ACK:
                applied = frame[1]
        self.on_applied(applied, now_s)

    def on_applied(self, applied: int, now_s: float) -> None:
        """Count the batches of writes up to frame `applied`."""
        while self._batches and self._batches[0][0] <= applied:
            _seq, count, sent_s = self._batches.popleft()
            self.peer.add(now_s - sent_s, count)

    def on_sync_started(self, number: int, now_s: float) -> None:
        if IS_MEASURED:
            self._sync_number, self._sync_begun_s = number, now_s

    def on_sync_ended(self, number: int, now_s: float) -> None:
        if number == self._sync_number:
            self.sync.add(now_s - self._sync_begun_s, 1)
