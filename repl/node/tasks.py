"""Background tasks that end with their owner, and a wait with a time limit."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from typing import Any

from repl.system.background import spawn


class Tasks:
    """A set of running tasks, so it is false while none runs. `spawn` reports their failures."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        return sum(not task.done() for task in self._tasks)

    def start(
        self, work: Coroutine[Any, Any, None], name: str, *, essential: bool = False
    ) -> asyncio.Task[None]:
        task = spawn(asyncio.get_running_loop(), work, name, essential=essential)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait until the tasks that run now have ended, for at most `timeout_s`."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_s)

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def close(self) -> None:
        """Cancel the tasks, and wait until they have ended."""
        self.cancel()
        await self.wait()


async def set_within(event: asyncio.Event, timeout_s: float | None) -> bool:
    """Wait for `event`, at most `timeout_s`; return whether it is set."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()
