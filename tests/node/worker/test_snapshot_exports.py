"""The reads of a backup make way for the volume's clients."""

import asyncio
import errno
from types import SimpleNamespace

import pytest

from repl.node.worker.snapshot_exports import making_way


@pytest.mark.parametrize(
    ("pending", "ended", "error", "rests"),
    [
        (0, 0, None, False),
        (1, 0, None, True),
        (0, 1, None, True),
        (1, 1, OSError(errno.EIO, ""), False),
    ],
)
def test_a_good_read_rests_only_if_the_volume_has_used_its_disk(pending, ended, error, rests):
    async def scenario():
        disk = SimpleNamespace(pending=0, ended=0)
        reply = asyncio.get_running_loop().create_future()
        done = making_way(disk, lambda *outcome: reply.set_result(outcome))
        disk.pending, disk.ended = pending, ended
        done(b"data", error)
        assert reply.done() != rests
        assert await reply == (b"data", error)

    asyncio.run(scenario())
