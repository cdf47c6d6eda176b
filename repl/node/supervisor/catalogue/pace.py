"""How soon this node next measures its disks, looks at its volumes, and talks to etcd."""

from __future__ import annotations

import asyncio
import time
from typing import Final

#: After a change, the node looks and reports more often for this long.
BUSY_S: Final = 8.0


class Pace:
    """What ends the pauses of the node's three loops. Each loop clears its own event."""

    def __init__(self) -> None:
        self.measurement_due = asyncio.Event()
        self.look_due = asyncio.Event()
        self.exchange_due = asyncio.Event()
        self._busy_until_s = 0.0

    def measure_soon(self) -> None:
        self.measurement_due.set()

    def look_soon(self) -> None:
        self.look_due.set()

    def exchange_soon(self) -> None:
        self.exchange_due.set()

    def stay_busy(self) -> None:
        """Note a change that others are likely to follow."""
        self._busy_until_s = time.monotonic() + BUSY_S

    @property
    def is_busy(self) -> bool:
        return time.monotonic() < self._busy_until_s
