"""A query that the page repeats in the background, so that no update waits for its answer."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from enum import StrEnum
from typing import Final

from repl.api.commands import JsonObject
from repl.messages.errors import ReplError
from repl.node.http.web.texts import presentable
from repl.system.background import spawn

#: An answer counts as stale once the next one is overdue by this much.
OVERDUE_S: Final = 5.0
#: The longest pause after a failure.
RETRY_PAUSE_S: Final = 15.0


class State(StrEnum):
    """How far the page can trust what it has. `static/parts.js` draws each state."""

    #: The first query has not ended.
    LOADING = "loading"
    CURRENT = "current"
    #: The last query succeeded, but that was too long ago.
    STALE = "stale"
    #: The last query failed. The content of an earlier one stays.
    FAILED = "failed"


class Reading:
    """The last outcome of `read`, which returns what the page shows or raises ReplError."""

    def __init__(self, read: Callable[[], Awaitable[JsonObject]], pause_s: float) -> None:
        self._read = read
        self._pause_s = pause_s
        self._content: JsonObject | None = None
        #: When `_content` was read, in seconds since 1970.
        self._read_at_s: float | None = None
        self._error: JsonObject | None = None
        self._due_s = -math.inf
        self._subject: object = None
        self._task: asyncio.Task[None] | None = None

    @property
    def state(self) -> State:
        if self._error is not None:
            return State.FAILED
        if self._content is None:
            return State.LOADING
        if time.monotonic() > self._due_s + OVERDUE_S:
            return State.STALE
        return State.CURRENT

    def to_json(self) -> JsonObject:
        return {
            "state": self.state,
            "content": self._content,
            "read_at_s": self._read_at_s,
            "error": self._error,
        }

    def renew(self, subject: object = None) -> None:
        """Begin the next query if it is due, or if `subject` has changed since the last."""
        if self._task is not None and not self._task.done():
            return
        if subject != self._subject:
            self._subject = subject
            self._due_s = min(self._due_s, time.monotonic())
        if time.monotonic() >= self._due_s:
            self._task = spawn(asyncio.get_running_loop(), self._query(), "read for the page")

    async def wait(self, timeout_s: float) -> None:
        """Wait for the query that is running, for at most `timeout_s`."""
        if self._task is not None:
            await asyncio.wait([self._task], timeout=timeout_s)

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _query(self) -> None:
        try:
            self._content = await self._read()
        except ReplError as error:
            self._fail(error)
        except Exception as bug:
            why = f"this is a bug: {type(bug).__name__}"
            self._fail(ReplError("The query has failed.", why, "journalctl -u repld"))
            raise
        else:
            self._read_at_s = time.time()
            self._error = None
            self._due_s = time.monotonic() + self._pause_s

    def _fail(self, error: ReplError) -> None:
        self._error = presentable(error.to_json())
        self._due_s = time.monotonic() + min(self._pause_s, RETRY_PAUSE_S)
