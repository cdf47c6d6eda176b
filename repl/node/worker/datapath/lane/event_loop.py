"""An event loop that can tell for how long it has nothing to do.

The lane runs as one callback of the worker's loop, and waits for its own sockets in there. It must
return as soon as the loop has another callback, a timer or a ready descriptor.
"""

from __future__ import annotations

import asyncio
import heapq
import selectors
import time
from collections.abc import Callable
from typing import Any, Final, TypeVarTuple

from repl.node.event_loop import uses_uvloop

#: uvloop counts whole milliseconds, so its timers can be due this much later than they were set.
_TIMER_SLACK_S: Final = 0.0015

_Arguments = TypeVarTuple("_Arguments")


class WatchedLoop(asyncio.AbstractEventLoop):
    """A mixin that notes whatever is scheduled on a loop."""

    def __init__(self, *arguments: Any) -> None:
        #: The lane reads this. Its first byte is set when a callback or a descriptor is added.
        self.news = bytearray(2)
        #: Its second byte, for the `PolledThread`s.
        self.thread_news = memoryview(self.news)[1:]
        #: A heap of the times at which timers are due. Cancelled timers stay in it.
        self._due_s: list[float] = []
        super().__init__(*arguments)

    def epoll_fileno(self) -> int:
        """Return a descriptor that is readable while one of the loop's descriptors is ready."""
        raise NotImplementedError

    def take_news(self) -> bool:
        """Return whether anything was scheduled or became due since the last call."""
        has_news = self._forget_due(time.monotonic()) or self.news[0] != 0
        self.news[0] = 0
        return has_news

    def free_s(self, limit_s: float) -> float:
        """Return for how long, up to `limit_s`, no callback and no timer is due."""
        now_s = time.monotonic()
        if self._forget_due(now_s) or self.news[0]:
            return 0.0
        return min(self._due_s[0] - now_s, limit_s) if self._due_s else limit_s

    def call_unnoted(self, callback: Callable[[], None]) -> None:
        """Like `call_soon`, but it is no news."""
        super().call_soon(callback)

    def _forget_due(self, now_s: float) -> bool:
        due_s = self._due_s
        has_due = bool(due_s) and due_s[0] <= now_s
        while due_s and due_s[0] <= now_s:
            heapq.heappop(due_s)
        return has_due

    def _note_timer(self, delay_s: float) -> None:
        now_s = time.monotonic()
        if self._forget_due(now_s):
            self.news[0] = 1
        heapq.heappush(self._due_s, now_s + delay_s + _TIMER_SLACK_S)

    def call_soon(
        self, callback: Callable[[*_Arguments], object], *args: *_Arguments, context: Any = None
    ) -> asyncio.Handle:
        self.news[0] = 1
        return super().call_soon(callback, *args, context=context)

    def call_soon_threadsafe(
        self, callback: Callable[[*_Arguments], object], *args: *_Arguments, context: Any = None
    ) -> Any:
        handle = super().call_soon_threadsafe(callback, *args, context=context)
        self.news[0] = 1
        return handle

    def call_later(
        self,
        delay: float,
        callback: Callable[[*_Arguments], object],
        *args: *_Arguments,
        context: Any = None,
    ) -> asyncio.TimerHandle:
        self._note_timer(delay)
        return super().call_later(delay, callback, *args, context=context)

    def add_reader(
        self, fd: Any, callback: Callable[[*_Arguments], object], *args: *_Arguments
    ) -> None:
        # uvloop tells the kernel of the descriptor only when it polls again.
        self.news[0] = 1
        super().add_reader(fd, callback, *args)

    def add_writer(
        self, fd: Any, callback: Callable[[*_Arguments], object], *args: *_Arguments
    ) -> None:
        self.news[0] = 1
        super().add_writer(fd, callback, *args)


class _StockLoop(WatchedLoop, asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._epoll = selectors.EpollSelector()
        super().__init__(self._epoll)

    def epoll_fileno(self) -> int:
        return self._epoll.fileno()

    def call_at(
        self,
        when: float,
        callback: Callable[[*_Arguments], object],
        *args: *_Arguments,
        context: Any = None,
    ) -> asyncio.TimerHandle:
        # In uvloop it is the other way round: `call_at` calls `call_later`.
        self._note_timer(when - self.time())
        return super().call_at(when, callback, *args, context=context)


def new_watched_loop() -> WatchedLoop:
    """Return a new loop of the kind that `new_event_loop` would choose."""
    if not uses_uvloop():
        return _StockLoop()
    from nbdserver.net.uv_loop import UvLoop

    class WatchedUvLoop(WatchedLoop, UvLoop):  # type: ignore[misc]
        def epoll_fileno(self) -> int:
            return int(self._get_backend_id())  # type: ignore[attr-defined]

    return WatchedUvLoop()
