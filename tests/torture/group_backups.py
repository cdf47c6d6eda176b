"""Backups of the database on two volumes beside a round's faults, and their judge."""

from __future__ import annotations

import contextlib
import random
import shutil
import subprocess
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from repl.backup.history import lines
from repl.backup.restoring.restore import restore
from repl.backup.store.directory import Directory
from repl.backup.store.store import Store
from tests.support.nodes import ClusterNode, Nodes
from tests.torture.database import ROW_BYTES
from tests.torture.group import TABLE

Order = tuple[ClusterNode, float, tuple[str, ...]]


@contextlib.contextmanager
def judged_orders(nodes: Nodes, dice: random.Random, done: Counter[str]) -> Iterator[list[Order]]:
    """Yield the commands to give. Any may fail, but each complete set must be of one instant."""
    folder = nodes.folder / "sets"
    store = Store.init(Directory(folder), None)
    words = ("backup", "create", TABLE, str(folder))
    yield [(dice.choice(nodes.all), dice.uniform(0, latest_s), words) for latest_s in (1, 8)]
    for backup in store.manifests(lambda _: None, TABLE):
        if not lines.missing_set_members(store, backup):
            table, log = (_rows(store, it.id, nodes.folder / "set.img") for it in backup.members)
            is_fitting = table and log.startswith(table) and len(log) - len(table) <= ROW_BYTES
            assert is_fitting, f"the set {backup.id} has {len(table)=} and {len(log)=}"
            done["set of backups"] += 1
    shutil.rmtree(folder)


def _rows(store: Store, backup_id: str, image: Path) -> bytes:
    restore(store, store.manifest(backup_id), image)
    # A filesystem that could not be frozen has its last rows only in its journal.
    assert subprocess.run(["e2fsck", "-p", image], capture_output=True).returncode in (0, 1)
    read = subprocess.run(["debugfs", "-R", "cat rows", image], capture_output=True, check=True)
    image.unlink()
    return read.stdout
