"""The event log on disk, which keeps events available across a restart of the daemon.

`STATE_DIR/events.ndjson` holds one event per line. At `FILE_BYTES_MAX` it is rotated to
`events.1.ndjson`, which bounds the total size. A separate thread does the writing, so a hung disk
loses events but does not delay the daemon.

The files are never synced. A power loss may lose the newest lines, and a torn last line is skipped
on loading. No decision depends on these files.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import queue
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from repl.events import EVENTS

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

Event = dict[str, Any]

_log = logging.getLogger("repl.events")


class EventFile:
    """The event log of one state directory. Call `keep` on the event loop's thread."""

    def __init__(self, state_dir: str, *, file_bytes_max: int = FILE_BYTES_MAX) -> None:
        self._path = Path(state_dir) / FILE_NAME
        self._older = Path(state_dir) / OLDER_NAME
        self._file_bytes_max = file_bytes_max
        self._waiting: queue.Queue[Event | None] = queue.Queue(WAITING_MAX)
        #: The number of events that were not stored because the disk hung, was full or failed.
        self.lost = 0
        self._failing = False
        self._thread = threading.Thread(target=self._run, name="events", daemon=True)

    def load(self, events_max: int) -> tuple[list[Event], int]:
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

    def keep(self, event: Event) -> None:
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

    def _store(self, batch: list[Event]) -> None:
        try:
            self._write(batch)
        except Exception as error:  # Events are not worth stopping the volumes for.
            self.lost += len(batch)
            if not self._failing:
                _log.error("Cannot store events in %s: %r", self._path, error)
            self._failing = True
        else:
            self._failing = False

    def _write(self, batch: list[Event]) -> None:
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


def _read(path: Path) -> Iterator[Event]:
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
