"""Metadata files of each older format open whole, and can then hold the later maps."""

import json
import os
from dataclasses import replace

import pytest

from repl.core.model.outbox import Commit, MapName, MapPage
from repl.core.model.record import PeerRecord
from repl.disk.replica.metadata import format as formats
from repl.disk.replica.metadata.dump import dump_json, dump_text
from repl.disk.replica.metadata.record_json import to_json
from tests.disk.replica.power_loss_folder import PowerLossFolder
from tests.disk.replica.test_open import GENERATION, Site
from tests.disk.replica.test_open_power_loss import SIZE_BYTES, new_site

#: Format → the keys that it has added. A path leads through each item of a list.
ADDED = {
    2: ["samples"],
    3: ["facts.size_is_open", "facts.peers.heir_of"],
    4: [
        *("facts.is_eager", "facts.peers.is_exact"),
        *(f"samples.{key}" for key in ("pins", "newest", "spent", "exhausted")),
    ],
    5: ["facts.lineage.rollback_to", *(f"facts.snapshots_{k}" for k in ("id", "serial", "length"))],
    6: ["facts.lineage.standby"],
    7: ["facts.digests_id", "facts.digests_serial"],
    8: [
        *("facts.lineage.holder", "facts.lineage.holder_number", "facts.voided_holder"),
        *("facts.moved_from", "facts.moved_to", "facts.move_generation"),
    ],
    9: ["facts.lineage.line", "facts.lineage.followed"],
    10: [
        "facts.guarded",
        *(f"samples.{of}.{k}" for of in ("pieces", "pins") for k in ("digests", "since", "after")),
    ],
    11: ["facts.peers.is_copy_resumable"],
    12: ["facts.peer_name", "facts.lineage.follower"],
    13: ["facts.lineage.second_holder", "facts.lineage.shared_number"],
    14: ["facts.lineage.former", "facts.lineage.records_grants", "facts.armed_position"],
    15: ["facts.seed_id"],
    16: ["facts.lineage.overwrite_id"],
    17: ["facts.condemned"],
    18: ["facts.has_overflowed"],
    19: ["facts.has_bare_damage"],
}
#: Format → the number of its maps. A file of `SIZE_BYTES` ends with a page of each.
MAPS = {1: 6, 2: 6, 3: 6, 4: 6, 5: 7, 6: 7} | dict.fromkeys(range(7, formats.FORMAT_VERSION), 9)
PAGE = b"\x06" + bytes(4031)
LATER_MAPS = {MapName.CHANGED: PAGE, MapName.UNCOVERED: PAGE, MapName.TABLED: b"\1" + bytes(4031)}


@pytest.fixture
def site(tmp_path):
    made = new_site(tmp_path / "site")
    yield made
    made.close()


def remove(value, path):
    for each in value if isinstance(value, list) else [value]:
        key, _, rest = path.partition(".")
        if rest:
            remove(each[key], rest)
        else:
            del each[key]


def store_as(site, version):
    """Leave a file of this format with a dirty bitmap, and return its volume record."""
    site.use()
    files = site.open()
    record = replace(files.record, lineage=(GENERATION,), peers=(PeerRecord("beta"),), clean=False)
    files.commit(Commit(1, record, [MapPage(MapName.DIRTY, "beta", 0, PAGE)]))
    site.close()
    with site.meta.open("r+b") as file:
        for offset in map(formats.superblock_offset, (0, 1)):
            superblock = formats.decode_superblock(os.pread(file.fileno(), 1 << 16, offset))
            body = to_json(superblock.body)
            del body["epochs"][MAPS[version] :]
            for newer in range(formats.FORMAT_VERSION, version, -1):
                for path in ADDED[newer]:
                    remove(body, path)
            text = json.dumps(body).encode()
            header = formats._SUPERBLOCK.pack(b"REPLMETA", 0, version, superblock.serial, len(text))
            os.pwrite(file.fileno(), formats._with_crc(header + text), offset)
        file.truncate((192 << 10) + MAPS[version] * 4096)
    return record


@pytest.mark.parametrize("version", range(1, formats.FORMAT_VERSION))
def test_an_older_file_opens_whole_and_takes_the_later_maps(site, version):
    record = store_as(site, version)
    assert dump_json(site.state_dir, "r0")["facts"] == to_json(record)
    files = site.open()
    assert (files.record, files.reports, files.maps.changed.count) == (record, [], 0)
    assert files.maps.dirty["beta"].page(0) == PAGE
    record = replace(record, lineage=(replace(GENERATION, rollback_to=3),)).with_snapshots(7, 8, 9)
    record = record.with_digests(10, 11)
    pages = [MapPage(name, "", 0, bits) for name, bits in LATER_MAPS.items()]
    files.commit(Commit(1, record, pages, emptied=[(name, "") for name in LATER_MAPS]))
    site.close()
    files = site.open()
    assert (files.record, files.reports) == (record, [])
    assert files.maps.dirty["beta"].page(0) == files.maps.changed.page(0) == PAGE
    dumped = dump_json(site.state_dir, "r0")["maps"]
    assert [dumped[name]["set_bytes"] for name in ("changed", "uncovered")] == [2 << 16, 2 << 12]
    assert files.maps.uncovered.page(0) == PAGE and files.maps.tabled.is_set(0)
    assert f"{3:016x}" in dump_text(site.state_dir, "r0")


@pytest.mark.parametrize("version", [4, 6])
def test_the_file_is_long_enough_before_a_record_needs_a_map(site, tmp_path, monkeypatch, version):
    record = store_as(site, version)
    folder = PowerLossFolder(site.root)
    with monkeypatch.context() as recording:
        folder.install(recording)
        site.open().commit(Commit(1, record.with_snapshots(7, 8, 9).with_digests(10, 0)))
    site.close()
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _fd: None)
    ids = set()
    for left in (*folder.cuts(tmp_path / "cuts"), *folder.cuts_at_the_end(tmp_path / "cuts")):
        after = Site(left, size_bytes=SIZE_BYTES)
        files = after.open()
        assert files.maps.dirty["beta"].page(0) == PAGE
        ids.add(files.record.snapshots_id)
        after.close()
    assert ids == {0, 7}
