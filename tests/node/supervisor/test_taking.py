"""A snapshot of several volumes on one node, with stand-ins for their workers."""

from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from repl.api.binding import Binding
from repl.api.commands import SnapshotDelete
from repl.messages.errors import Refused
from repl.node.supervisor.snapshots import taking
from tests.node.supervisor.services.test_runner import in_loop


def subject(cut):
    """Return a volume whose worker grants both holds, and answers the cut with `cut`."""
    worker = MagicMock(run=AsyncMock(side_effect=[{}, {}, cut, {}]))
    worker.await_volume = AsyncMock(return_value={})
    worker.last_volume.return_value = {}
    services = Mock()
    services.site.attachment.return_value = None
    return taking.Subject(Mock(snapshot_before=(), snapshot_after=()), worker, services)


@in_loop
async def test_a_failed_snapshot_deletes_only_what_it_has_cut():
    whole, failing = subject({"id": "6", "reason": ""}), subject(Refused("No cut."))
    with pytest.raises(Refused):
        await taking.take([whole, failing], "monday", "operator", Mock(), Mock(), taking.alone)
    (deletion,) = whole.worker.run.call_args.args
    assert isinstance(deletion, SnapshotDelete)
    assert Binding.parse(deletion.meant).parts == ("6",)
