"""The restore of a lost volume changes its volume id. Its earlier backups remain its own."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model.entries import Catalogue, Deletion, VolumeEntry
from repl.cluster.catalogue.model.fates import fates_in
from repl.cluster.catalogue.requests import orders
from repl.messages.fates import FormerName
from tests.backup.scene import Memory, new_store
from tests.backup.test_renames import LATER_S, back_up, record, running
from tests.cluster.catalogue.test_recovery import Scene


@pytest.fixture
def store():
    return new_store(Memory())


@pytest.fixture
def restored(store):
    """The entry of the restored volume v, and the id of its only backup, from before the loss."""
    scene = Scene("erased", "erased")
    backup = back_up(store, "v", f"{scene.volume.volume_id:016x}").manifest
    return replace(scene.restore(), creation=None), backup.id


def running_after(store, *volumes):
    record(store, *fates_in(Catalogue().merged(volumes)))
    return running(store)


def test_they_follow_a_rename(store, restored):
    volume, backup_id = restored
    renamed = replace(volume, name="shop", former_names=(FormerName("v", LATER_S),))
    assert running_after(store, renamed) == {"shop": [backup_id]}


def test_they_follow_a_rename_by_an_older_release(store, restored):
    volume, backup_id = restored
    renamed = replace(volume, name="shop", former_names=(FormerName("v", LATER_S),))
    rewritten = replace(renamed, former_volume_ids=(), counter=volume.counter + 1)
    assert running_after(store, volume, rewritten) == {"shop": [backup_id]}


def test_they_are_left_to_no_namesake_after_a_deletion(store, restored):
    volume, _backup_id = restored
    assert running_after(store, orders.tombstone(volume, Deletion(100))) == {}


def test_they_return_with_an_undelete(store, restored):
    volume, backup_id = restored
    heir = VolumeEntry(1, "u", volume.size_bytes, (), volume_id=2, origin=volume.id, born_s=200)
    assert running_after(store, orders.tombstone(volume, Deletion(100)), heir) == {"u": [backup_id]}
