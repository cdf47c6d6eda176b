"""Worker threads for file operations that may block, and the delivery of their results.

There are three thread pools, so that no kind of work waits behind another:

- single operations: uncached reads, large writes and block status queries;
- long operations (zeroing), which run in steps and take turns;
- syncs.

A worker thread never touches a connection, except to check whether it is closed. It produces an
`Outcome`, and the outcomes are delivered in batches on the event loop thread.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from nbdserver.buffers import Chunk
from nbdserver.wire.replies import Data, Extents, Part

if TYPE_CHECKING:
    from nbdserver.requests import Request

SINGLE_THREADS: Final = 4


@dataclass(slots=True)
class Outcome:
    """The result of a request.

    `bug` is an unexpected exception in the server. `error` is a Linux errno, `text` explains it,
    and `at` is the offset of the failed byte if that is known. On success, at most one of `data`,
    `parts` and `statuses` is set.
    """

    error: int = 0
    text: str = ""
    at: int | None = None
    data: Data | None = None
    parts: Sequence[Part] | None = None
    statuses: Mapping[int, Extents] | None = None
    hold: Chunk | None = None
    bug: Exception | None = None


#: `Work` does a whole single operation. `Step` does one step of a long operation and returns None
#: if more steps remain.
Work = Callable[[], Outcome]
Step = Callable[[], Outcome | None]


class FileThreads:
    """The thread pools. `deliver` gets batches of (request, outcome) on the event loop thread."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        deliver: Callable[[Sequence[tuple[Request, Outcome]]], None],
    ) -> None:
        self._loop = loop
        self._deliver = deliver
        self._finished: deque[tuple[Request, Outcome]] = deque()
        self._single = ThreadPoolExecutor(SINGLE_THREADS, thread_name_prefix="nbdserver-file")
        self._long = ThreadPoolExecutor(1, thread_name_prefix="nbdserver-zero")
        self._sync = ThreadPoolExecutor(1, thread_name_prefix="nbdserver-sync")

    def close(self) -> None:
        """Wait for all submitted work to finish. Undelivered outcomes are never delivered."""
        for pool in (self._single, self._long, self._sync):
            pool.shutdown(wait=True)

    def run(self, request: Request, work: Work) -> None:
        """Run a single operation in a worker thread."""
        self._single.submit(self._do, request, work)

    def run_steps(self, request: Request, step: Step, progressed: Callable[[], None]) -> None:
        """Run a long operation step by step, taking turns with the other long operations.

        `progressed` is called on the event loop thread after every step but the last. Once the
        connection is closed, no further step starts: the request was never acknowledged, and other
        clients are waiting for it to end.
        """
        self._long.submit(self._do_step, request, step, progressed)

    def sync(self, work: Callable[[], Outcome], done: Callable[[Outcome], None]) -> None:
        """Run a sync in the sync thread, then call `done` on the event loop thread."""
        self._sync.submit(self._do_sync, work, done)

    def _do(self, request: Request, work: Work) -> None:
        self._finish(request, _guarded(work))

    def _do_step(self, request: Request, step: Step, progressed: Callable[[], None]) -> None:
        connection = request.connection
        outcome = Outcome() if connection is None or connection.closed else _guarded(step)
        if outcome is not None:
            self._finish(request, outcome)
        else:
            self._loop.call_soon_threadsafe(self._next_step, request, step, progressed)

    def _next_step(self, request: Request, step: Step, progressed: Callable[[], None]) -> None:
        self.run_steps(request, step, progressed)
        progressed()

    def _do_sync(self, work: Work, done: Callable[[Outcome], None]) -> None:
        outcome = _guarded(work)
        assert outcome is not None
        self._loop.call_soon_threadsafe(done, outcome)

    def _finish(self, request: Request, outcome: Outcome | None) -> None:
        assert outcome is not None
        self._finished.append((request, outcome))
        self._loop.call_soon_threadsafe(self._deliver_all)

    def _deliver_all(self) -> None:
        batch = []
        while self._finished:
            batch.append(self._finished.popleft())
        if batch:
            self._deliver(batch)


def _guarded(work: Step) -> Outcome | None:
    try:
        return work()
    except Exception as bug:  # a server bug: logged when the outcome is delivered
        return Outcome(bug=bug)
