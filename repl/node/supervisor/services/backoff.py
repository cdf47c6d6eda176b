"""A timer for work that is tried again for ever, with growing pauses."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class Backoff:
    """Calls `on_due` after a pause that doubles from `first_s` to `max_s` until `reset`."""

    def __init__(self, first_s: float, max_s: float, on_due: Callable[[], None]) -> None:
        self._first_s = self._pause_s = first_s
        self._max_s = max_s
        self._on_due = on_due
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_pending(self) -> bool:
        return self._timer is not None

    def start(self) -> None:
        """Begin the next pause, unless one is running."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self._pause_s, self._end)
            self._pause_s = min(2 * self._pause_s, self._max_s)

    def cancel(self) -> None:
        """End the pause without the call. The next one is still longer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def reset(self) -> None:
        """End the pause without the call, and begin with the shortest one again."""
        self.cancel()
        self._pause_s = self._first_s

    def _end(self) -> None:
        self._timer = None
        self._on_due()
