"""The worker's answers about snapshots, with a stand-in for its core."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

from repl.api.commands import SnapshotRelease
from repl.core.model.verdict import granted
from repl.node.worker.commands.snapshots import release


def test_a_cut_tells_its_own_id_although_its_name_finds_another_snapshot():
    call = Mock(ask=AsyncMock(return_value=replace(granted(), snapshot_id=6)))
    call.volume.snapshots.find.return_value.id = 5
    result = asyncio.run(release(call, SnapshotRelease(name="monday")))
    assert result["id"] == "0000000000000006"
