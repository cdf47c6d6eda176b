"""The daemon deletes the snapshots that an export or a clone has left, and no others."""

import asyncio

import pytest

from repl.api.commands import SnapshotDelete
from repl.api.images import temporary_name
from repl.config.constants import SNAPSHOT_NAME_PATTERN
from repl.node.supervisor.snapshots import temporaries

VOLUME_ID = "00000000000000a1"
OTHER_VOLUME_ID = "00000000000000b2"


class Primary:
    """A worker with one snapshot."""

    def __init__(self, snapshot):
        self.snapshots = [snapshot]

    def last_volume(self):
        return {"role": "primary", "snapshots": {"count": len(self.snapshots), "newest_s": 1}}

    async def run(self, command):
        if isinstance(command, SnapshotDelete):
            self.snapshots.remove(command.name)
        listed = [{"name": name, "id": "1"} for name in self.snapshots]
        return {"volume_id": VOLUME_ID, "snapshots": listed}


@pytest.fixture
def is_deleted(monkeypatch):
    monkeypatch.setattr(temporaries, "GRACE_S", 0.0)

    def look(snapshot):
        assert SNAPSHOT_NAME_PATTERN.fullmatch(snapshot)
        worker = Primary(snapshot)
        asyncio.run(temporaries.TemporarySnapshots(["db"], lambda _name: worker).look())
        return not worker.snapshots

    return look


@pytest.mark.parametrize("purpose", ["export", "clone"])
def test_a_leftover_is_deleted(is_deleted, purpose):
    assert is_deleted(temporary_name(purpose, VOLUME_ID))


@pytest.mark.parametrize(
    "name",
    [
        "temporary-export-0123456789abcdef",
        "temporary-clone-0123456789abcdef",
        "temporary-export-0123456789abcdef-01234567",
    ],
)
def test_a_users_snapshot_with_a_similar_name_stays(is_deleted, name):
    assert not is_deleted(name)


def test_a_snapshot_that_is_named_after_another_volumes_leftover_stays(is_deleted):
    assert not is_deleted(temporary_name("export", OTHER_VOLUME_ID))
