"""The rules of the wastebasket, and of the entries that release 0.3 rewrites."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import wastebasket
from repl.cluster.catalogue.model.entries import (
    Catalogue,
    Deletion,
    PlacedReplica,
    VolumeEntry,
    newer,
)
from repl.cluster.catalogue.model.wastebasket import DiscardCause, Kept, Worth

ENTRY = VolumeEntry(1, "db", 1 << 20, (PlacedReplica("a", 2, "/a"), PlacedReplica("b", 3, "/b")))
DELETED = replace(ENTRY, is_deleted=True, deletion=Deletion())
PURGED = replace(DELETED, deletion=Deletion(is_purged=True))
KEPT = Kept(2, 1, "db", DiscardCause.DELETED, Worth.CURRENT, "/srv/db.00000002.img", 1 << 20)


@pytest.mark.parametrize(
    ("cause", "backing", "entry", "is_given_up"),
    [
        (DiscardCause.DELETED, KEPT.backing, None, True),
        (DiscardCause.RETIRED, KEPT.backing, ENTRY, False),
        (DiscardCause.RETIRED, KEPT.backing, None, False),
        (DiscardCause.RETIRED, KEPT.backing, replace(DELETED, id=9), False),
        (DiscardCause.RETIRED, KEPT.backing, DELETED, True),
        (DiscardCause.FOUND, KEPT.backing, DELETED, False),
        (DiscardCause.FOUND, KEPT.backing, PURGED, True),
        (DiscardCause.FOUND, "/srv/imported.img", PURGED, False),
    ],
)
def test_which_replicas_an_order_covers(cause, backing, entry, is_given_up):
    kept, catalogue = (
        replace(KEPT, cause=cause, backing=backing),
        Catalogue().merged([entry] * bool(entry)),
    )
    assert bool(wastebasket.order_for(kept, catalogue)) == is_given_up


def test_the_oldest_yields_first_and_a_current_one_last():
    worths = (Worth.CURRENT, Worth.CURRENT, Worth.OLDER, Worth.UNKNOWN)
    spare = [replace(KEPT, worth=worth, since_s=at) for at, worth in enumerate(worths)]
    assert [each.since_s for each in wastebasket.in_order_of_yielding(spare[::-1])] == [2, 3, 0, 1]


@pytest.mark.parametrize(
    ("age_s", "keep_s", "left_s"),
    [(400, 86400, 86000), (1e9, 86400, 3600), (-1e9, 86400, 86400), (1e9, 60, 60), (5, 0, 0)],
)
def test_a_wrong_clock_at_a_restart_leaves_time_to_notice(age_s, keep_s, left_s):
    assert wastebasket.time_left_s(age_s, keep_s) == left_s


def test_a_copy_that_release_0_3_has_stripped_gives_way():
    stripped = replace(DELETED, deletion=None)
    assert newer(stripped, DELETED) is newer(DELETED, stripped) is DELETED
