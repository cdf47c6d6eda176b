"""A small table in a JSON file, which is changed in memory and stored in the background."""

from __future__ import annotations

import json
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Final, Generic, TypeVar

from repl.node.logs import logger
from repl.node.supervisor import file_work
from repl.node.tasks import Tasks
from repl.system.files import replace_file
from repl.system.typed_json import JsonReader

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

#: How long `close` waits for a hung disk.
CLOSE_TIMEOUT_S: Final = 1.0

Row = TypeVar("Row", bound="DataclassInstance")


class StoredTable(Generic[Row]):
    """Rows by their keys. They stay in memory until a subclass calls `_load`.

    field: the name of the table in the file.
    part: the component that its warnings are logged for.
    """

    #: The format that is written. Earlier ones are read through `_upgraded`.
    FORMAT: ClassVar[int] = 1

    def __init__(self, field: str, row_type: type[Row], part: str) -> None:
        self._field = field
        self._row_type = row_type
        self._log = logger(part)
        self._path: Path | None = None
        self._rows: dict[str, Row] = {}
        self._is_stored = True
        self._has_warned = False
        self._storing = Tasks()

    def __bool__(self) -> bool:
        return bool(self._rows)

    async def _load(self, path: Path) -> None:
        """Read the file, and keep it current from now on. Raises OSError and ValueError."""
        self._path = path
        try:
            content = json.loads(await file_work.read_bytes(path))
        except FileNotFoundError:
            return
        except RecursionError as error:
            raise ValueError("it is nested too deeply") from error
        is_known = isinstance(content, dict) and content.get("format") in range(1, self.FORMAT + 1)
        if not is_known or not isinstance(rows := content.get(self._field), dict):
            raise ValueError(f"it does not have the format {self.FORMAT}")
        if content["format"] < self.FORMAT:
            rows = {key: self._upgraded(row) for key, row in rows.items()}
        read = JsonReader().read
        self._rows = {key: read(self._row_type, row, path.name) for key, row in rows.items()}

    def _upgraded(self, row: Any) -> Any:
        """Return the JSON of a row from an earlier format in the present one."""
        return row

    async def close(self) -> None:
        await self._storing.wait(CLOSE_TIMEOUT_S)
        self._storing.cancel()

    def get(self, key: str) -> Row | None:
        return self._rows.get(key)

    def put(self, key: str, row: Row | None) -> None:
        """Take a row at once, or drop it for None. Each call repeats a store that has failed."""
        if self.get(key) != row:
            self._is_stored = False
            if row is None:
                del self._rows[key]
            else:
                self._rows[key] = row
        self._store_if_due()

    async def flush(self) -> bool:
        """Wait for the store of the present rows. Return whether it has succeeded."""
        self._store_if_due()
        await self._storing.wait()
        return self._is_stored or self._path is None

    def _store_if_due(self) -> None:
        if self._path and not self._is_stored and not self._storing:
            self._storing.start(self._store(self._path), f"store {self._path.name}")

    async def _store(self, path: Path) -> None:
        while not self._is_stored:
            self._is_stored = True
            rows = {key: asdict(row) for key, row in self._rows.items()}
            content = json.dumps({"format": self.FORMAT, self._field: rows}).encode()
            try:
                await file_work.run(replace_file, path, content, 0o600)
            except OSError as error:
                self._is_stored = False
                if not self._has_warned:
                    self._log.warning(f"Cannot store {path}: {error.strerror}.")
                self._has_warned = True
                return
            self._has_warned = False
