"""The order in which a node's resyncs restore redundancy.

Resyncs that run side by side share a disk and a link, and so all end late. One after the other,
most of them end much sooner. So the resync with the least left to copy is the **leader**, and the
others wait for it. It names itself in the node's `Budget` several times a second, and loses its
place when it stops doing so.

The order guards no data. If two workers both take the lead, one of them notices at its next look.
"""

from __future__ import annotations

from typing import Final

from repl.core.model.budget import Budget, Leader
from repl.core.model.throttle import ResyncPriority
from repl.core.resync.speed import Speed

#: A leader keeps its place this long without renewing it. That spans several ticks.
LEAD_S: Final = 1.0
#: A resync that has waited this long for an acknowledgement makes no other resync wait.
SILENT_S: Final = 2.0
#: A resync does not wait for a leader that is this many times slower. Something that the two do
#: not share holds that leader back, such as the link to another site.
SLOWER_FACTOR: Final = 4.0
#: More than the size of any volume. It ranks `balanced` behind `redundancy`.
_BALANCED_RANK: Final = 1 << 50


class Precedence:
    """One resync's place among those of its node."""

    def __init__(self, budget: Budget, speed: Speed) -> None:
        self._budget = budget
        self._speed = speed
        #: What this resync last wrote into the budget.
        self._own: Leader | None = None

    def must_wait(
        self, now_s: float, priority: ResyncPriority, left_bytes: int, *, may_lead: bool
    ) -> bool:
        """Return whether another resync goes first. If none does, take or renew the lead."""
        rank = left_bytes + (_BALANCED_RANK if priority is ResyncPriority.BALANCED else 0)
        speed = self._speed.bytes_per_s
        leader = self._budget.leader(now_s)
        if leader is not None and leader != self._own and leader.rank <= rank:
            return speed <= leader.speed_bytes_per_s * SLOWER_FACTOR
        if may_lead and self._speed.silent_s(now_s) <= SILENT_S:
            self._own = Leader(rank, speed, now_s + LEAD_S)
            self._budget.set_leader(self._own)
        else:
            self.give_up_lead(now_s)
        return False

    def give_up_lead(self, now_s: float) -> None:
        """Let the next resync begin at once, if this one is the leader."""
        if self._own is not None and self._budget.leader(now_s) == self._own:
            self._budget.set_leader(Leader(0, 0.0, 0.0))
        self._own = None
