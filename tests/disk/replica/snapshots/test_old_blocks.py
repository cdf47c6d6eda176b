"""The reads that the area's thread makes of a real backing."""

import errno
import os
import random
from unittest import mock

import pytest

from nbdserver.disk.ring import DEPTH
from repl.disk.delta.format import BLOCK_BYTES
from repl.disk.replica.backing import Backing
from repl.disk.replica.snapshots import old_blocks
from repl.disk.replica.snapshots.old_blocks import GROUP_BYTES, OldBlocks

BLOCKS = 600
CONTENT = random.Random(1).randbytes(BLOCKS * BLOCK_BYTES + 512)
SCATTERED = [(3 * number * BLOCK_BYTES, BLOCK_BYTES) for number in range(DEPTH + 9)]


@pytest.fixture
def backing(tmp_path):
    path = tmp_path / "backing"
    path.write_bytes(CONTENT)
    opened = Backing.open(str(path), "r0")
    opened.limit_to(len(CONTENT))
    yield opened
    opened.close()


@pytest.fixture(params=["with a ring", "without"])
def reader(request, backing, monkeypatch):
    if request.param == "without":
        refusal = OSError(errno.EMFILE, "Too many open files")
        monkeypatch.setattr(old_blocks, "IoUring", mock.Mock(side_effect=refusal))
    made = OldBlocks(backing)
    yield made
    made.close()


def by_block(pieces):
    return [
        (first + at // BLOCK_BYTES, data[at : at + BLOCK_BYTES])
        for first, data in pieces
        for at in range(0, len(data), BLOCK_BYTES)
    ]


def expected(spans):
    return by_block((at // BLOCK_BYTES, CONTENT[at : at + length]) for at, length in spans)


@pytest.mark.parametrize(
    "spans",
    [
        SCATTERED[1:2],
        SCATTERED[::-1],
        [(BLOCK_BYTES, 2 * GROUP_BYTES + BLOCK_BYTES), (0, BLOCK_BYTES), (0, GROUP_BYTES)],
    ],
)
def test_each_block_comes_from_its_own_place(reader, spans):
    pieces, failed = reader.read(spans)
    assert (by_block(pieces), failed) == (expected(spans), [])


@pytest.mark.parametrize("length", [512, BLOCK_BYTES])
def test_a_short_last_block_is_left_to_a_careful_read(reader, length):
    last = BLOCKS * BLOCK_BYTES, length
    pieces, failed = reader.read([SCATTERED[0], last, SCATTERED[1]])
    assert (by_block(pieces), failed) == (expected(SCATTERED[:2]), [last])


def test_the_zeroes_of_a_backing_that_was_cut_short_are_no_old_blocks(reader, backing):
    os.truncate(backing.path, 0)
    os.truncate(backing.path, len(CONTENT))
    assert reader.read(SCATTERED[:2]) == ([], SCATTERED[:2])


def test_no_result_of_an_interrupted_read_passes_for_a_later_one(backing):
    reader = OldBlocks(backing)
    with mock.patch.object(old_blocks.select, "poll", side_effect=MemoryError):
        assert reader.read(SCATTERED[:2]) == ([], SCATTERED[:2])
    assert reader.read(SCATTERED[2:4]) == ([], SCATTERED[2:4])
    reader.close()


def test_closing_gives_the_descriptor_back(reader):
    before = set(os.listdir("/proc/self/fd"))
    reader.read(SCATTERED)
    reader.close()
    assert set(os.listdir("/proc/self/fd")) <= before
