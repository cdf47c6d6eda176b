"""A real `DiskQueue` whose operations end when a test says so, and in the order that it chooses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from nbdserver.disk.queue import DiskQueue
from nbdserver.disk.threads import IoThreads


class HeldThreads:
    """Stands in for `IoThreads`. `calls` are those that have begun, oldest first."""

    def __init__(self) -> None:
        self.calls: list[tuple[Callable[[], Any], Callable[..., None]]] = []

    def run(self, call: Callable[[], Any], *, done: Callable[..., None]) -> None:
        self.calls.append((call, done))

    def end(self, index: int = 0) -> None:
        """Carry out one call and report it."""
        call, done = self.calls.pop(index)
        try:
            result = call()
        except OSError as error:
            done(None, error)
        else:
            done(result, None)

    def work(self) -> int:
        """End all calls, also those that begin meanwhile. Return how many there were."""
        count = 0
        while self.calls:
            self.end()
            count += 1
        return count


def held_queue(
    file: Any,
    threads: HeldThreads,
    sector_bytes: int = 1,
    in_turn: Callable[[Callable[[], None]], None] = lambda deliver: deliver(),
) -> DiskQueue:
    """Return a queue without a ring, which therefore needs no event loop."""
    return DiskQueue(cast(Any, None), file, sector_bytes, None, cast(IoThreads, threads), in_turn)
