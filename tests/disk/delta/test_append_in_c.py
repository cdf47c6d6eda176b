"""An append does the same in C as in Python."""

import random
from unittest import mock

import pytest

from repl.disk.delta import _append
from repl.disk.delta import delta as deltas
from repl.disk.delta import format as formats
from repl.disk.delta.delta import Delta, spoiled
from repl.disk.delta.format import (
    BATCH_BLOCKS_MAX,
    BLOCK_BYTES,
    NOTICE_BLOCKS,
    PAGE_BLOCKS,
    ZERO_BLOCK,
    Damaged,
    Layout,
)
from tests.sim.snapshots.memory_folder import MemoryPlace

SALT = 0xFEDCBA9876543210
BLOCKS = 9 * PAGE_BLOCKS + 1
SIZE_BYTES = BLOCKS * BLOCK_BYTES - 512


def random_block(dice):
    almost_zeroes = bytearray(BLOCK_BYTES)
    almost_zeroes[dice.choice((0, 1, BLOCK_BYTES - 1))] = 1
    return dice.choice((ZERO_BLOCK, almost_zeroes, b"x" * BLOCK_BYTES, dice.randbytes(BLOCK_BYTES)))


def random_piece(dice):
    """Pieces overlap, cross the ends of pages and of the volume, and may end in a part block."""
    first = dice.randrange(10) * PAGE_BLOCKS + dice.choice((0, 3, PAGE_BLOCKS - 4))
    data = b"".join(random_block(dice) for _ in range(dice.choice((0, 1, 1, 7, 70))))
    kind = dice.choice((bytes, bytearray, memoryview))
    return first + dice.randrange(4), kind(data + bytes(dice.choice((0, 0, 512))))


def history(seed):
    """Return what each of some appends has lacked, and the file after it."""
    dice = random.Random(seed)
    file = MemoryPlace().create(1).create("delta")
    delta = Delta.create(file, SALT, SIZE_BYTES)
    steps = []
    for _ in range(12):
        blocks = delta.lacking(random_piece(dice) for _ in range(dice.randrange(5)))
        delta.append([spoiled(each) if dice.random() < 0.1 else each for each in blocks])
        steps.append((blocks, hash(bytes(file.data))))
        if dice.random() < 0.3:
            delta.checkpoint()
    return steps


@pytest.mark.parametrize("seed", range(5))
def test_both_versions_lack_the_same_blocks_and_write_the_same_file(seed):
    with mock.patch.object(deltas, "_in_c", None):
        in_python = history(seed)
    assert deltas._in_c is _append
    assert history(seed) == in_python


@pytest.mark.parametrize("count", [0, 1, 30, 31, NOTICE_BLOCKS, 61, BATCH_BLOCKS_MAX])
def test_both_versions_encode_the_largest_numbers_alike(count):
    dice = random.Random(count)
    blocks = [
        ((1 << 36) - 1 - index, dice.getrandbits(28), dice.choice((None, ZERO_BLOCK)))
        for index in range(count)
    ]
    batch = SALT, 1 << 43, 1 << 44, (1 << 44) - 512, blocks
    assert _append.encode_batch(*batch) == formats.encode_batch(*batch)
    notices = SALT, 1 << 43, 1 << 44, blocks
    assert _append.encode_notices(*notices) == formats.encode_notices(*notices)


@pytest.mark.parametrize("in_c", [_append, None])
def test_both_versions_report_a_damaged_page_of_the_index(in_c):
    file = MemoryPlace().create(1).create("delta")
    delta = Delta.create(file, SALT, SIZE_BYTES)
    delta.append(delta.lacking([(0, ZERO_BLOCK)]))
    delta.checkpoint()
    file.data[Layout(SIZE_BYTES).index_offset + 9] ^= 1
    with mock.patch.object(deltas, "_in_c", in_c), pytest.raises(Damaged):
        delta.lacking([(1, ZERO_BLOCK)])


@pytest.mark.parametrize(
    "call",
    [
        lambda: _append.lacking([(0, memoryview(ZERO_BLOCK)[::2])], 1, {}, bytearray(1), None),
        lambda: _append.lacking([(0, ZERO_BLOCK)], 1, {}, bytearray(), None),
        lambda: _append.encode_batch(1, 0, 0, 0, [(0, 0, None), (1, 0)]),
        lambda: _append.encode_batch(1, 0, 0, 0, [(0, 0, None)] * (BATCH_BLOCKS_MAX + 1)),
        lambda: _append.encode_notices(1, 0, 0, [("0", 0, None)]),
    ],
)
def test_the_version_in_c_refuses_arguments_that_do_not_fit(call):
    with pytest.raises((TypeError, ValueError)):
        call()
