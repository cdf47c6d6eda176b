"""Rejoin backoff for a peer that is dropped soon after it joined.

Each join and each loss costs the primary a new generation and briefly stalls client writes. The
backoff keeps a flapping peer from causing that continuously.
"""

from __future__ import annotations

#: A peer that is dropped within this time of joining must wait before it rejoins. The wait starts
#: at 1 s and doubles each time, up to `JOIN_WAIT_S_MAX`.
JOIN_PROBATION_S = 60.0
JOIN_WAIT_S_MAX = 16.0


class Probation:
    """One peer's rejoin backoff, timed on the volume's clock."""

    def __init__(self, now_s: float) -> None:
        self._joined_at_s: float | None = None
        self._wait_s = 0.0
        self._wait_since_s = now_s

    def joined(self, now_s: float) -> None:
        """Record that the peer entered the in-sync set."""
        self._joined_at_s = now_s

    def dropped(self, now_s: float) -> None:
        """Record that the peer was dropped from the in-sync set, and set its next wait."""
        hasty = self._joined_at_s is not None and now_s - self._joined_at_s < JOIN_PROBATION_S
        self._wait_s = min(JOIN_WAIT_S_MAX, max(1.0, 2 * self._wait_s)) if hasty else 0.0
        self._wait_since_s = now_s

    def over(self, now_s: float) -> bool:
        """Whether the peer may join."""
        return now_s - self._wait_since_s >= self._wait_s
