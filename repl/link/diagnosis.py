"""The recent failures of the link to one peer, and which of them status reports.

This module only reports, and does no I/O. Times are in seconds on one monotonic clock.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from repl.link.causes import LinkCause
from repl.messages.wording.link import KINDS

#: The sources of failures, besides the addresses that are dialled.
INCOMING: Final = "incoming"
ENDED: Final = "ended"
#: A failure that repeats does so within this many reconnect windows or peer timeouts.
REPEAT_FACTOR: Final = 3
#: Connections that ended within this many peer timeouts of the last one count as a series.
SERIES_FACTOR: Final = 12
#: By the cause of each end: how many make a series, its code, and what the link then does.
_SERIES: Final = {
    "LINK_SILENT": (2, "LINK_STALLS", "keeps stalling"),
    "LINK_CORRUPT": (2, "LINK_CORRUPT", "keeps damaging data"),
    "LINK_PEER_SLOW": (2, "LINK_PEER_SLOW", "keeps timing out"),
    "LINK_CLOSED": (3, "LINK_DROPS", "keeps dropping"),
}
_ENDS_KEPT: Final = 64
#: The refusals of a peer that has closed the connection on an operator's order.
_ORDERED: Final = ("LINK_DISABLED", "LINK_PEER_STOPPED")


class Diagnosis:
    """The failures of one link. The owner keeps the two timeouts current."""

    def __init__(self, peer_timeout_s: float, meeting_s: float) -> None:
        self.peer_timeout_s = peer_timeout_s
        self.meeting_s = meeting_s
        #: By source: the last failure since the peer last answered, and its time.
        self._last: dict[str, tuple[LinkCause, float]] = {}
        #: The ends of connections on which the peer had answered.
        self._ends: deque[tuple[LinkCause, float]] = deque(maxlen=_ENDS_KEPT)

    def on_failed(self, source: str, cause: LinkCause, now_s: float) -> None:
        """Record a failed attempt. `source` is the address that was dialled, or `INCOMING`."""
        self._last[source] = cause, now_s
        self.on_refused(cause.code)

    def on_refused(self, code: str) -> None:
        """Forget the closed connections, if `code` shows that an operator keeps the peer away."""
        if code in _ORDERED:
            # A connection ends without a reason. Only this refusal shows that an operator ended it.
            others = [end for end in self._ends if end[0].code != "LINK_CLOSED"]
            self._ends = deque(others, maxlen=_ENDS_KEPT)

    def on_reached(self) -> None:
        """Forget the failed dials, because one has succeeded or the addresses have changed."""
        self._last = {key: self._last[key] for key in (INCOMING, ENDED) if key in self._last}

    def on_answered(self) -> None:
        """Forget all failed attempts, because the peer has sent its HELLO."""
        self._last.clear()

    def on_ended(self, cause: LinkCause, now_s: float, *, was_answered: bool) -> None:
        """Record the end of a connection."""
        before = self._last.get(ENDED, (cause, now_s))[0]
        is_own = cause.code == "LINK_RESTARTED"
        # A peer sends no HELLO while its disk holds a write of the connection before.
        is_effect = is_own or (before.code, cause.code) == ("LINK_PEER_SLOW", "LINK_SILENT")
        self._last[ENDED] = before if is_effect else cause, now_s
        if was_answered and not is_own:
            self._ends.append((cause, now_s))

    def while_connected(self, now_s: float) -> LinkCause | None:
        """Return the cause of a series of lost connections that may still go on."""
        if not self._ends or now_s - self._ends[-1][1] > self._repeat_s:
            return None
        last, last_s = self._ends[-1]
        if last.code not in _SERIES:
            return None
        needed, code, does = _SERIES[last.code]
        since_s = last_s - SERIES_FACTOR * self.peer_timeout_s
        times = [at_s for cause, at_s in self._ends if at_s >= since_s and cause.code == last.code]
        if len(times) < needed:
            return None
        counted = f"{len(times)} connections ended within {max(1, last_s - times[0]):.0f} s"
        return LinkCause(code, f"the link {does}: {counted}; the last time, {last.why}")

    def while_apart(self, now_s: float) -> LinkCause | None:
        """Return the most telling recent cause, with the failed dials in its clause."""
        recent = {
            source: cause
            for source, (cause, at_s) in sorted(self._last.items())
            if now_s - at_s <= self._repeat_s or not self._is_passing(source)
        }
        dials = [cause for source, cause in recent.items() if source not in (INCOMING, ENDED)]
        series = self.while_connected(now_s)
        # A peer that has stayed away since the series is down, whatever came before.
        if series is not None and not (dials and now_s - self._ends[-1][1] > self.meeting_s):
            recent[ENDED] = series
        if not recent:
            return None
        best = min(recent.values(), key=lambda cause: cause.rank)
        others = [each.why for each in dials if each != best and KINDS[each.code].may_be_down]
        return LinkCause(best.code, "; ".join([best.why, *others]))

    @property
    def _repeat_s(self) -> float:
        return REPEAT_FACTOR * max(self.peer_timeout_s, self.meeting_s)

    def _is_passing(self, source: str) -> bool:
        """Whether a failure from `source` is history unless it repeats."""
        return source == INCOMING or (source == ENDED and len(self._last) > 1)
