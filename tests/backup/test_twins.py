"""Which backups a replica takes for those of a clone, and what the mark of that prevents."""

from dataclasses import replace

import pytest

from repl.backup.history import twins
from repl.backup.restoring import standby
from repl.backup.store.manifest import Manifest, new_id
from repl.backup.upkeep.upkeep import unwanted_backups
from tests.backup.scene import Memory, back_up, new_store


def bookmarks(*times_s):
    return {twins.SNAPSHOT_STEM + new_id(each): f"at-{each}" for each in times_s}


(NAME,) = bookmarks(1000)
BACKUP = Manifest(new_id(1000), "db", 1000, 0, NAME, "at-1000", "beta", line="v", position=[7, 1])
#: It has missed that backup, in the same generation.
SECONDARY = twins.Replica("alpha", "v", 7, False, True, True, bookmarks(900))


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, False),
        ({"node": "beta"}, True),
        ({"is_primary": True}, True),
        ({"generation": 6}, True),
        ({"generation": 6, "is_in_sync": False}, False),
        ({"generation": 8, "is_primary": True}, False),
        ({"generation": 8, "is_primary": True, "suspects": [BACKUP.id]}, True),
        ({"is_primary": True, "suspects": [BACKUP.id], "bookmarks": bookmarks(900, 1000)}, False),
        ({"node": "beta", "line": "other"}, False),
        ({"node": "beta", "bookmarks": bookmarks(900, 1000)}, False),
        ({"node": "beta", "bookmarks": bookmarks(1100)}, False),
        ({"node": "beta", "bookmarks": {"monday": "1"}}, False),
        ({"node": "beta", "bookmarks": bookmarks(999, *range(1001, 1032))}, False),
    ],
)
def test_a_replica_disowns_only_a_backup_that_it_cannot_have_been_away_for(changes, expected):
    assert replace(SECONDARY, **changes).disowns(BACKUP) == expected


def test_a_prune_applies_no_rule_to_a_marked_fork():
    store = new_store(Memory())
    back_up(store, "a")
    twins.mark(store, back_up(store, "b"))
    assert not unwanted_backups(store, None, {"last": 1}, (), ())


def test_a_standby_takes_no_backup_of_a_marked_fork():
    store = new_store(Memory())
    held = standby.holding({}, back_up(store, "a"))
    twins.mark(store, back_up(store, "b"))
    backup, question = standby.next_backup(store, held, "far")
    assert (backup, question.code) == (None, "LINES_COMPETE")
