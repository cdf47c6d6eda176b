"""The node's events in memory: a ring buffer of numbered events.

`EventRing` holds the newest `EVENTS_MAX` events of all volumes and of the daemon. It lives in the
supervisor's memory, so events outlive the worker that emitted them. Adding an event never blocks.

A follower has only a cursor and no queue of its own, so a slow follower costs nothing. If the ring
drops events before a follower has read them, the follower learns which numbers it missed.

Events are rate limited per volume and code, so a noisy volume loses its own events instead of
crowding out those of others. The next event that passes the limit carries the suppressed count.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from repl.api.commands import JsonObject
from repl.messages.sanitize import escaped, escaped_strings

EVENTS_MAX: Final = 4096
#: The rate limit per volume and code: a burst of `BURST_MAX` events, then one per `INTERVAL_S`.
BURST_MAX: Final = 20
INTERVAL_S: Final = 5.0


class Batch(NamedTuple):
    """The events found, the last number examined, and whether requested events were dropped."""

    events: list[JsonObject]
    cursor: int
    lost: bool


class EventRing:
    """The ring buffer. Use it only on the event loop's thread."""

    def __init__(
        self,
        *,
        events_max: int = EVENTS_MAX,
        keep: Callable[[JsonObject], None] = lambda _event: None,
        clock: Callable[[], float] = time.monotonic,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        """`keep` is called with each added event, to store it. It must not block."""
        self._events: deque[JsonObject] = deque()
        self._events_max = events_max
        self._keep = keep
        self._clock = clock
        self._wall_clock = wall_clock
        self._buckets: dict[tuple[str, str], _Bucket] = {}
        #: Set for an instant when an event is added.
        self._added = asyncio.Event()
        self.last_number = 0
        #: The number of the newest dropped event. A reader with a lower cursor has missed events.
        self.dropped_number = 0
        #: Counts since the start. `counts`: added events, by severity. `suppressed`: events that
        #: the rate limit rejected.
        self.counts: Counter[str] = Counter()
        self.suppressed = 0

    def resume(self, events: Iterable[JsonObject], last_number: int) -> None:
        """Load the events of an earlier daemon. Numbering continues after `last_number`."""
        assert not self._events, "resume comes first"
        for event in events:
            self._append(event)
        assert last_number >= self.last_number
        self.last_number = last_number
        if not self._events:
            self.dropped_number = last_number

    def add(
        self,
        code: str,
        severity: str,
        text: str,
        fields: dict[str, Any],
        *,
        volume: str = "",
        time_s: float | None = None,
    ) -> bool:
        """Add an event. Return False if the rate limit for its volume and code suppressed it."""
        bucket = self._buckets.pop((volume, code), None) or _Bucket(self._clock())
        self._buckets[volume, code] = bucket
        if len(self._buckets) > EVENTS_MAX:  # the names of deleted volumes must not pile up
            del self._buckets[next(iter(self._buckets))]
        if not bucket.admit(self._clock()):
            bucket.suppressed += 1
            self.suppressed += 1
            return False
        self.counts[severity] += 1
        event: JsonObject = {
            "number": self.last_number + 1,
            "time_s": round(time_s if time_s is not None else self._wall_clock(), 3),
            "volume": volume,
            "code": code,
            "severity": severity,
            "text": escaped(text),
            "fields": escaped_strings(fields),
        }
        if bucket.suppressed:
            event["suppressed"], bucket.suppressed = bucket.suppressed, 0
        self._append(event)
        self._keep(event)
        self._added.set()
        self._added.clear()
        return True

    def _append(self, event: JsonObject) -> None:
        self._events.append(event)
        self.last_number = event["number"]
        if len(self._events) > self._events_max:
            self.dropped_number = self._events.popleft()["number"]

    def after(self, number: int, volume: str | None, limit: int) -> Batch:
        """Return at most `limit` events after `number`, only those of `volume` if it is given.

        `lost` is true if events after `number` have been dropped, or if `number` is higher than any
        that this node has assigned.
        """
        lost = number < self.dropped_number or number > self.last_number
        cursor = self.dropped_number if lost else number
        found: list[JsonObject] = []
        for event in self._events:
            if event["number"] <= cursor:
                continue
            if len(found) >= limit:
                break
            cursor = event["number"]
            if volume is None or event["volume"] == volume:
                found.append(event)
        return Batch(found, cursor, lost)

    async def wait(self, number: int, timeout_s: float) -> None:
        """Return when there is an event after `number`, or after `timeout_s`."""
        if self.last_number == number:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._added.wait()


class _Bucket:
    """The token bucket for one volume and event code."""

    __slots__ = ("_left", "_seen_s", "suppressed")

    def __init__(self, now_s: float) -> None:
        self._left = float(BURST_MAX)
        self._seen_s = now_s
        self.suppressed = 0

    def admit(self, now_s: float) -> bool:
        passed_s, self._seen_s = now_s - self._seen_s, now_s
        self._left = min(float(BURST_MAX), self._left + passed_s / INTERVAL_S)
        if self._left < 1:
            return False
        self._left -= 1
        return True
