"""Staying awake between small requests that follow each other closely (design §10).

To wake a sleeping processor costs more than a small write does, and a client that waits for each
answer pays for it four times a write. So after such a turn the loop goes on looking at its sockets
for a moment, and between two looks offers the processor to others. The kernel may decline that for
those of another scheduling group (sched(7)): they share the processor as with any busy process.

Must never keep the loop from a socket or a timer, and never run for a volume that is idle or waits
for a thread, nor after a turn with large or many requests.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Sequence
from typing import Final

from repl.node.clock import volume_now_s
from repl.store.iothreads import IoThreads

#: For how long after a turn the next one is waited for awake.
WINDOW_S: Final = 300e-6
#: Turns with more than this pay for their wake-up many times over.
REQUESTS_MAX: Final = 4
BYTES_MAX: Final = 32 << 10
#: So many small turns in a row, each within the window of the one before, and the next is expected.
STREAK_TURNS: Final = 8
#: Whoever keeps the processor for so long is no part of our request. A sleeper would have
#: interrupted it when its bytes came; one who gave way has to wait.
CROWDED_S: Final = 1e-3
#: Then the loop sleeps as usual for so many times as long, which bounds what is lost that way;
#: four times as long as the last time if the processor is still crowded.
REST_FACTOR: Final = 32
REST_S_MAX: Final = 2.0


class Spin:
    """Keeps `loop` from sleeping. `threads` are those that need the interpreter's lock when their
    calls end: a loop that never sleeps would hardly let them have it."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        threads: Sequence[IoThreads],
        *,
        enabled: bool,
        now_s: Callable[[], float] = volume_now_s,
        give_way: Callable[[], None] = os.sched_yield,
    ) -> None:
        self._loop = loop
        self._threads = list(threads)
        self._enabled = enabled
        self._now_s = now_s
        self._give_way = give_way
        self._streak = 0
        self._until_s = 0.0
        self._rest_s = self._rest_until_s = 0.0
        self._looking = False
        #: Time between turns in which the loop was kept awake, whoever had the processor.
        self.spun_s = 0.0
        self._counted_s = 0.0

    def after_turn(self, begun_s: float, requests: int, size_bytes: int) -> None:
        """A turn has ended that began at `begun_s` with so many requests or frames."""
        if not self._enabled or requests > REQUESTS_MAX or size_bytes > BYTES_MAX:
            self.stop()
            return
        self._streak = self._streak + 1 if begun_s <= self._until_s else 0
        self._counted_s = now_s = self._now_s()
        self._until_s = now_s + WINDOW_S
        if not self._looking and self._wanted(now_s):
            self._looking = True
            self._loop.call_soon(self._look)

    def stop(self) -> None:
        """There is other work than small requests: sleep as usual until the next streak."""
        self._streak = 0

    def _wanted(self, now_s: float) -> bool:
        if self._streak < STREAK_TURNS or not self._rest_until_s <= now_s < self._until_s:
            return False
        for threads in self._threads:  # noqa: SIM110 (a generator costs more than the rest)
            if threads.pending:
                return False
        return True

    def _look(self) -> None:
        """A loop with a callback to run polls its sockets and does not sleep."""
        before_s = self._now_s()
        if not self._wanted(before_s):
            self._looking = False
            return
        self._give_way()
        now_s = self._now_s()
        if now_s - before_s > CROWDED_S:
            self._rest(now_s, now_s - before_s)
        self.spun_s += now_s - self._counted_s
        self._counted_s = now_s
        self._loop.call_soon(self._look)

    def _rest(self, now_s: float, lost_s: float) -> None:
        again = now_s - self._rest_until_s < self._rest_s
        self._rest_s = min(4 * self._rest_s if again else REST_FACTOR * lost_s, REST_S_MAX)
        self._rest_until_s = now_s + self._rest_s
