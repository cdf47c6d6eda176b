"""A `delete` neither hangs nor fails on a store, and says what the store may not know."""

import asyncio
import os
from types import SimpleNamespace

from repl.cluster.catalogue.model.entries import Catalogue, Deletion, VolumeEntry
from repl.config.backups import StoreSettings
from repl.node.supervisor.backups import deletion_marks

DELETED = VolumeEntry(1, "db", 4096, (), volume_id=7, is_deleted=True, deletion=Deletion())


def notes_on_deletion(folder, own_stores, reports):
    config = SimpleNamespace(
        stores={name: StoreSettings(name, str(folder)) for name in own_stores},
        node=SimpleNamespace(control=str(folder / "absent.sock")),
    )
    view = SimpleNamespace(catalogue=Catalogue().merged([DELETED]), reports=reports)

    async def run():
        marker = deletion_marks.DeletionMarker(lambda: config, lambda: view, lambda *_, **__: None)
        try:
            return await marker.notes_on(DELETED)
        finally:
            await marker.close()

    return asyncio.run(run())


def test_a_store_that_hangs_ends_in_a_note(tmp_path, monkeypatch):
    monkeypatch.setattr(deletion_marks, "WAIT_S", 0.5)
    os.mkfifo(tmp_path / "config")
    (note,) = notes_on_deletion(tmp_path, ["nas"], {})
    assert "nas" in note


def test_a_store_of_another_node_is_named_as_unconfirmed(tmp_path):
    (note,) = notes_on_deletion(tmp_path, [], {"beta": SimpleNamespace(stores=("nas",))})
    assert "nas" in note and "beta" in note
