"""What limits the rate of a resync, for the status of both nodes. It decides nothing."""

from __future__ import annotations

from typing import Final

from repl.core.model.throttle import Bottleneck, ResyncPriority
from repl.core.state.volume_state import Peer

#: The status names the bottleneck of the last period of this length.
PERIOD_S = 2.0
#: A deliberate wait is named once it takes this share of a period. The budget's gaps take less.
DELIBERATE_SHARE: Final = 0.3
_DELIBERATE: Final = (Bottleneck.OTHER_RESYNC, Bottleneck.RATE_LIMIT, Bottleneck.CLIENTS)
_PHYSICAL: Final = (Bottleneck.LINK_OR_TARGET, Bottleneck.SOURCE_DISK)


class BottleneckWatch:
    """The time that the source of one resync spends waiting for each thing."""

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self._present: Bottleneck | None = None
        self._since_s = 0.0
        self._seconds = dict.fromkeys(Bottleneck, 0.0)
        self._period_s = 0.0
        #: The bottleneck and the priority at the end of the last period. Empty during the first.
        self.limited_by = ""
        self.priority = ""

    def observe(self, present: Bottleneck, priority: ResyncPriority) -> None:
        """Record what the resync waits for from now until the next call."""
        now_s = self._peer.volume.now
        if self._present is not None:
            self._seconds[self._present] += now_s - self._since_s
            self._period_s += now_s - self._since_s
        self._present = present
        self._since_s = now_s
        if self._period_s >= PERIOD_S:
            self._report(self._main_bottleneck().value, priority.value)
            self._begin_period()

    def on_paused(self) -> None:
        """Forget the bottleneck, because it may be another after the pause."""
        self._present = None
        self._begin_period()
        self._report("", self.priority)

    def _begin_period(self) -> None:
        self._seconds = dict.fromkeys(Bottleneck, 0.0)
        self._period_s = 0.0

    def _main_bottleneck(self) -> Bottleneck:
        deliberate = max(_DELIBERATE, key=self._seconds.__getitem__)
        if self._seconds[deliberate] >= DELIBERATE_SHARE * self._period_s:
            return deliberate
        return max(_PHYSICAL, key=self._seconds.__getitem__)

    def _report(self, limited_by: str, priority: str) -> None:
        """Tell the target of a change, because only the source can know these."""
        if (limited_by, priority) != (self.limited_by, self.priority):
            self.limited_by = limited_by
            self.priority = priority
            self._peer.send_status({"resync_limited_by": limited_by, "resync_priority": priority})
