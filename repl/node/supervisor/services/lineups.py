"""The lineups that this node's lists lag behind, kept in `STATE_DIR/lineups.json`.

An entry exists only from a primary's report until this node has caught up with it.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from repl.cluster.catalogue.requests.group_start import Lineup
from repl.node.logs import logger
from repl.node.supervisor import file_work
from repl.node.tasks import Tasks
from repl.system.files import replace_file
from repl.system.typed_json import JsonReader

FILE_NAME: Final = "lineups.json"
FORMAT: Final = 1
#: How long `close` waits for a hung disk.
CLOSE_TIMEOUT_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class _Stored:
    format: int
    #: By the id of the leader's entry, in hex.
    leaders: dict[str, Lineup]


class Lineups:
    """The lineups by the ids of their leaders' entries. Without `load`, they stay in memory."""

    def __init__(self) -> None:
        self._path: Path | None = None
        self._leaders: dict[str, Lineup] = {}
        self._is_stored = True
        self._storing = Tasks()
        self._log = logger("services")

    def __bool__(self) -> bool:
        return bool(self._leaders)

    async def load(self, state_dir: str) -> None:
        """Read the file, and keep it current from now on."""
        self._path = Path(state_dir, FILE_NAME)
        try:
            content = json.loads(await file_work.read_bytes(self._path))
            stored = JsonReader().read(_Stored, content, FILE_NAME)
            if stored.format != FORMAT:
                raise ValueError(f"it has the format {stored.format}")
            self._leaders = stored.leaders
        except FileNotFoundError:
            pass
        except (OSError, ValueError, RecursionError) as error:
            self._log.warning(f"Cannot use {self._path}, so it counts as empty: {error}")

    async def close(self) -> None:
        await self._storing.wait(CLOSE_TIMEOUT_S)
        self._storing.cancel()

    def get(self, entry_id: int) -> Lineup | None:
        return self._leaders.get(f"{entry_id:016x}")

    def put(self, entry_id: int, lineup: Lineup | None) -> None:
        """Take a lineup, or drop it for None. It is stored in the background."""
        if self.get(entry_id) != lineup:
            self._is_stored = False
            if lineup is None:
                del self._leaders[f"{entry_id:016x}"]
            else:
                self._leaders[f"{entry_id:016x}"] = lineup
        if self._path and not self._is_stored and not self._storing:
            self._storing.start(self._store(self._path), f"store {FILE_NAME}")

    async def _store(self, path: Path) -> None:
        while not self._is_stored:
            self._is_stored = True
            content = json.dumps(asdict(_Stored(FORMAT, self._leaders))).encode()
            try:
                await file_work.run(replace_file, path, content, 0o600)
            except OSError as error:
                self._is_stored = False  # the next report tries again
                self._log.warning(f"Cannot store {path}: {error.strerror}.")
                return
