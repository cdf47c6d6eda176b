"""Busy polling between small requests that arrive in quick succession.

Waking an idle CPU costs more than a small write, and a client at queue depth 1 pays for four
wake-ups per write. After a series of small turns, the worker therefore keeps polling for `WINDOW_S`
instead of sleeping. It polls the volume's sockets and ring itself, and runs their turns. Everything
else is left to the event loop, to which it returns after `VISIT_S`.

After an empty poll it calls sched_yield. The kernel may not yield to processes of another
scheduling group (sched(7)). Those share the CPU with the worker as with any busy process.

Spinning must not happen while the volume is idle or waits for an I/O thread, or after a turn with
large or many requests.
"""

from __future__ import annotations

import asyncio
import os
import select
from collections.abc import Callable, Sequence
from typing import Final

from nbdserver.disk.threads import IoThreads, PolledThread
from repl.node.clock import volume_now_s

#: How long the loop keeps polling after a turn.
WINDOW_S: Final = 300e-6
#: After this time, no further turn begins before the event loop has had its own.
VISIT_S: Final = 700e-6
#: Do not spin after a turn with more requests or bytes: its wake-up cost is negligible.
REQUESTS_MAX: Final = 4
BYTES_MAX: Final = 32 << 10
#: Spinning starts after this many consecutive small turns, each within `WINDOW_S` of the last.
STREAK_TURNS: Final = 8
#: A later turn takes this many off the count, which goes up to twice `STREAK_TURNS`. So the wait
#: for one sync does not end a series of commits.
LATE_TURNS: Final = 2
#: The descriptors are collected again after this time. The event loop serves a new one meanwhile.
SOURCES_S: Final = 0.02
#: If a yield takes longer than this, unrelated work is competing for the CPU. Spinning then adds
#: latency: a sleeping worker would preempt that work when data arrives, but one that yielded has to
#: wait for its next time slice.
CROWDED_S: Final = 1e-3
#: After such a yield, spinning is suspended for this multiple of the time lost, which bounds the
#: loss. If the CPU is still contended afterwards, each suspension is four times as long as the
#: last, up to `REST_S_MAX`.
REST_FACTOR: Final = 32
REST_S_MAX: Final = 2.0

#: A turn for each descriptor. It returns False if the next one needs the event loop.
Sources = dict[int, Callable[[], bool]]


class BusyPoll:
    """The busy polling of one event loop.

    It does not spin while any of `threads` has a call pending. Such a thread needs the GIL when its
    call returns, and a loop that never sleeps would starve it. While `sources` returns none, the
    event loop does all polling.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        threads: Sequence[IoThreads],
        *,
        enabled: bool,
        sources: Callable[[], Sources] = dict,
        now_s: Callable[[], float] = volume_now_s,
        give_way: Callable[[], None] = os.sched_yield,
    ) -> None:
        self._loop = loop
        self._threads = list(threads)
        self._enabled = enabled
        self._sources = sources
        self._now_s = now_s
        self._give_way = give_way
        self._streak = 0
        #: Whether the last turn for requests was a small one.
        self._is_small = False
        self._until_s = 0.0
        self._rest_s = self._rest_until_s = 0.0
        self._looking = False
        #: The last result of `sources`, the poll for it, and until when both are used.
        self._known: Sources = {}
        self._ready: Callable[[int], list[tuple[int, int]]] = select.poll().poll
        self._known_until_s = 0.0
        #: The total time spent spinning between turns, including time yielded to other processes.
        self.spun_s = 0.0
        self._counted_s = 0.0

    def after_turn(self, begun_s: float, requests: int, size_bytes: int) -> None:
        """Record a finished turn, and start spinning if it extends a series of small ones.

        `begun_s` is when the turn began. `requests` counts its client requests or peer frames.
        """
        if not self._enabled or requests > REQUESTS_MAX or size_bytes > BYTES_MAX:
            self.stop()
            return
        self._is_small = True
        if begun_s <= self._until_s:
            self._streak = min(self._streak + 1, 2 * STREAK_TURNS)
        else:
            self._streak = max(self._streak - LATE_TURNS, 0)
        self._open_window()

    def after_disk(self) -> None:
        """Record a turn for the disk's results. It prolongs a series, but does not start one."""
        if self._is_small:
            self._open_window()

    def _open_window(self) -> None:
        self._counted_s = now_s = self._now_s()
        self._until_s = now_s + WINDOW_S
        if not self._looking and self._wanted(now_s):
            self._looking = True
            self._loop.call_soon(self._look)

    def stop(self) -> None:
        """Stop spinning until the next series of small turns. Call it when there is other work."""
        self._streak, self._is_small = 0, False

    def _wanted(self, now_s: float) -> bool:
        if self._streak < STREAK_TURNS or not self._rest_until_s <= now_s < self._until_s:
            return False
        return self.is_allowed

    @property
    def is_allowed(self) -> bool:
        """Whether the setting allows spinning, and no thread needs the processor."""
        for threads in self._threads:
            if threads.pending:
                return False
        return self._enabled

    @property
    def is_allowed_in_lane(self) -> bool:
        """Like `is_allowed`, but the lane polls without the GIL, and for a `PolledThread` too."""
        for threads in self._threads:
            if threads.pending and not isinstance(threads, PolledThread):
                return False
        return self._enabled

    def _look(self) -> None:
        """Poll for a while, and reschedule: with a callback ready, the loop does not sleep."""
        now_s = self._now_s()
        if now_s >= self._known_until_s:
            self._collect_sources(now_s)
        back_s, sources, ready = now_s + VISIT_S, self._known, self._ready
        while self._wanted(now_s):
            stays = bool(sources)
            if stays and (events := ready(0)):
                for descriptor, _events in events:
                    stays = sources[descriptor]() and stays
                self._counted_s = now_s = self._now_s()
            else:
                now_s = self._yield(now_s)
            if not stays:
                self._known_until_s = 0.0  # the source may have been closed
            if not stays or now_s >= back_s:
                self._loop.call_soon(self._look)
                return
        # A closed connection's buffers must not stay alive here.
        self._looking, self._known, self._known_until_s = False, {}, 0.0

    def _collect_sources(self, now_s: float) -> None:
        self._known, poll = self._sources(), select.poll()
        for descriptor in self._known:
            poll.register(descriptor, select.POLLIN)
        self._ready, self._known_until_s = poll.poll, now_s + SOURCES_S

    def _yield(self, before_s: float) -> float:
        """Let others have the CPU, and return the time."""
        self._give_way()
        now_s = self._now_s()
        if now_s - before_s > CROWDED_S:
            self._rest(now_s, now_s - before_s)
        self.spun_s += now_s - self._counted_s
        self._counted_s = now_s
        return now_s

    def _rest(self, now_s: float, lost_s: float) -> None:
        again = now_s - self._rest_until_s < self._rest_s
        self._rest_s = min(4 * self._rest_s if again else REST_FACTOR * lost_s, REST_S_MAX)
        self._rest_until_s = now_s + self._rest_s
