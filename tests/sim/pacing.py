"""Seeds in which background work follows the node's budget, and idle volumes doze.

Each node draws its `resync_priority`, and changes it now and then. All checkers hold as without
that.
"""

from __future__ import annotations

import contextlib
import math
import random
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING
from unittest import mock

from repl.core.model import budget
from repl.core.model.throttle import ResyncPriority
from repl.core.resync import backlog, bottleneck, pace
from repl.core.volume import Volume

if TYPE_CHECKING:
    from tests.sim.plan import Plan

#: The chance that a tick changes the priority.
CHANGE_CHANCE = 0.02


@contextlib.contextmanager
def from_the_first_byte(plan: Plan) -> Iterator[None]:
    """Pace the simulated resyncs, which are all short."""
    if not plan.is_paced:
        with mock.patch.object(bottleneck, "PERIOD_S", math.inf):
            yield
        return
    with (
        mock.patch.object(pace, "UNPACED_BYTES", 0),
        mock.patch.object(pace, "PIECE_S", 0.005),
        mock.patch.object(pace, "SHORT_BACKLOG_BYTES", backlog.WRITE_COST_BYTES),
        mock.patch.object(pace, "LONG_BACKLOG_BYTES", 4 * backlog.WRITE_COST_BYTES),
        mock.patch.object(bottleneck, "PERIOD_S", 0.05),
    ):
        yield


class Clients:
    """What a data path tells the budget at each tick. With a seed, random latencies."""

    def __init__(self, seed: str) -> None:
        self._choice = random.Random(f"pacing {seed}") if seed else None
        self._requests = 0
        self._priorities = random.Random(f"priority {seed}")
        self._priority = self._priorities.choice(list(ResyncPriority))

    def tick(self, core: Volume) -> None:
        """Tick the core. Unlike a worker, this allows dozing at once, and in any state."""
        if self._choice is not None:
            self._draw_priority(core)
        is_quiet = self._choice is not None and core.requests == self._requests
        if self._choice is not None and not is_quiet:
            self._requests = core.requests
            latency_s = core.tick_s * self._choice.uniform(0.5, 1 + 2 * budget.LOSS_MAX)
            core.budget.on_clients(core.now, core.tick_s, 100, latency_s)
        core.tick(is_quiet)

    def _draw_priority(self, core: Volume) -> None:
        if self._priorities.random() < CHANGE_CHANCE:
            self._priority = self._priorities.choice(list(ResyncPriority))
        throttle = core.state.throttle
        throttle.own = replace(throttle.own, priority=self._priority)
