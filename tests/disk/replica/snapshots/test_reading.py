"""What is read from an area: bytes, holes, changes, space, and the payloads for the peer."""

import errno
import struct

import pytest

from repl.core.model import snapshot_index
from repl.core.model import snapshot_jobs as jobs
from repl.disk.delta.format import BLOCK_BYTES, PAGE_BLOCKS, ZERO_BLOCK
from repl.disk.replica.snapshots import reading, transfer
from repl.disk.replica.snapshots.area import Declined
from tests.disk.replica.snapshots.model import GROWN_BYTES, SIZE_BYTES, Content, Node, node_with

#: One bit of a change map covers this much.
BIT_BYTES = 64 << 10


@pytest.mark.parametrize(
    ("offset", "length"),
    [(0, 0), (1, 1), (4095, 2), (100, 20_000), (SIZE_BYTES - 1, 1), (SIZE_BYTES - 100, 9000)],
)
def test_any_range_reads_right(offset, length):
    node = node_with(2)
    node.write(SIZE_BYTES - 512, b"x" * 512)
    for snapshot_id in (1, 2):
        node.check_range(snapshot_id, offset, length)


@pytest.mark.parametrize("is_merged", [False, True])
def test_a_snapshot_that_ends_within_a_block_never_shows_what_a_grow_added(is_merged):
    node = node_with(1)
    node.grow()
    node.write(SIZE_BYTES, b"new" * 3000)
    node.cut()
    node.write(SIZE_BYTES - 512, b"newer" * 3000)
    node.write(GROWN_BYTES - 512, b"x" * 512)
    if is_merged:
        node.delete(2)
        node.settle()
    node.check()
    node.check_whole()
    assert reading.read(node.area, 1, SIZE_BYTES, 9000) == bytes(9000)
    node.roll_back(1)
    assert Content(GROWN_BYTES, node.contents[1].blocks).differing(node.backing) == []


def delete_and_merge(node):
    node.delete(2)
    node.settle()


@pytest.mark.parametrize("meanwhile", [Node.settle, Node.cut, delete_and_merge])
@pytest.mark.parametrize("call", ["preadv", "next_data"])
def test_a_reader_notices_a_change_that_overtakes_its_look_at_the_backing(meanwhile, call):
    node = Node()
    node.cut()
    node.cut()
    look = getattr(node.backing, call)

    def overtaken(*arguments):
        delattr(node.backing, call)
        meanwhile(node)
        node.zero(0, 8 * BLOCK_BYTES)
        return look(*arguments)

    setattr(node.backing, call, overtaken)
    if call == "preadv":
        node.check_range(1, 0, BLOCK_BYTES)
    else:
        assert reading.holes(node.area, 1, 0, BLOCK_BYTES) == [(BLOCK_BYTES, False)]
    assert 0 not in node.backing.blocks


def test_a_reader_gets_no_bytes_once_the_area_is_given_up():
    node = node_with(1)
    node.backing.end_reads = lambda: setattr(node.area, "is_void", True)
    with pytest.raises(reading.Gone):
        reading.read(node.area, 1, 50 * BLOCK_BYTES, BLOCK_BYTES)


def test_holes_are_those_of_the_snapshot_and_zeroing_one_saves_nothing():
    node = Node(content=Content(SIZE_BYTES, {1: b"x" * BLOCK_BYTES}))
    node.cut()
    node.zero(2 * BLOCK_BYTES, SIZE_BYTES - 2 * BLOCK_BYTES)
    assert node.area.holdings().length == 0
    node.zero(0, SIZE_BYTES)
    node.fill(PAGE_BLOCKS)
    data, offset = [], 0
    while offset < SIZE_BYTES:
        for length, is_hole in reading.holes(node.area, 1, offset, SIZE_BYTES - offset):
            data += [] if is_hole else [(offset, length)]
            offset += length
    assert data == [(BLOCK_BYTES, BLOCK_BYTES)]


def test_changes_are_exact_and_outlive_snapshots_and_the_bookmarks_between(monkeypatch):
    monkeypatch.setattr(snapshot_index, "OLD_BOOKMARKS_MAX", 1)
    node = Node()
    for number in range(1, 6):
        node.cut()
        node.write(2 * number * BIT_BYTES, b"x")
    node.delete(2, 3)
    node.settle()
    node.reopen()
    for older, newer, bits in [(1, 5, [2, 4, 6, 8]), (3, 4, [6]), (4, 1, [2, 4, 6]), (4, 4, [])]:
        assert list(reading.changes(node.area, older, newer).runs()) == [(n, n + 1) for n in bits]
    assert reading.changes(node.area, 2, 5) is None


def test_the_bookmark_of_the_last_backup_outlives_any_number_of_other_snapshots(monkeypatch):
    monkeypatch.setattr(snapshot_index, "OLD_BOOKMARKS_MAX", 2)
    node = Node()
    for kind in (snapshot_index.BACKUP, *[snapshot_index.OPERATOR] * 5):
        node.cut(kind)
    node.write(BIT_BYTES, b"x")
    node.cut()
    node.delete(*range(1, 7))
    node.settle()
    assert list(reading.changes(node.area, 1, 7).runs()) == [(1, 2)]
    assert reading.changes(node.area, 2, 7) is None


def test_a_cut_of_a_snapshot_that_was_fetched_first_loses_no_change():
    node = node_with(1)
    fetched = node.snapshots[node.fetch(1)]
    with pytest.raises(Declined):
        node.cut(snapshot=fetched)
    node.cut()
    node.check()


def test_deleting_frees_about_what_was_announced():
    for deleted, blocks in ((1, 100), (2, 40), (3, 0)):
        node = Node()
        node.fill(0, 300)
        for first in (0, 60, 200):
            node.cut()
            node.fill(first, 100)
        node.settle()
        announced_bytes = reading.space(node.area)[deleted]["freed_bytes"]
        before_bytes = node.area.holdings().used_bytes
        node.delete(deleted)
        node.settle()
        for freed_bytes in (announced_bytes, before_bytes - node.area.holdings().used_bytes):
            assert 0 <= freed_bytes // BLOCK_BYTES - blocks <= 8


def test_names_doubts_and_deletions_are_stored_and_a_fetch_ends_a_doubt():
    node = node_with(3)
    node.area.edit(jobs.Edit(frozenset(), frozenset({1}), (77,), ((2, "other"),)))
    node.lose_power()
    node.reopen()
    found = node.index
    assert (found.doubted, found.deleted, found.find(2).name) == ((1,), (77,), "other")
    node.reopen(is_doubted=True)
    node.fetch(3, 1)
    assert node.index.doubted == (2, 3)


def test_suspicion_is_stored_and_ends_only_with_a_match_or_a_fetch():
    node = node_with(3)
    node.area.suspect()
    node.lose_power()
    node.reopen()
    assert node.index.suspect == node.index.doubted == (1, 2, 3)
    node.area.edit(jobs.Edit(frozenset(), frozenset(), (), (), trusted=frozenset({3})))
    node.fetch(3, 1)
    node.reopen()
    assert node.index.suspect == node.index.doubted == (2,)


def test_only_an_index_with_suspect_snapshots_has_format_2():
    node = node_with(1)

    def stored():
        raw = node.area.folder.open("catalogue").read(0, 4096)
        return raw[12], b'"suspect"' in raw

    assert stored() == (1, False)
    node.area.suspect()
    assert stored() == (2, True)
    node.area.edit(jobs.Edit(frozenset(), frozenset(), (), (), trusted=frozenset({1})))
    assert stored() == (1, False)


def test_a_payload_has_the_bytes_of_the_protocol():
    data = b"a" * BLOCK_BYTES
    payload = transfer.encode(7, ZERO_BLOCK * 2 + data)
    assert (
        payload
        == bytes.fromhex("0000000000000007 00000002 00  0000000000000009 00000001 01") + data
    )
    assert transfer.decode(payload, 10) == [(7, ZERO_BLOCK * 2), (9, data)]


def run(first, count, has_data):
    return struct.pack(">QI?", first, count, has_data)


@pytest.mark.parametrize(
    "payload",
    [
        pytest.param(run(0, 1, False)[:-1], id="short header"),
        pytest.param(run(0, 1, True) + ZERO_BLOCK[1:], id="short data"),
        pytest.param(run(0, 1, False) + b"x", id="a byte more"),
        pytest.param(run(SIZE_BYTES // BLOCK_BYTES, 2, False), id="beyond the end"),
        pytest.param(run(0, 500, False) * 9, id="too many blocks"),
        pytest.param(run(0, 2**32 - 1, False), id="huge"),
    ],
)
def test_an_invalid_payload_ends_the_fetch_and_changes_nothing(payload):
    node = node_with(1)
    before, snapshot = node.index, node.receives(1)[0].snapshot
    with pytest.raises(Declined) as caught:
        node.receive(jobs.Receive(snapshot, 1, payload, True, True))
    assert (caught.value.errno, node.index) == (errno.EPROTO, before)
    node.check_files()
