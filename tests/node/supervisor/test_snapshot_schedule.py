"""What a node remembers of a schedule of snapshots belongs to one volume."""

import asyncio
from unittest import mock

import pytest

from repl.node.supervisor.snapshots import snapshots


@pytest.mark.parametrize(("entry_ids", "count"), [((1, 1), 1), ((1, 2), 2)])
def test_each_volume_of_a_name_gets_one_snapshot_in_a_period(
    monkeypatch, tmp_path, entry_ids, count
):
    pending = list(entry_ids)

    def subject_of(name):
        if not pending:
            raise asyncio.CancelledError
        subject = mock.Mock()
        subject.settings.configure_mock(
            name=name, entry_id=pending.pop(0), snapshots=(("daily", 1),), is_creating=False
        )
        subject.settings.listed_s = 0
        subject.worker.last_volume.return_value = {"role": "primary", "serving": True}
        subject.worker.run = mock.AsyncMock(return_value={"snapshots": []})
        return subject

    take = mock.AsyncMock()
    monkeypatch.setattr(snapshots, "LOOK_S", 0)
    monkeypatch.setattr(snapshots.freezing, "thaw_leftovers", mock.AsyncMock())
    monkeypatch.setattr(snapshots.schedule, "names_at", lambda *_: {"daily": "today"})
    monkeypatch.setattr(snapshots.NodeSnapshots, "_take", take)
    node = snapshots.NodeSnapshots(["db"], subject_of, mock.Mock(), str(tmp_path))
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(node._follow_schedules())
    assert take.await_count == count
