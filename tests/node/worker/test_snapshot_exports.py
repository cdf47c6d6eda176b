"""The reads of a backup make way for the volume's clients, and its holes are checked."""

import asyncio
import errno
from types import SimpleNamespace

import pytest

from nbdserver.files.allocation import HOLE
from repl.core.model.budget import Budget
from repl.core.model.coverage import Coverage
from repl.core.model.record import Bitmaps
from repl.node.worker.snapshot_exports import HOLE_CHECKS_MAX, as_data, holes_to_check, making_way

MIB = 1 << 20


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
        disk = SimpleNamespace(is_busy=False, ended=0)
        reply = asyncio.get_running_loop().create_future()
        done = making_way(disk, Budget(), lambda *outcome: reply.set_result(outcome))
        disk.is_busy, disk.ended = pending > 0, ended
        done(b"data", error)
        assert reply.done() != rests
        assert await reply == (b"data", error)

    asyncio.run(scenario())


def test_a_reply_ends_with_the_last_hole_that_it_checks():
    maps = Bitmaps.empty(1024 * MIB, ())
    coverage, extents = Coverage(maps.uncovered, maps.tabled, 7), [(MIB, 0), (1000 * MIB, HOLE)]
    assert holes_to_check(coverage, 512, extents) == (extents, [])
    maps.tabled.mark(100 * MIB, 500 * MIB)
    kept, covers = holes_to_check(coverage, 512, extents)
    assert kept == [(MIB, 0), ((99 + HOLE_CHECKS_MAX) * MIB - 512, HOLE)]
    assert [each.offset // MIB for each in covers] == list(range(100, 100 + HOLE_CHECKS_MAX))


@pytest.mark.parametrize(
    ("damaged", "extents"),
    [
        ([], [(7680, HOLE), (4096, 0)]),
        ([(0, 4096)], [(3584, 0)]),
        ([(4096, 8192)], [(3584, HOLE), (4096, 0)]),
    ],
)
def test_a_hole_that_differs_from_its_digest_counts_as_data(damaged, extents):
    assert as_data(512, [(7680, HOLE), (4096, 0)], damaged) == extents
