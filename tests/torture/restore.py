"""A restore onto the volume beside faults. It is judged as a rollback is."""

from __future__ import annotations

import dataclasses
import json
import shutil
import time

from repl.backup.store.directory import Directory
from repl.backup.store.manifest import Manifest, new_id
from repl.backup.store.store import Store
from repl.backup.taking.create import create
from tests.e2e.snapshots import steps
from tests.support.daemon import Node, wait_for
from tests.torture.backups import CHUNK_BYTES, PAGE_NAMES
from tests.torture.plan import Order
from tests.torture.rollback import CLIENTS_LEAVE_S, Rollback
from tests.torture.rules import HINDERED, VOLUME, WELL_DEADLINE_S, TortureFailed
from tests.torture.scene import SIZE_BYTES, Scene

_UNDO = "before-restore-"


class Restore(Rollback):
    """Its backup has the bytes of one of the snapshots. It is also that backup's `Source`."""

    noun, started = "restores", "code=RESTORE_STARTED"

    def __init__(self, scene: Scene, order: Order) -> None:
        # Only the primary takes the command, whose process starts too slowly to be aimed by time.
        super().__init__(scene, dataclasses.replace(order, at_primary=True, awaits_start=True))
        self._path = scene.backups.folder / "restored"
        shutil.rmtree(self._path, ignore_errors=True)
        create(Store.init(Directory(self._path), None, CHUNK_BYTES, PAGE_NAMES), self)

    def describe(self) -> Manifest:
        now_s = int(time.time())
        return Manifest(new_id(now_s), VOLUME, now_s, SIZE_BYTES, "", "")

    def read(self, offset: int, length: int) -> bytes:
        return self._target[offset : offset + length]

    def data(self) -> list[tuple[int, int]]:
        return [(0, SIZE_BYTES)]

    def changes_since(self, _older: Manifest) -> None:
        return None

    def _give_command(self, node: Node) -> None:
        words = ("restore", str(self._path), "latest", "--volume", VOLUME, "--confirm", VOLUME)
        until_s = time.monotonic() + 2 * CLIENTS_LEAVE_S
        try:
            while True:
                done = node.ctl("--json", "backup", *words, deadline_s=2 * WELL_DEADLINE_S)
                error = json.loads(done.stdout).get("error")
                if not error or error["code"] != "ROLLBACK_CLIENTS" or time.monotonic() > until_s:
                    break
        finally:
            self._is_accepted.set()
        if not error:
            self._is_confirmed, self._legal = True, [self._target]
        elif error["exit_status"] not in HINDERED:
            raise TortureFailed(f"backup restore on {node.name}: {error}")

    def _has_target(self) -> bool:
        return any(name.startswith(_UNDO) for name in self._scene.snapshots.wait_on_both())

    def _expect_undo(self, _found: bytes) -> None:
        """Check the snapshot of the earlier data, and delete what the restore has left."""
        primary = self._scene.primary
        for name in self._scene.snapshots.wait_on_both():
            if name.startswith(_UNDO) and steps.read(primary, f"{VOLUME}@{name}") != self._before:
                raise TortureFailed(f"{name} lacks the data from before the restore")
            if name.startswith((_UNDO, "restored-")):
                wait_for(lambda name=name: steps.delete(primary, name))
