"""Which restores and rollbacks a replica's listing shows after the restore of backup `A`."""

import pytest

from repl.backup.restoring.restore_all import _overwrites_since

RESTORE, ROLLBACK = "before-restore-", "before-rollback-"
FIRST, SECOND, THIRD = (f"{RESTORE}20270101-00000{number}" for number in range(3))
UNDONE = f"{ROLLBACK}20270101-000009"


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
    listing = {"bookmarks": dict.fromkeys(bookmarks), "snapshots": [{"name": n} for n in snapshots]}
    assert _overwrites_since(listing, "A") == stems
