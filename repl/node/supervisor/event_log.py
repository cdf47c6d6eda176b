"""The node's event log: a ring buffer of numbered events, and its copy on disk.

`EventRing` holds the newest `EVENTS_MAX` events of all volumes and of the daemon. It lives in the
supervisor's memory, so events outlive the worker that emitted them. Adding an event never blocks.

A follower has only a cursor and no queue of its own, so a slow follower costs nothing. If the ring
drops events before a follower has read them, the follower learns which numbers it missed.

Events are rate limited per volume and code, so a noisy volume loses its own events instead of
crowding out those of others. The next event that passes the limit carries the suppressed count.

`EventFile` keeps the events across a restart of the daemon.
`STATE_DIR/events.ndjson` holds one event per line. At `FILE_BYTES_MAX` it is rotated to
`events.1.ndjson`, which bounds the total size. A separate thread does the writing, so a hung disk
loses events but does not delay the daemon.

The files are never synced. A power loss may lose the newest lines, and a torn last line is skipped
on loading. No decision depends on these files.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from repl.api.commands import JsonObject
from repl.control.events import Batch
from repl.events import EVENTS
from repl.sanitize import escaped, escaped_strings

EVENTS_MAX: Final = 4096
#: The rate limit per volume and code: a burst of `BURST_MAX` events, then one per `INTERVAL_S`.
BURST_MAX: Final = 20
INTERVAL_S: Final = 5.0

FILE_NAME: Final = "events.ndjson"
OLDER_NAME: Final = "events.1.ndjson"
#: The file is rotated when it reaches this size.
FILE_BYTES_MAX: Final = 1 << 20
#: The most events queued for the writer thread. Further ones are not stored.
WAITING_MAX: Final = 1024
#: After an unclean stop, the last numbers used may not have been stored. Skip this many, to avoid
#: reusing one.
SKIPPED_NUMBERS: Final = 1000
#: How long `close` waits for a hung disk.
CLOSE_TIMEOUT_S: Final = 2.0

_log = logging.getLogger("repl.events")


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
        self._waiting: queue.Queue[JsonObject | None] = queue.Queue(WAITING_MAX)
        #: The number of events that were not stored because the disk hung, was full or failed.
        self.lost = 0
        self._failing = False
        self._thread = threading.Thread(target=self._run, name="events", daemon=True)

    def load(self, events_max: int) -> tuple[list[JsonObject], int]:
        """Return the newest stored events, and the number after which numbering continues."""
        events = [*_read(self._older), *_read(self._path)][-events_max:]
        if not events:
            return [], 0
        last: int = events[-1]["number"]
        clean = events[-1]["code"] == "DAEMON_STOPPED"
        return events, last if clean else last + SKIPPED_NUMBERS

    def start(self) -> None:
        """Start the writer thread."""
        self._thread.start()

    def keep(self, event: JsonObject) -> None:
        """Queue an event for writing. If the queue is full, count it in `lost` instead."""
        try:
            self._waiting.put_nowait(event)
        except queue.Full:
            self.lost += 1

    def close(self) -> None:
        """Stop the writer thread, waiting up to `CLOSE_TIMEOUT_S` for it to write the queue."""
        if not self._thread.is_alive():
            return
        with contextlib.suppress(queue.Full):
            self._waiting.put_nowait(None)
            self._thread.join(CLOSE_TIMEOUT_S)

    def _run(self) -> None:
        while (event := self._waiting.get()) is not None:
            batch = [event]
            with contextlib.suppress(queue.Empty):
                while (more := self._waiting.get_nowait()) is not None:
                    batch.append(more)
                self._store(batch)
                return
            self._store(batch)

    def _store(self, batch: list[JsonObject]) -> None:
        try:
            self._write(batch)
        except Exception as error:  # Events are not worth stopping the volumes for.
            self.lost += len(batch)
            if not self._failing:
                _log.error("Cannot store events in %s: %r", self._path, error)
            self._failing = True
        else:
            self._failing = False

    def _write(self, batch: list[JsonObject]) -> None:
        data = "".join(json.dumps(event) + "\n" for event in batch).encode()
        with self._path.open("ab") as file:
            if file.tell() and not _ends_a_line(self._path):
                data = b"\n" + data
            file.write(data)
            full = file.tell() >= self._file_bytes_max
        if full:
            os.replace(self._path, self._older)


def _ends_a_line(path: Path) -> bool:
    with path.open("rb") as file:
        file.seek(-1, os.SEEK_END)
        return file.read(1) == b"\n"


def _read(path: Path) -> Iterator[JsonObject]:
    """Yield a file's events, skipping torn lines, unknown codes and numbers that do not ascend."""
    try:
        text = path.read_bytes()[-2 * FILE_BYTES_MAX :].decode("utf-8", "replace")
    except OSError:
        return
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
