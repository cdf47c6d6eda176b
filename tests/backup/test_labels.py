"""An owner's label that several last backups carry goes to one volume only by evidence."""

import pytest

from repl.backup.history.census import Census
from repl.backup.restoring.labels import rivals
from repl.backup.store.manifest import Manifest


def backup(name, made_at_s, owner="label"):
    return Manifest(f"{made_at_s}-{name}", name, made_at_s, 0, "", "", volume_id=name, owner=owner)


OLD = backup("old", 1)
NEW = backup("new", 2)


@pytest.mark.parametrize(
    ("running", "deleted", "restored", "expected"),
    [
        ([OLD, NEW], [], OLD, ["new"]),
        ([OLD, NEW], [], NEW, ["old"]),
        ([backup("old", 3, owner=""), NEW], [], NEW, []),
        ([NEW], [OLD], NEW, []),
        ([NEW], [OLD], OLD, ["new"]),
        ([OLD], [NEW], OLD, ["new"]),
        ([], [OLD, NEW], NEW, ["old"]),
        ([], [OLD], OLD, []),
    ],
)
def test_only_a_deleted_volume_with_an_older_backup_loses_its_claim(
    running, deleted, restored, expected
):
    census = Census({each.volume: [each] for each in running}, deleted)
    assert list(rivals(census, restored.volume, restored)) == expected
