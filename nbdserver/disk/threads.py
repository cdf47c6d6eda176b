"""A fixed-size thread pool for the blocking calls of an event loop.

It creates no futures or tasks. Each call costs one queue entry, and each batch of completions one
wake-up of the loop. Callbacks run only on the loop's thread. No call is lost: `close` waits for all
of them and runs the outstanding callbacks.
"""

from __future__ import annotations

import asyncio
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, TypeVar

from nbdserver.linux.shortage import retrying

Result = TypeVar("Result")
#: A completion callback: `done(result, None)` on success, `done(None, error)` on failure.
Done = Callable[[Result | None, Exception | None], None]

_Call = tuple[Callable[..., Any], tuple[Any, ...], Done[Any]]


class IoThreads:
    """A pool of `threads` threads, named `use`-0, `use`-1 and so on.

    They start immediately, or with `on_demand` when a call finds all others busy.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, use: str, threads: int, *, on_demand: bool = False
    ) -> None:
        assert threads > 0
        #: The number of submitted calls whose `done` has not been called yet.
        self.pending = 0
        self._loop = loop
        self._calls: SimpleQueue[_Call | None] = SimpleQueue()
        self._finished: deque[tuple[Done[Any], Any, Exception | None]] = deque()
        self._wake_lock = threading.Lock()
        self._wake_sent = False
        self._closed = self._is_abandoned = False
        self._use = use
        self._threads: list[threading.Thread] = []
        self._unstarted = threads
        while self._unstarted and not on_demand:
            self._start_thread()

    def _start_thread(self) -> None:
        name = f"{self._use}-{len(self._threads)}"
        thread = threading.Thread(target=self._work, name=name, daemon=True)
        thread.start()
        self._threads.append(thread)
        self._unstarted -= 1

    def run(self, call: Callable[..., Result], *args: Any, done: Done[Result]) -> None:
        """Call `call(*args)` in a thread, then `done(result, error)` on the loop.

        Calls start in the order given; with more than one thread they may end in any order. Call
        this on the loop's thread.
        """
        assert not self._closed, "the pool is closed"
        if self._unstarted and self.pending >= len(self._threads):
            try:
                self._start_thread()
            except RuntimeError:  # the system allows no more threads, so the call waits for one
                if not self._threads:
                    raise
        self.pending += 1
        self._calls.put((call, args, done))

    def close(self) -> None:
        """Block until every call has ended, then run the outstanding callbacks.

        A callback that runs from here must not submit another call.
        """
        if self._closed:
            return
        self._closed = True
        for _ in self._threads:
            self._calls.put(None)
        for thread in self._threads:
            thread.join()
        self._deliver()
        assert self.pending == 0

    def abandon(self) -> None:
        """Close without waiting. The calls still run, but none is reported."""
        if not self._closed:
            self._closed = self._is_abandoned = True
            for _ in self._threads:
                self._calls.put(None)

    def _work(self) -> None:
        while (entry := self._calls.get()) is not None:
            call, args, done = entry
            result: Any = None
            error: Exception | None = None
            try:
                result = call(*args)
            except Exception as failure:
                # Pass every exception to `done`, which can act on it on the loop's thread. If it
                # ended this thread instead, the call would never complete.
                error = failure
            self._finished.append((done, result, error))
            # The thread may now wait for hours, and must not keep the call's buffers alive.
            del entry, call, args, done, result, error
            with self._wake_lock:
                if self._wake_sent or self._closed:
                    continue
                self._wake_sent = True
            self._wake_loop()

    def _wake_loop(self) -> None:
        try:
            self._loop.call_soon_threadsafe(self._deliver)
        except RuntimeError:
            # If the loop is already closed, `close` runs the callbacks.
            if not self._loop.is_closed():
                raise

    def _deliver(self) -> None:
        with self._wake_lock:
            # Clear the flag before draining, so that a later completion sends its own wake-up.
            self._wake_sent = False
        finished = self._finished
        while finished and not self._is_abandoned:
            done, result, error = finished.popleft()
            self.pending -= 1
            try:
                done(result, error)
            except BaseException:
                # Propagate the callback's exception, but still deliver the other completions.
                if finished and not self._closed:
                    self._loop.call_soon(self._deliver)
                raise


class PolledThread(IoThreads):
    """One thread whose results a busy callback of the loop can take itself.

    It wakes the loop through a descriptor. Unlike a scheduled callback, that can be taken back.
    It also sets the byte `flag`, for a callback that is too busy to look at the descriptor. A call
    that goes on may signal its progress in the same two ways.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, use: str, flag: memoryview, *, on_demand: bool
    ) -> None:
        self.flag = flag
        #: Called on the loop after each wake-up that `take_signal` has not taken back.
        self.on_signal: Callable[[], None] = lambda: None
        self.wake_fd = retrying(os.eventfd, 0, os.EFD_CLOEXEC | os.EFD_NONBLOCK, is_brief=True)
        # An abandoned thread may still write to it, so it lives as long as this object.
        weakref.finalize(self, os.close, self.wake_fd).atexit = False
        super().__init__(loop, use, 1, on_demand=on_demand)
        loop.add_reader(self.wake_fd, self._on_readable)

    def next_result(self) -> object:
        """Return the result of the oldest call that has ended and is not reported, or None."""
        return self._finished[0][1] if self._finished else None

    def drop_result(self) -> None:
        """Skip the callback of the only pending call, whose result `next_result` has returned."""
        assert self.pending == 1
        self._finished.popleft()
        self.pending = 0
        self._on_readable()

    def take_signal(self) -> bool:
        """Take a wake-up back. Return False if there is none, or if a result needs it."""
        has_signal = self._clear()
        if self._finished:
            self._wake_loop()
            return False
        return has_signal

    def _clear(self) -> bool:
        self.flag[0] = 0
        try:
            os.eventfd_read(self.wake_fd)
        except BlockingIOError:
            return False  # the thread may have yet to write, which then wakes the loop in vain
        return True

    def _on_readable(self) -> None:
        self._clear()
        self.on_signal()
        self._deliver()

    def close(self) -> None:
        self._loop.remove_reader(self.wake_fd)
        super().close()

    def abandon(self) -> None:
        self._loop.remove_reader(self.wake_fd)
        super().abandon()

    def _wake_loop(self) -> None:
        self.flag[0] = 1
        os.eventfd_write(self.wake_fd, 1)
