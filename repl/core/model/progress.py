"""Progress, rate and ETA of a resync. An ETA that would be unreliable is omitted.

Times come from the volume's clock, which never goes back but may jump forward. The count of
finished bytes never shrinks. The remaining amount is not kept here: it comes from the resync's
bitmap, and grows when more blocks become dirty. This module only does arithmetic; `why_stalled`
explains why a resync is not moving.
"""

from __future__ import annotations

from repl.core.model.differences import Difference

#: The shortest sampling interval. Bits are cleared in bursts, as the durable watermark advances.
SAMPLE_S_MIN = 1.0
#: Time constant of the rate's moving average. Until this much time has passed, the mean is used.
WINDOW_S = 10.0
#: No ETA is given until the rate has been measured for this long.
WATCHED_S_MIN = 5.0
#: A resync without progress for this long is reported as stalled, with the reason.
STALLED_AFTER_S = 10.0
#: So many of the ranges that a resync finds to differ are kept for its report.
DIFFERENCES_KEPT = 8


class Progress:
    """The progress of one resync on one connection."""

    __slots__ = (
        "_begun_bytes",
        "_begun_s",
        "_measured_bytes",
        "_measured_s",
        "_moved_s",
        "_spread",
        "compared_bytes",
        "differences",
        "differing_bytes",
        "done_bytes",
        "rate_bytes_per_s",
        "sent_bytes",
    )

    def __init__(self, now_s: float) -> None:
        self.done_bytes = 0
        #: The payload that the source has sent for blocks and digests.
        self.sent_bytes = 0
        #: The bytes that were compared by digest, those that differed, and the first such ranges.
        self.compared_bytes = self.differing_bytes = 0
        self.differences: tuple[Difference, ...] = ()
        self.begin(now_s)

    def begin(self, now_s: float) -> None:
        """Reset the rate measurement when the resync starts, or resumes after being paused."""
        self.rate_bytes_per_s = 0.0
        #: Mean deviation of the samples from the rate. If it exceeds the rate, no ETA is given.
        self._spread = 0.0
        self._moved_s = self._begun_s = self._measured_s = now_s
        self._begun_bytes = self._measured_bytes = self.done_bytes

    def done(self, count_bytes: int, now_s: float) -> None:
        """Count bytes that were durably copied or found to be identical."""
        assert count_bytes >= 0, "what is done is never undone"
        self.done_bytes += count_bytes
        if count_bytes:
            self._moved_s = now_s

    def compared(self, offset: int, length: int, differs: bool) -> None:
        """Count a range that was compared by digest."""
        self.compared_bytes += length
        if differs:
            self.differing_bytes += length
            if len(self.differences) < DIFFERENCES_KEPT:
                self.differences += (Difference(offset, offset + length, length),)

    def moved(self, now_s: float) -> None:
        """Record resync activity that finished no bytes, so that it does not count as a stall."""
        self._moved_s = now_s

    def excuse(self, pause_s: float) -> None:
        """Exclude a process pause from the rate and from the stall timer."""
        self._moved_s += pause_s
        self._begun_s += pause_s
        self._measured_s += pause_s

    def measure(self, now_s: float) -> None:
        """Update the rate if a full sampling interval has passed. Called on every tick."""
        passed_s = now_s - self._measured_s
        if passed_s < SAMPLE_S_MIN:
            return
        sample = (self.done_bytes - self._measured_bytes) / passed_s
        watched_s = now_s - self._begun_s
        if watched_s <= WINDOW_S:
            self.rate_bytes_per_s = (self.done_bytes - self._begun_bytes) / watched_s
        else:
            weight = passed_s / (passed_s + WINDOW_S)
            self.rate_bytes_per_s += (sample - self.rate_bytes_per_s) * weight
        share = passed_s / min(watched_s, WINDOW_S + passed_s)
        self._spread += (abs(sample - self.rate_bytes_per_s) - self._spread) * share
        self._measured_s, self._measured_bytes = now_s, self.done_bytes

    def still_s(self, now_s: float) -> float:
        """Return the seconds since the resync last made progress."""
        return max(0.0, now_s - self._moved_s)

    def is_stalled(self, now_s: float) -> bool:
        """Whether the resync has made no progress for `STALLED_AFTER_S`."""
        return self.still_s(now_s) >= STALLED_AFTER_S

    def forecast(self, remaining_bytes: int, now_s: float) -> dict[str, int | float | None]:
        """Return the `resync` object of the status, given the bytes that remain.

        `eta_s` is None if it is too early to tell, the resync is stalled, or the rate is too
        uneven.
        """
        rate = 0.0 if self.is_stalled(now_s) else self.rate_bytes_per_s
        watched = self._measured_s - self._begun_s >= WATCHED_S_MIN
        reported = watched and rate >= 1 and self._spread <= rate
        return {
            "done_bytes": self.done_bytes,
            "remaining_bytes": remaining_bytes,
            "rate_bytes_per_s": int(rate),
            "eta_s": round(remaining_bytes / rate, 1) if reported else None,
        }
