"""What the catalogue tells the backup stores of deletions."""

from dataclasses import replace

from repl.cluster.catalogue.model.entries import Catalogue, Deletion, VolumeEntry
from repl.cluster.catalogue.model.fates import fates_in
from repl.cluster.catalogue.requests.orders import tombstone
from repl.messages.fates import Fate

LIVE = VolumeEntry(1, "db", 4096, (), volume_id=0xA, born_s=100)
DELETED = tombstone(LIVE, Deletion(at_s=200))
DELETION = Fate("db", "000000000000000a", is_deleted=True)


def fates(*volumes):
    return fates_in(Catalogue().merged(volumes))


def undeleted(name, born_s):
    return VolumeEntry(2, name, 4096, (), volume_id=0xB, origin=LIVE.id, born_s=born_s)


def test_a_deletion_is_told_by_the_id_that_the_backups_have():
    assert fates(LIVE) == []
    assert fates(DELETED) == [DELETION]


def test_a_creation_that_was_undone_is_no_deletion():
    assert fates(replace(DELETED, deletion=Deletion(is_undo=True))) == []


def test_an_undelete_names_the_new_volume_and_its_origin():
    told = Fate("other", "000000000000000b", False, DELETION.volume_id, "db")
    assert fates(DELETED, undeleted("other", born_s=200)) == [DELETION, told]


def test_an_undelete_under_the_same_name_counts_whatever_the_clocks_say():
    assert fates(DELETED, undeleted("db", born_s=150))[1].origin_id == DELETION.volume_id


def test_a_copy_that_was_made_while_the_volume_ran_cancels_no_later_deletion():
    assert fates(DELETED, undeleted("copy", born_s=150)) == [DELETION]
