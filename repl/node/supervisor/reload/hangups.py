"""Reloads on SIGHUP. Their result is in the log, the events and the status."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from repl.api.commands import Reload
from repl.messages.errors import ReplError


class Hangups:
    """The signals that wait for a reload. Those that arrive during one cause one more."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._arrived = asyncio.Event()
        self._by = ""

    def on_signal(self, by: str) -> None:
        """Ask for a reload. Any thread may call this."""
        self._by = by
        with contextlib.suppress(RuntimeError):  # the loop is closed: the process is ending
            self._loop.call_soon_threadsafe(self._arrived.set)

    async def serve(self, reload: Callable[[Reload], Awaitable[object]]) -> None:
        """Reload after each signal, until cancelled."""
        while True:
            await self._arrived.wait()
            self._arrived.clear()
            try:
                await reload(Reload(by=self._by))
            except ReplError:
                continue  # an event has reported it
            except Exception as error:  # A bug in a reload must not stop the volumes.
                context = {"message": "A reload failed", "exception": error}
                self._loop.call_exception_handler(context)
