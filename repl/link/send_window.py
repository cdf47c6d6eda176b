"""The limit on a peer's send queue: about what the link carries in two seconds.

With a fixed byte limit, the queue could take a minute to drain on a slow link. Everything that
waits for the peer, such as the end of a resync, would be delayed by as much.

This module only computes the limit from byte counts and times. `DataPath` enforces it by making
clients wait.
"""

from __future__ import annotations

#: The range of the limit. The minimum leaves space for a resync window and some writes.
UNSENT_BYTES_MIN = 4 << 20
UNSENT_BYTES_MAX = 64 << 20
UNSENT_S_MAX = 2.0
#: Samples that are closer together than this give no usable rate.
LOOK_S_MIN = 0.05


class SendWindow:
    """The send queue limit of one connection. It starts low and doubles while the link keeps up."""

    def __init__(self) -> None:
        self.unsent_bytes_max = 2 * UNSENT_BYTES_MIN
        self._queued = False
        self._at_s = -LOOK_S_MIN
        self._sent_bytes = 0

    def look(self, now_s: float, sent_bytes: int, unsent_bytes: int) -> None:
        """Update the limit from the total bytes sent and the bytes queued now.

        Call it several times a second.
        """
        elapsed_s = now_s - self._at_s
        if elapsed_s < LOOK_S_MIN:
            return
        if not unsent_bytes:
            self.unsent_bytes_max = min(UNSENT_BYTES_MAX, self.unsent_bytes_max * 2)
        elif self._queued:
            # Data was queued at both samples, so the bytes sent between them measure the link's
            # throughput.
            taken_bytes = int((sent_bytes - self._sent_bytes) / elapsed_s * UNSENT_S_MAX)
            self.unsent_bytes_max = min(max(taken_bytes, UNSENT_BYTES_MIN), UNSENT_BYTES_MAX)
        self._queued, self._at_s, self._sent_bytes = unsent_bytes > 0, now_s, sent_bytes
