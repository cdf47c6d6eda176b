"""Which restores and rollbacks a replica's listing shows after the restore of backup `A`."""

import pytest

from repl.backup.restoring.restore_all import _overwrites_since

RESTORE, ROLLBACK = "before-restore-", "before-rollback-"
FIRST, SECOND, THIRD = (f"{RESTORE}20270101-00000{number}" for number in range(3))
UNDONE = f"{ROLLBACK}20270101-000009"


def listing_of(bookmarks, snapshots):
    return {
        "bookmarks": {name: name for name in bookmarks},
        "snapshots": [{"name": name, "id": name} for name in snapshots],
    }


@pytest.mark.parametrize(
    ("bookmarks", "snapshots", "stems"),
    [
        ([FIRST, "restored-A"], [FIRST], set()),
        ([SECOND, "restored-A"], [FIRST, SECOND], set()),
        ([FIRST, "restored-A", SECOND], [], {RESTORE}),
        ([SECOND, "restored-A"], [SECOND, THIRD], {RESTORE}),
        ([FIRST, "restored-A", UNDONE], [SECOND, UNDONE], {RESTORE, ROLLBACK}),
        ([], [UNDONE], {ROLLBACK}),
        ([FIRST, "restored-A"], [f"{RESTORE}mine"], set()),
    ],
)
def test_an_undo_snapshot_counts_unless_it_is_known_to_be_earlier(bookmarks, snapshots, stems):
    assert _overwrites_since(listing_of(bookmarks, snapshots), "A") == stems


def test_a_later_snapshot_with_an_earlier_name_hides_no_restore():
    listing = listing_of(["nightly", FIRST, "restored-A"], [SECOND])
    listing["snapshots"].append({"name": "nightly", "id": "later"})
    assert _overwrites_since(listing, "A") == {RESTORE}
