"""`python -m bench.operations.many_chunks STEP FOLDER CHUNKS`: one step in a store of tiny chunks.

It stands in for a huge volume that is full of data, because it has as many different names. The
objects are rows of an SQLite file, so they take neither memory nor a sync each.
"""

from __future__ import annotations

import sqlite3
import sys
from collections.abc import Iterator
from pathlib import Path

from repl.backup.restoring.restore import restore
from repl.backup.store.manifest import Manifest, new_id
from repl.backup.store.store import BACKUPS, Store
from repl.backup.taking.create import Ranges, create
from repl.backup.upkeep.check import check
from repl.backup.upkeep.prune import prune

STEPS = ("create", "restore", "check", "prune")
CHUNK_BYTES = 8
KEY = bytes(range(32))


class _Rows:
    """A `Backend` for one thread."""

    def __init__(self, path: Path) -> None:
        self.location = self.words = str(path)
        self._base = sqlite3.connect(path)
        self._run = self._base.execute
        self._run("pragma journal_mode = off")
        self._run("pragma synchronous = off")
        self._run("create table if not exists objects (key text primary key, data blob)")
        self._run("begin")

    def get(self, key: str) -> bytes | None:
        row = self._run("select data from objects where key = ?", [key]).fetchone()
        return bytes(row[0]) if row else None

    def has(self, key: str) -> bool:
        return bool(self._run("select 1 from objects where key = ?", [key]).fetchone())

    def put(self, key: str, data: bytes) -> None:
        self._run("replace into objects values (?, ?)", [key, data])

    def create(self, key: str, data: bytes) -> bool:
        return bool(self._run("insert or ignore into objects values (?, ?)", [key, data]).rowcount)

    def delete(self, key: str) -> None:
        self._run("delete from objects where key = ?", [key])

    def keys(self, folder: str) -> Iterator[str]:
        query = "select key from objects where key between ? and ?"
        return (key for (key,) in self._run(query, [folder, f"{folder}~"]))

    def sync(self) -> None:
        self._base.commit()


class _Numbers:
    """A `Source` in which each chunk holds its own end."""

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes

    def describe(self) -> Manifest:
        return Manifest(new_id(0), "r0", 0, self._size_bytes, "", "")

    def read(self, offset: int, length: int) -> bytes:
        return (offset + length).to_bytes(length)

    def data(self) -> Ranges:
        return [(0, self._size_bytes)]

    def changes_since(self, older: Manifest) -> None:
        return None


def main(step: str, folder: Path, chunks: int) -> None:
    """Carry out one of `STEPS`, and assert that it has met every chunk."""
    rows = _Rows(folder / "store.sqlite")
    store = Store.init(rows, KEY, CHUNK_BYTES) if step == "create" else Store.open(rows, KEY)
    store.threads = 1
    if step == "create":
        create(store, _Numbers(chunks * CHUNK_BYTES))
    elif step == "restore":
        (key,) = store.records(BACKUPS)
        manifest = store.manifest(key.partition("/")[2])
        assert restore(store, manifest, folder / "numbers") == chunks * CHUNK_BYTES
    elif step == "check":
        found = check(store)
        assert (found.chunks, found.damaged_objects) == (chunks, 0), found
    else:
        assert prune(store).deleted_chunks == 0


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
