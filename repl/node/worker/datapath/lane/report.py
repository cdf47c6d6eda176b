"""The lane's part of a volume's status."""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import dataclass, field
from typing import Final

from repl.api.schema import LaneStatus
from repl.core.model.lane import Decline
from repl.node.worker.datapath.lane.share import LaneShare

#: The recent share covers the periods that began at most this long before the last request.
RECENT_S: Final = 60.0
PERIOD_S: Final = 5.0


@dataclass(slots=True)
class _Period:
    """The requests of a few seconds."""

    began_s: float
    carried: int = 0
    declined: Counter[Decline] = field(default_factory=Counter)


class LaneReport:
    """The recent history of a `LaneShare`.

    It looks at the counts only when the status is made, which the worker's heartbeat does anyway.
    So it needs no timer, and costs a request nothing. Only new requests push old ones out, so the
    status of an idle volume stays the same.
    """

    def __init__(self, share: LaneShare) -> None:
        self._share = share
        self._seen_carried = 0
        self._seen_declined: Counter[Decline] = Counter()
        self._periods: deque[_Period] = deque()
        self._was_enabled = True

    def status(self, now_s: float, unavailable: Decline | None, is_enabled: bool) -> LaneStatus:
        """Take in the requests since the last call, and return the status."""
        self._take_new_requests(now_s)
        if is_enabled and not self._was_enabled:
            self._periods.clear()  # they would tell the operator to turn the lane on
        self._was_enabled = is_enabled
        carried = 0
        declined: Counter[Decline] = Counter()
        for period in self._periods:
            carried += period.carried
            declined.update(period.declined)
        total = carried + declined.total()
        return {
            "state": _state(unavailable, is_enabled),
            "why_unavailable": "" if unavailable is None else unavailable.value,
            "carried": self._seen_carried,
            "declined": {reason.value: count for reason, count in self._seen_declined.items()},
            "recent_share": carried / total if total else None,
            "recent_reason": declined.most_common(1)[0][0].value if declined else "",
        }

    def _take_new_requests(self, now_s: float) -> None:
        carried = self._share.carried - self._seen_carried
        if not carried and self._share.declined == self._seen_declined:
            return
        if not self._periods or now_s >= self._periods[-1].began_s + PERIOD_S:
            self._periods.append(_Period(now_s))
        self._periods[-1].carried += carried
        self._periods[-1].declined.update(self._share.declined - self._seen_declined)
        self._seen_carried = self._share.carried
        self._seen_declined = self._share.declined.copy()
        while self._periods[0].began_s < now_s - RECENT_S:
            self._periods.popleft()


def _state(unavailable: Decline | None, is_enabled: bool) -> str:
    if unavailable is not None:
        return "unavailable"
    return "on" if is_enabled else "off"
