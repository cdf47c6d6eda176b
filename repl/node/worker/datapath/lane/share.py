"""How many of a volume's requests take the lane, and why the others do not."""

from __future__ import annotations

from collections import Counter
from typing import Final

from repl.core.model.lane import Decline

#: The lane rests when Python has taken so many more requests than it has, because a request that
#: is declined costs more than one that the lane never sees.
REST_REQUESTS: Final = 64
#: At most so many carried requests count against later declined ones.
BALANCE_MAX: Final = 512
REST_S: Final = 0.05
#: While the core permits nothing, it is asked again after this time. Asking costs as much as
#: several requests, so the time doubles with each further refusal, up to `REST_S`.
REFUSED_REST_S: Final = 0.005
#: If the process lacks descriptors or memory for the lane, it tries again after this time.
SHORTAGE_REST_S = 1.0


class LaneShare:
    """The counts since the worker's start. A secondary counts the primary's WRITE frames."""

    def __init__(self, reason: Decline) -> None:
        self.carried = 0
        self.declined: Counter[Decline] = Counter()
        #: Why the lane last gave way. The requests that Python takes next are put down to that.
        self.reason = reason
        #: Until this time, the lane is given no input.
        self.rests_until_s = 0.0
        self._balance = 0
        self._refused_rest_s = REFUSED_REST_S

    def on_carried(self, requests: int) -> None:
        """Count requests that the lane has carried to their end."""
        self.carried += requests
        if requests:
            self._refused_rest_s = REFUSED_REST_S
        self._balance = min(self._balance + requests, BALANCE_MAX)

    def on_python(self, requests: int, other_frames: int, now_s: float) -> None:
        """Count requests that Python takes. A resync's frames count only towards a rest."""
        if requests:
            self.declined[self.reason] += requests
        if now_s < self.rests_until_s:
            return
        self._balance -= requests + other_frames
        if self._balance <= -REST_REQUESTS:
            self.rests_until_s = now_s + REST_S
            self._balance = 0

    def on_recalled(self, requests: int) -> None:
        """Count writes that have begun in the lane, and end in Python."""
        if requests:
            self.declined[Decline.RECALLED] += requests

    def on_refused(self, reason: Decline, now_s: float) -> None:
        """Record that the core permits nothing."""
        self.reason = reason
        self.rests_until_s = max(self.rests_until_s, now_s + self._refused_rest_s)
        self._refused_rest_s = min(2 * self._refused_rest_s, REST_S)

    def on_shortage(self, now_s: float) -> None:
        """Record that the lane could not be made, for lack of descriptors or memory."""
        self.reason = Decline.RESTING
        self.rests_until_s = now_s + SHORTAGE_REST_S

    def on_forwarded(self, now_s: float) -> None:
        """Record that this node has forwarded a client's request to the primary.

        That request and its reply each end the lane's run, which costs more than the lane saves.
        """
        self.reason = Decline.FORWARDING
        self.rests_until_s = now_s + REST_S
