"""Damage of the backing is no snapshot's good data, and a check finds each damaged saved block."""

import errno

import pytest

from repl.core.model.coverage import Coverage
from repl.core.model.record import Bitmaps
from repl.core.model.snapshot_index import IMAGE
from repl.disk.delta.format import BLOCK_BYTES, Damaged, Layout
from repl.disk.replica.digests import Expected, stored_digests_of
from repl.disk.replica.snapshots import reading, records
from repl.disk.replica.snapshots.area import read_blocks
from repl.disk.replica.snapshots.checking import Checker, Contradicted
from tests.disk.replica.snapshots.model import RUNS, SIZE_BYTES, Node

AT = BLOCK_BYTES


def checker_of(content, patches=()):
    """Return a check against the digests of this content."""
    maps = Bitmaps.empty(content.size_bytes, ())
    maps.tabled.mark_all()
    covers = Coverage(maps.uncovered, maps.tabled, 7).covers_of_unsaved(0, content.size_bytes)

    def expected(cover):
        digests = stored_digests_of(content.read(cover.offset, cover.length))
        return Expected(cover.offset, cover.length, digests, cover.covered, {})

    return Checker(expected, covers, patches)


def save(node, offset, checker):
    node.area.save([(offset // BLOCK_BYTES, read_blocks(node.backing, offset, AT))], checker)


def checked(node):
    damaged, cursor = set(), 0
    while cursor is not None:
        found, _bytes, cursor = reading.check(node.area, cursor)
        damaged |= found.keys()
    return damaged


@pytest.mark.parametrize("offset", [AT, SIZE_BYTES - SIZE_BYTES % BLOCK_BYTES])
def test_a_shared_block_is_read_only_with_a_patch_that_matches(offset):
    node = Node()
    good = node.contents[node.cut()]
    block = good.read(offset, min(AT, SIZE_BYTES - offset))
    node.backing.write(offset, b"rot")
    for patches in ([], [(offset, b"other".ljust(len(block)))]):
        with pytest.raises(Contradicted) as failure:
            reading.read(node.area, 1, offset + 9, 9, checker_of(good, patches))
        assert failure.value.spans == [(offset, len(block))]
    mended = reading.read(node.area, 1, 0, SIZE_BYTES, checker_of(good, [(offset, block)]))
    assert mended == good.read(0, SIZE_BYTES)


@pytest.mark.parametrize("offset", [AT, SIZE_BYTES - SIZE_BYTES % BLOCK_BYTES])
def test_a_misread_block_is_saved_as_the_disk_has_it(offset):
    node = Node()
    good = node.contents[node.cut()]
    node.area.save([(offset // BLOCK_BYTES, b"misread".ljust(AT))], checker_of(good))
    node.backing.write(offset, b"new")
    assert reading.read(node.area, 1, 0, SIZE_BYTES) == good.read(0, SIZE_BYTES)


def test_a_write_during_a_read_is_no_damage(monkeypatch):
    node = Node()
    good, preadv = node.contents[node.cut()], node.backing.preadv

    def write_first(buffers, offset):
        monkeypatch.undo()
        node.fill(1)
        preadv(buffers, offset)

    monkeypatch.setattr(node.backing, "preadv", write_first)
    assert reading.read(node.area, 1, 0, 3 * AT, checker_of(good)) == good.read(0, 3 * AT)


@pytest.mark.parametrize("rot", [b"rot", bytes(BLOCK_BYTES)], ids=["bytes", "zeroes"])
@pytest.mark.parametrize("is_overwritten", [False, True])
def test_saved_damage_stays_recognisable_after_a_restart_and_a_merge(rot, is_overwritten):
    node = Node()
    node.cut()
    node.fill(1)
    node.cut()
    good = node.contents[node.cut()]
    node.backing.write(AT, rot)
    save(node, AT, checker_of(good))
    assert {each for each, _why in node.area.take_damaged()} == {2, 3}
    if is_overwritten:
        node.fill(1)
    node.reopen()
    assert node.held == [1, 2, 3] and checked(node) == {2, 3}
    node.delete(3)
    node.settle()
    with pytest.raises(Damaged):
        reading.read(node.area, 2, AT, 1)
    node.check_range(2, 2 * AT, AT)
    node.check_snapshot(1)
    assert reading.saved_block(node.area, 1) == (node.snapshots[1], node.contents[1].read(AT, AT))


def test_only_a_rollback_to_an_image_leaves_saved_damage_out():
    node = Node()
    node.cut()
    good = node.contents[node.cut(IMAGE)]
    node.backing.write(AT, b"rot")
    save(node, AT, checker_of(good))
    node.fill(0, 3)
    with pytest.raises(Damaged):
        reading.restore(node.area, 1, 0, [])
    writes = [(at, AT, good.read(at, AT)) for at in (0, 2 * AT)]
    spoiled = []
    assert reading.restore(node.area, 2, 0, spoiled) == (writes, None)
    assert spoiled == [(AT, AT)]


def test_a_block_that_is_saved_already_is_not_accused():
    node = Node()
    good = node.contents[node.cut()]
    node.fill(1)
    save(node, AT, checker_of(good))
    assert not node.area.take_damaged()
    node.check()


def test_a_fetch_gets_no_damage_of_the_backing():
    node = Node()
    older = node.cut()
    node.fill(1)
    newer = node.cut()
    node.backing.write(AT, b"rot")
    with pytest.raises(Contradicted):
        reading.send(node.area, newer, older, 0, 20_000, checker_of(node.contents[newer]))


@pytest.mark.parametrize("part", ["block", "index"])
def test_a_check_names_the_snapshots_that_read_the_damage(part, monkeypatch):
    monkeypatch.setattr(reading, "CHECK_BYTES", 1)
    node = Node()
    for first in (RUNS[3], 0, RUNS[3], 0):
        node.cut()
        node.fill(first)
    node.settle()
    assert checked(node) == set()
    data = node.files[records.delta_name(node.index.chain(3)[0])].data
    index_offset = Layout(SIZE_BYTES).index_offset + BLOCK_BYTES
    data[-1 if part == "block" else index_offset] ^= 1
    assert checked(node) == ({2, 3} if part == "block" else {1, 2, 3})


@pytest.mark.parametrize("block", [0, 1, 3, SIZE_BYTES // BLOCK_BYTES])
def test_a_zeroing_saves_a_hole_that_is_damage_as_spoiled(block):
    node = Node()
    node.backing.write(SIZE_BYTES - 512, b"end")
    good = node.contents[node.cut()]
    del node.backing.blocks[block]
    node.zero(0, SIZE_BYTES, checker_of(good))
    assert [each for each, _text in node.area.take_damaged()] == [1]
    with pytest.raises(Damaged):
        reading.read(node.area, 1, block * BLOCK_BYTES, 512)
    assert reading.measure(node.area, 1) == len(good.blocks) * BLOCK_BYTES, "no true hole is saved"


@pytest.mark.parametrize("number", [errno.EIO, errno.ENXIO, errno.ENODEV])
def test_a_save_that_cannot_read_the_backing_costs_only_its_blocks(monkeypatch, number):
    node = Node()
    node.backing.write(BLOCK_BYTES, b"kept")
    node.cut()

    def fail(_buffers, _offset):
        raise OSError(number, "cannot be read")

    with monkeypatch.context() as patch:
        patch.setattr(node.backing, "preadv", fail)
        node.area.save([], unread=[(0, BLOCK_BYTES)])
    assert reading.read(node.area, 1, BLOCK_BYTES, 4) == b"kept"
