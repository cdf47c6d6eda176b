"""A schedule's findings in `state_dir`, so that a restart does not make its backups look better.

The store has the truth. The file only bridges the time until a turn reaches the store again.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from pathlib import Path
from typing import Final

from repl.api.schema import conform
from repl.node.supervisor import file_work
from repl.node.supervisor.backups import reports
from repl.node.supervisor.backups.reports import Findings
from repl.node.supervisor.backups.tracker import Tracker
from repl.system.files import replace_file

FORMAT_VERSION: Final = 1
#: How long a stuck `state_dir` may delay the start or the end of a schedule.
WAIT_S: Final = 1.0


class Memory:
    """The file that keeps what is known of one volume's backups across a restart.

    A failure to read or write the file is ignored.
    """

    def __init__(self, state_dir: str, volume: str, entry_id: int, tracker: Tracker) -> None:
        self._entry_id = entry_id
        self._path = Path(state_dir, "backups", f"{volume}.json")
        self._tracker = tracker
        self._token = ""

    async def recall(self) -> None:
        """Give the tracker what the file has, unless it is of another volume of that name."""
        with contextlib.suppress(OSError, ValueError, TypeError, KeyError, RecursionError):
            async with asyncio.timeout(WAIT_S):
                found = json.loads(await file_work.run(self._path.read_bytes))
            findings = conform(Findings, found["findings"])
            self._token = findings["token"]
            if (found["format"], found["entry_id"]) == (FORMAT_VERSION, self._entry_id):
                passed_s = max(time.time() - found["saved_at_s"], 0)
                self._tracker.recall(reports.aged(findings, passed_s))

    @property
    def is_behind(self) -> bool:
        """Whether there is a schedule, and its findings have changed."""
        findings = self._tracker.findings()
        return bool(findings["store"]) and findings["token"] not in ("", self._token)

    async def save(self) -> None:
        findings = self._tracker.findings()
        fields = {"format": FORMAT_VERSION, "entry_id": self._entry_id, "saved_at_s": time.time()}
        with contextlib.suppress(OSError):
            await file_work.run(self._write, json.dumps(fields | {"findings": findings}))
            self._token = findings["token"]

    def _write(self, text: str) -> None:
        self._path.parent.mkdir(mode=0o700, exist_ok=True)
        replace_file(self._path, text.encode(), 0o600)

    async def forget(self) -> None:
        with contextlib.suppress(OSError, TimeoutError):
            async with asyncio.timeout(WAIT_S):
                await file_work.run(self._path.unlink)
