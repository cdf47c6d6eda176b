"""Stall detection by periodic progress checks. A timer runs only while a watch is active."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class Watchdog:
    """A watchdog that calls `expired` if `progress()` does not change within `period_s`.

    `progress()` is sampled once per period, and may return any value that compares unequal after
    progress. If it returns None, there is nothing left to watch, and sampling stops until the next
    `start()`.
    """

    __slots__ = ("_expired", "_loop", "_mark", "_period_s", "_progress", "_timer")

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        period_s: float,
        progress: Callable[[], object | None],
        expired: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._period_s = period_s
        self._progress = progress
        self._expired = expired
        self._mark: object = None
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Sample the progress now and check it after one period. Do nothing if already running."""
        if self._timer is None:
            self._mark = self._progress()
            self._timer = self._loop.call_later(self._period_s, self._check)

    def stop(self) -> None:
        """Cancel the pending check."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check(self) -> None:
        self._timer = None
        now = self._progress()
        if now is None:
            return
        if now == self._mark:
            self._expired()
        else:
            self.start()
