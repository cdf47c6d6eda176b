"""An append does the same in C as in Python."""

import errno
import os
import random
import resource
from unittest import mock

import pytest

from nbdserver.linux.shortage import SyncFailed
from repl.disk.delta import _append
from repl.disk.delta import delta as deltas
from repl.disk.delta.delta import Delta, QuickTerms, spoiled
from repl.disk.delta.files import DiskFolder
from repl.disk.delta.format import (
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
PLENTY_BYTES = 1 << 30
TERMS = QuickTerms(-1, SALT, 0, BLOCKS, 0, 0, PLENTY_BYTES, {}, lambda _block: [0] * PAGE_BLOCKS)
DATA = b"d" * BLOCK_BYTES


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
        lambda: _append.append(TERMS, 0, [[0, ZERO_BLOCK]]),
        lambda: _append.append(TERMS._replace(changed={0: [0]}), 0, [(0, ZERO_BLOCK)]),
    ],
)
def test_the_version_in_c_refuses_arguments_that_do_not_fit(call):
    with pytest.raises((TypeError, ValueError)):
        call()


# The quick append.


def new_delta(folder, name="delta", version=2):
    """Return a delta on a real file, with zeroes behind its log."""
    delta = Delta.create(DiskFolder(str(folder)).create(name), SALT, SIZE_BYTES, version)
    delta.append(delta.lacking([(BLOCKS - 1, DATA)]), allocates=True)
    return delta


def entries_of(delta):
    return [delta.page(page_no) for page_no in range(10)]


@pytest.mark.parametrize("seed", range(3))
def test_a_quick_append_leaves_the_same_file_and_index_as_an_ordinary_one(tmp_path, seed):
    dice = random.Random(seed)
    quick = new_delta(tmp_path, "quick")
    ordinary = new_delta(tmp_path, "ordinary")
    quick_count = 0
    for _ in range(40):
        pieces = []
        for _ in range(dice.choice((1, 1, 3, 31))):
            first = dice.randrange(10) * PAGE_BLOCKS + dice.randrange(-40, 40)
            blocks = [random_block(dice) for _ in range(dice.choice((1, 1, 2)))]
            pieces.append((max(0, first), b"".join(blocks)))
        if quick.quick_append(PLENTY_BYTES)(pieces):
            quick_count += 1
        else:
            quick.append(quick.lacking(pieces), allocates=True)
        ordinary.append(ordinary.lacking(pieces), allocates=True)
        assert (quick.length, entries_of(quick)) == (ordinary.length, entries_of(ordinary))
        assert (tmp_path / "quick").read_bytes() == (tmp_path / "ordinary").read_bytes()
        if dice.random() < 0.1:
            quick.checkpoint()
            ordinary.checkpoint()
    assert quick_count > 25


@pytest.mark.parametrize(
    ("size_bytes", "pieces"),
    [
        (BLOCK_BYTES, [(0, DATA)]),
        (PLENTY_BYTES, [(0, DATA * (NOTICE_BLOCKS + 1))]),
        (PLENTY_BYTES, [(0, bytearray(DATA))]),
    ],
    ids=["beyond its limit", "more than a notice names", "changeable data"],
)
def test_a_quick_append_refuses_without_writing(tmp_path, size_bytes, pieces):
    delta = new_delta(tmp_path)
    before = (tmp_path / "delta").read_bytes()
    assert not delta.quick_append(size_bytes)(pieces)
    assert (tmp_path / "delta").read_bytes() == before
    assert delta.lacking([(0, DATA)])


def test_a_quick_append_leaves_a_due_checkpoint_to_an_ordinary_one(tmp_path, monkeypatch):
    monkeypatch.setattr(deltas, "CHANGED_PAGES_MAX", 1)
    assert not new_delta(tmp_path).quick_append(PLENTY_BYTES)([(0, DATA)])


def test_a_quick_append_keeps_no_page_for_a_block_that_is_saved(tmp_path):
    delta = new_delta(tmp_path)
    delta.checkpoint()
    assert delta.quick_append(PLENTY_BYTES)([(BLOCKS - 1, DATA)])
    assert not delta.unwritten_bytes


def test_a_delta_without_notices_has_no_quick_append(tmp_path):
    assert new_delta(tmp_path, version=1).quick_append(PLENTY_BYTES) is None


def test_a_quick_append_that_is_cut_short_leaves_nothing_behind_the_log(tmp_path):
    delta = new_delta(tmp_path)
    end = Layout(SIZE_BYTES).log_offset + delta.length
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (end + BLOCK_BYTES, limits[1]))
    try:
        is_saved = delta.quick_append(PLENTY_BYTES)([(0, DATA)])
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert not is_saved
    assert (tmp_path / "delta").stat().st_size == end
    assert delta.lacking([(0, DATA)])


def test_a_quick_append_whose_sync_fails_is_final(tmp_path):
    delta = new_delta(tmp_path)
    with open(os.devnull, "wb") as cannot_sync:
        with mock.patch.object(delta._file, "fileno", cannot_sync.fileno):
            append = delta.quick_append(PLENTY_BYTES)
        with pytest.raises(SyncFailed) as raised:
            append([(0, DATA)])
    assert raised.value.errno == errno.EINVAL
    assert delta.lacking([(0, DATA)])
