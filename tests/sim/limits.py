"""Seeds in which clients' requests wait for I/O limits, in the real `LimitQueue`.

Each node draws its limits from a random stream of its own, and changes them now and then. They
are lifted when the faults end, because the drills have deadlines. All checkers hold as without.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING

from repl.core.model.io_limits import IoLimits, LimitQueue, Waiting
from tests.sim.ledger import Op, OpKind

if TYPE_CHECKING:
    from tests.sim.node import Node

#: A simulated client sends some 250 requests a second, with 2 MB in all.
LIMITS = (
    IoLimits(),
    IoLimits(requests_per_s=40),
    IoLimits(requests_per_s=150),
    IoLimits(bytes_per_s=500_000),
    IoLimits(200, 1_000_000),
)
#: The chance that a tick changes the limits.
CHANGE_CHANCE = 0.05
_TIMER_MARGIN_S = 0.001


class Limiter:
    """The waiting requests of one process. `begin` gets each, in a turn, when its wait ends."""

    def __init__(self, node: Node, begin: Callable[[Op], None]) -> None:
        self._node = node
        self._begin = begin
        self.queue: LimitQueue[Op] = LimitQueue()
        self._choice: random.Random | None = None
        self._timer_due_s: float | None = None

    def tick(self) -> None:
        """Perhaps change the limits, as a reload does."""
        node = self._node
        if not node.world.is_limited:
            return
        if node.world.sheltered:
            self._set_limits(IoLimits())
        elif self._choice is None:
            self._choice = random.Random(f"limits {node.world.seed} {node.name} {node.incarnation}")
            self._set_limits(self._choice.choice(LIMITS))
        elif self._choice.random() < CHANGE_CHANCE:
            self._set_limits(self._choice.choice(LIMITS))

    def _set_limits(self, limits: IoLimits) -> None:
        if limits != self.queue.limits:
            self._node.say(f"has {limits}")
            self.queue.set_limits(limits)
            self._set_timer()

    def keeps(self, client: Hashable, op: Op, *, is_device: bool) -> bool:
        """Take a new request, and return True, if it is subject to a limit."""
        if op.kind is OpKind.FLUSH or not (self.queue.limits.has_any or len(self.queue)):
            return False
        size_bytes = op.length if op.kind in (OpKind.READ, OpKind.WRITE) else 0
        self.queue.add(client, Waiting(op, self._now_s, size_bytes, 0), is_device=is_device)
        self._set_timer()
        return True

    def remove(self, client: Hashable) -> list[Op]:
        """Remove and return the requests of one client."""
        return [each.op for each in self.queue.remove(client)]

    def remove_all(self) -> list[Op]:
        """Remove and return all requests."""
        self._timer_due_s = None
        return [each.op for each in self.queue.remove_all()]

    @property
    def _now_s(self) -> float:
        return self._node.world.clock.now_s * self._clock_rate

    @property
    def _clock_rate(self) -> float:
        """A lane charges the queue too, by its node's clock."""
        return 1.0 if self._node.lane is None else self._node.clock_rate

    def _set_timer(self) -> None:
        due_s = self.queue.next_due_s
        if due_s is not None and due_s != self._timer_due_s:
            delay_s = max(due_s - self._now_s, 0.0) / self._clock_rate
            self._node.later(delay_s + _TIMER_MARGIN_S, self._release)
        self._timer_due_s = due_s

    def _release(self) -> None:
        due = self.queue.take_due(self._now_s)
        self._timer_due_s = None if due else self._timer_due_s
        self._set_timer()
        for each in due:
            self._node.world.limited_requests += 1
            self._begin(each.op)
