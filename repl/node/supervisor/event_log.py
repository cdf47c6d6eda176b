"""The node's event log: a ring buffer of numbered events, and its copy on disk.

`EventRing` holds the newest `EVENTS_MAX` events of all volumes and of the daemon. It lives in the
supervisor's memory, so events outlive the worker that emitted them. Adding an event never blocks.

A follower has only a cursor and no queue of its own, so a slow follower costs nothing. If the ring
drops events before a follower has read them, the follower learns which numbers it missed.

Events are rate limited per volume and code, so a noisy volume loses its own events instead of
crowding out those of others. The next event that passes the limit carries the suppressed count.

`EventFile` keeps the events across a restart of the daemon.
`STATE_DIR/events.ndjson` holds one event per line. At `FILE_BYTES_MAX` it is rotated to
`events.1.ndjson`, which bounds the total size. The writing goes through `file_work`, so a hung
disk loses events but does not delay the daemon.

The files are never synced. A power loss may lose the newest lines, and a torn last line is skipped
on loading. No decision depends on these files.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from repl.api.commands import JsonObject
from repl.control.events import Batch
from repl.node.supervisor import file_work
from repl.system.background import spawn
from repl.vocabulary.events import EVENTS
from repl.vocabulary.sanitize import escaped, escaped_strings

EVENTS_MAX: Final = 4096
#: The rate limit per volume and code: a burst of `BURST_MAX` events, then one per `INTERVAL_S`.
BURST_MAX: Final = 20
INTERVAL_S: Final = 5.0

FILE_NAME: Final = "events.ndjson"
OLDER_NAME: Final = "events.1.ndjson"
#: The file is rotated when it reaches this size.
FILE_BYTES_MAX: Final = 1 << 20
#: The most events queued for writing. Further ones are not stored.
WAITING_MAX: Final = 1024
#: After an unclean stop, the last numbers used may not have been stored. Skip this many, to avoid
#: reusing one.
SKIPPED_NUMBERS: Final = 1000
#: How long `close` waits for a hung disk.
CLOSE_TIMEOUT_S: Final = 2.0

_log = logging.getLogger("repl.vocabulary.events")


class EventRing:
    """The ring buffer, an `EventSource`. Use it only on the event loop's thread."""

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
        self._waiters: set[asyncio.Future[None]] = set()
        self.last_number = 0
        #: The number of the newest dropped event. A reader with a lower cursor has missed events.
        self.dropped_number = 0
        #: Counts since the start. `counts`: added events, by volume and severity. `suppressed`:
        #: events that the rate limit rejected.
        self.counts: dict[tuple[str, str], int] = {}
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
        bucket = self._buckets.setdefault((volume, code), _Bucket(self._clock()))
        if not bucket.admit(self._clock()):
            bucket.suppressed += 1
            self.suppressed += 1
            return False
        key = (volume, severity)
        self.counts[key] = self.counts.get(key, 0) + 1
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
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)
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
        if self.last_number != number:
            return
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.add(waiter)
        try:
            await asyncio.wait((waiter,), timeout=timeout_s)
        finally:
            self._waiters.discard(waiter)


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


class EventFile:
    """The event log of one state directory. Call `keep` on the event loop's thread."""

    def __init__(self, state_dir: str, *, file_bytes_max: int = FILE_BYTES_MAX) -> None:
        self._path = Path(state_dir) / FILE_NAME
        self._older = Path(state_dir) / OLDER_NAME
        self._file_bytes_max = file_bytes_max
        self._waiting: list[JsonObject] = []
        self._has_work = asyncio.Event()
        self._is_closing = False
        #: The number of events that were not stored because the disk hung, was full or failed.
        self.lost = 0
        self._failing = False
        self._task: asyncio.Task[None] | None = None

    async def load(self, events_max: int) -> tuple[list[JsonObject], int]:
        """Return the newest stored events, and the number after which numbering continues."""
        events: list[JsonObject] = []
        for path in (self._older, self._path):
            with contextlib.suppress(OSError):
                events += _parse(await file_work.read_bytes(path))
        if not events:
            return [], 0
        last: int = events[-1]["number"]
        clean = events[-1]["code"] == "DAEMON_STOPPED"
        return events[-events_max:], last if clean else last + SKIPPED_NUMBERS

    def start(self) -> None:
        """Start to write."""
        self._task = spawn(asyncio.get_running_loop(), self._run(), "store events", essential=True)

    def keep(self, event: JsonObject) -> None:
        """Queue an event for writing. If the queue is full, count it in `lost` instead."""
        if len(self._waiting) >= WAITING_MAX:
            self.lost += 1
            return
        self._waiting.append(event)
        self._has_work.set()

    async def close(self) -> None:
        """Stop writing, after up to `CLOSE_TIMEOUT_S` for the events in the queue."""
        if self._task is not None:
            self._is_closing = True
            self._has_work.set()
            await asyncio.wait([self._task], timeout=CLOSE_TIMEOUT_S)
            self._task.cancel()

    async def _run(self) -> None:
        while self._waiting or not self._is_closing:
            if self._waiting:
                batch, self._waiting = self._waiting, []
                await self._store(batch)
            else:
                self._has_work.clear()
                await self._has_work.wait()

    async def _store(self, batch: list[JsonObject]) -> None:
        try:
            await self._write(batch)
        except Exception as error:  # Events are not worth stopping the volumes for.
            self.lost += len(batch)
            if not self._failing:
                _log.error("Cannot store events in %s: %r", self._path, error)
            self._failing = True
        else:
            self._failing = False

    async def _write(self, batch: list[JsonObject]) -> None:
        data = "".join(json.dumps(event) + "\n" for event in batch).encode()
        async with file_work.opened(self._path, "a+b") as file:
            if size_bytes := await file.tell():
                await file.seek(-1, os.SEEK_END)
                if await file.read(1) != b"\n":
                    data = b"\n" + data
            await file.write(data)
        if size_bytes + len(data) >= self._file_bytes_max:
            await file_work.run(os.replace, self._path, self._older)


def _parse(data: bytes) -> Iterator[JsonObject]:
    """Yield a file's events, skipping torn lines, unknown codes and numbers that do not ascend."""
    text = data[-2 * FILE_BYTES_MAX :].decode("utf-8", "replace")
    number = 0
    for line in text.splitlines():
        with contextlib.suppress(ValueError):
            event = json.loads(line)
            if _is_event(event) and event["number"] > number:
                number = event["number"]
                yield event


def _is_event(event: Any) -> bool:
    return (
        isinstance(event, dict)
        and type(event.get("number")) is int
        and 0 < event["number"] < 1 << 62
        and event.get("code") in EVENTS
        and all(isinstance(event.get(key), str) for key in ("volume", "severity", "text"))
        and isinstance(event.get("fields"), dict)
        and isinstance(event.get("time_s"), int | float)
    )
