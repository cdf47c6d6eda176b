"""A schedule's observations in `state_dir`, so that a restart does not flatter its backups.

The store has the truth. The file only bridges the time until a turn reaches the store again. It
also has this node's history of `keep`.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from pathlib import Path
from typing import Final

from nbdserver.linux.shortage import lacks_resources
from repl.api.schema import conform
from repl.node.supervisor import file_work
from repl.node.supervisor.backups import reports
from repl.node.supervisor.backups.keep_log import KeepLog
from repl.node.supervisor.backups.reports import Observations
from repl.node.supervisor.backups.tracker import Tracker
from repl.system.files import replace_file

FORMAT_VERSION: Final = 2
#: It lacks `keep`.
FORMAT_OF_0_4: Final = 1
#: How long a stuck `state_dir` may delay the start or the end of a schedule.
WAIT_S: Final = 1.0
SHORTAGE_PAUSE_S = 1.0


def path_of(state_dir: str, volume: str) -> Path:
    return Path(state_dir, "backups", f"{volume}.json")


class Memory:
    """The file that keeps what is known of one volume's backups across a restart.

    A failure to read or write the file is ignored.
    """

    def __init__(
        self, state_dir: str, volume: str, entry_id: int, tracker: Tracker, keep_log: KeepLog
    ) -> None:
        self._entry_id = entry_id
        self._path = path_of(state_dir, volume)
        self._tracker = tracker
        self._keep_log = keep_log
        #: The observations and the number of changes of `keep` that the file has.
        self._token = ""
        self._changes = 0

    async def recall(self) -> None:
        """Give the tracker what the file has, unless it is of another volume of that name."""
        with contextlib.suppress(OSError, ValueError, TypeError, KeyError, RecursionError):
            found = json.loads(await self._read())
            observations = conform(Observations, found["findings"])
            self._token = observations["token"]
            if found["entry_id"] != self._entry_id:
                return
            if found["format"] == FORMAT_VERSION:
                self._keep_log.recall(dict(found["keep"]))
            elif found["format"] == FORMAT_OF_0_4:
                is_same_store = observations["store"] == self._tracker.observations()["store"]
                self._keep_log.is_from_0_4 = is_same_store and not self._keep_log.changes
            else:
                return
            passed_s = max(time.time() - found["saved_at_s"], 0)
            self._tracker.recall(reports.aged(observations, passed_s))

    async def _read(self) -> bytes:
        """Read the file. Wait while the daemon lacks resources, or `save` would replace it."""
        while True:
            try:
                async with asyncio.timeout(WAIT_S):
                    return await file_work.run(self._path.read_bytes)
            except OSError as error:
                if not lacks_resources(error):
                    raise
            await asyncio.sleep(SHORTAGE_PAUSE_S)

    @property
    def is_behind(self) -> bool:
        """Whether `keep` has changed, or there is a schedule and its observations have."""
        if self._changes != self._keep_log.changes:
            return True
        observations = self._tracker.observations()
        return bool(observations["store"]) and observations["token"] not in ("", self._token)

    async def save(self) -> None:
        observations = self._tracker.observations()
        fields = {"format": FORMAT_VERSION, "entry_id": self._entry_id, "saved_at_s": time.time()}
        text = json.dumps(
            fields | {"findings": _as_stored(observations), "keep": self._keep_log.to_json()}
        )
        changes = self._keep_log.changes
        with contextlib.suppress(OSError):
            await file_work.run(self._write, text)
            self._token = observations["token"]
            self._changes = changes

    def _write(self, text: str) -> None:
        self._path.parent.mkdir(mode=0o700, exist_ok=True)
        replace_file(self._path, text.encode(), 0o600)

    async def forget(self) -> None:
        with contextlib.suppress(OSError, TimeoutError):
            async with asyncio.timeout(WAIT_S):
                await file_work.run(self._path.unlink)


def _as_stored(observations: Observations) -> Observations:
    """Return the observations in the file's format, where a failure's advice is only text."""
    if (failure := observations["failure"]) is None:
        return observations
    failure = failure.copy()
    failure.pop("next_steps", None)
    return observations | {"failure": failure}
