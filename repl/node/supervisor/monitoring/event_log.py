"""The copy of the node's events on disk, which keeps them across a restart of the daemon.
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
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from repl.api.commands import JsonObject
from repl.messages.events import EVENTS
from repl.node.supervisor import file_work
from repl.node.tasks import Tasks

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

_log = logging.getLogger("repl.events")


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
        self._writing = Tasks()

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
        self._writing.start(self._run(), "store events", essential=True)

    def keep(self, event: JsonObject) -> None:
        """Queue an event for writing. If the queue is full, count it in `lost` instead."""
        if len(self._waiting) >= WAITING_MAX:
            self.lost += 1
            return
        self._waiting.append(event)
        self._has_work.set()

    async def close(self) -> None:
        """Stop writing, after up to `CLOSE_TIMEOUT_S` for the events in the queue."""
        self._is_closing = True
        self._has_work.set()
        await self._writing.wait(CLOSE_TIMEOUT_S)
        self._writing.cancel()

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
