"""The format cannot change unnoticed.

`format-N.tar.gz` has the files that `sample` made. It stands for data on users' disks, so a new
format gets a new archive. The reader here uses only docs/internals/snapshot-format.md.
"""

import json
import struct
import tarfile
import zlib
from pathlib import Path

import pytest
from crc32c import crc32c

from repl.core.model import snapshot_jobs as jobs
from tests.disk.replica.snapshots.model import AREA_ID, SIZE_BYTES, Content, Node

VERSIONS = (1, 2)


def sample():
    """Return a node with indexed and unindexed batches, zeroes, a grow and a deleted snapshot."""
    blocks = {number: b"block %9d\n" % number * 256 for number in (0, 1, *range(490, 530))}
    node = Node(content=Content(SIZE_BYTES, blocks))
    node.cut()
    node.write(100, b"first" * 2000)
    node.cut()
    node.write(490 * 4096, b"second.\n" * 512 * 35)
    node.grow()
    node.cut()
    node.write(SIZE_BYTES - 512, b"third" * 1000)
    node.settle()
    node.write(0, b"fourth")
    node.counted.remove(2)
    node.area.edit(jobs.Edit(frozenset({2}), frozenset({1}), (2,), ()))
    node.record()
    return node


def stored(version):
    with tarfile.open(Path(__file__).parent / f"format-{version}.tar.gz") as archive:
        return {each.name: archive.extractfile(each).read() for each in archive}


@pytest.fixture(scope="module", params=VERSIONS)
def golden(request):
    return stored(request.param)


def comparable(name, raw):
    """Two versions of zlib may compress differently, and zeroes may follow a log."""
    if name.endswith(".delta"):
        return raw.rstrip(b"\0")
    return (raw[:8], raw[12:32], zlib.decompress(raw[32:])) if name.endswith(".changes") else raw


def test_the_same_operations_write_the_same_bytes():
    golden = stored(VERSIONS[-1])
    files = {name: bytes(file.data) for name, file in sample().files.items()}
    assert files.keys() == golden.keys()
    assert [n for n in files if comparable(n, files[n]) != comparable(n, golden[n])] == []


def test_the_stored_files_open_whole(golden):
    node = sample()
    node.files.clear()
    for name, raw in golden.items():
        node.area.folder.create(name).write([raw], 0)
    node.reopen()
    assert node.held == [1, 3]
    node.check()
    node.check_whole()
    for go_on in (node.scribble, node.cut, node.scribble, node.settle):
        go_on()
        node.reopen()
        node.check()


def checked(raw):
    assert struct.unpack_from("<I", raw) == (crc32c(raw[4:]),)
    return raw[4:]


def body_of(raw, own_id):
    assert raw[:8] == b"REPLSNAP"
    assert struct.unpack_from("<IQQ", checked(raw[8:])) == (1, AREA_ID, own_id)
    return raw[32:]


def blocks_of(raw, link):
    """Return the blocks of a delta."""
    salt = (AREA_ID + link["number"] * 0x9E3779B97F4A7C15) % 2**64
    pages = -(-link["size_bytes"] // (4096 * 504))
    slot = -(-(48 + -(-pages // 8)) // 4096) * 4096
    version, first = (1, 0) if raw[4:12] == b"REPLDLTA" else (2, 16384)
    for notice in (raw[at : at + 512] for at in range(0, first, 512) if any(raw[at : at + 512])):
        count, its_salt, durable, end = struct.unpack_from("<IQQQ", checked(notice))
        assert its_salt == salt and durable <= end and count <= 60
    index = first + 2 * slot
    log, entries = index + pages * 4096, {}
    slots = [checked(raw[at : at + slot]) for at in (first, first + slot) if any(raw[at:][:slot])]
    newest = max(slots, key=lambda each: struct.unpack_from("<Q", each, 28))
    *identity, _number, at = struct.unpack_from("<8sIQQQQ", newest)
    assert identity == [b"REPLDLTA", version, salt, link["size_bytes"]]
    for sector in (n for n in range(8 * pages) if newest[44 + n // 64] >> n // 8 % 8 & 1):
        tag, *own = struct.unpack("<I63Q", checked(raw[index + 512 * sector :][:512]))
        assert tag == (salt + sector) % 2**32
        entries |= {63 * sector + n: entry for n, entry in enumerate(own) if entry}
    while log + at < len(raw):
        count, *identity, _durable = struct.unpack_from("<HHQQQ", raw, log + at + 4)
        assert identity == [count, salt, at]
        header = checked(raw[log + at :][: -(-(32 + 16 * count) // 512) * 512])
        numbers = struct.unpack_from(f"<{2 * count}Q", header, 28)
        entries |= zip(numbers[:count], numbers[count:], strict=True)
        at += 4 + len(header) + 4096 * sum(entry != 1 for entry in numbers[count:])
    found = {block: bytes(4096) for block, entry in entries.items() if entry == 1}
    for block in entries.keys() - found.keys():
        found[block] = raw[(entries[block] >> 28) * 512 :][:4096]
        assert crc32c(found[block]) % 2**28 == entries[block] % 2**28
    return found


def test_the_manual_is_enough_to_read_the_snapshots(golden):
    node, index = sample(), json.loads(body_of(golden["catalogue"], 0))
    links = {link["number"]: link for link in index["links"]}
    assert [each["id"] for each in index["snapshots"]] == [1, 3]
    for snapshot in index["snapshots"]:
        link, blocks = next(k for k in links.values() if k["snapshot_id"] == snapshot["id"]), {}
        while link is not None:
            blocks = blocks_of(golden[f"{link['number']}.delta"], link) | blocks
            link = links.get(link["base"])
        image = Content(snapshot["size_bytes"], node.backing.blocks | blocks)
        assert image.differing(node.contents[snapshot["id"]]) == []


def test_the_manual_is_enough_to_read_a_change_map(golden):
    body = zlib.decompress(body_of(golden["0000000000000002.changes"], 2))
    _size_bytes, shift, page_bytes, page_no = struct.unpack_from("<QIIQ", body)
    assert (shift, page_bytes, page_no, len(body)) == (16, 4032, 0, 24 + 4032)
    assert int.from_bytes(body[24:], "little") == 0b111 << 490 * 4096 // 65536
