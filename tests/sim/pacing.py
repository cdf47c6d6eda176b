"""Seeds in which background work follows the node's budget, and idle volumes doze.

All checkers hold as without that.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator
from typing import TYPE_CHECKING
from unittest import mock

from repl.core.model import budget
from repl.core.resync import source
from repl.core.volume import Volume

if TYPE_CHECKING:
    from tests.sim.plan import Plan


@contextlib.contextmanager
def from_the_first_byte(plan: Plan) -> Iterator[None]:
    """Pace the simulated resyncs, which are all short."""
    with mock.patch.object(source, "UNPACED_BYTES", 0 if plan.is_paced else source.UNPACED_BYTES):
        yield


class Clients:
    """What a data path tells the budget at each tick. With a seed, random latencies."""

    def __init__(self, seed: str) -> None:
        self._choice = random.Random(f"pacing {seed}") if seed else None
        self._requests = 0

    def tick(self, core: Volume) -> None:
        """Tick the core. Unlike a worker, this allows dozing at once, and in any state."""
        is_quiet = self._choice is not None and core.requests == self._requests
        if self._choice is not None and not is_quiet:
            self._requests = core.requests
            latency_s = core.tick_s * self._choice.uniform(0.5, 1 + 2 * budget.LOSS_MAX)
            core.budget.on_clients(core.now, core.tick_s, 100, latency_s)
        core.tick(is_quiet)
