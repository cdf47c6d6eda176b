"""Metadata files of each older format open whole, and can then hold a change map."""

import json
import os
from dataclasses import replace

import pytest

from repl.core.model.outbox import Commit, MapName, MapPage
from repl.core.model.record import PeerRecord
from repl.store.metadata import format as formats
from repl.store.metadata.dump import dump_json, dump_text
from repl.store.metadata.record_json import to_json
from tests.store.power_loss_folder import PowerLossFolder
from tests.store.test_open import GENERATION, Site
from tests.store.test_open_power_loss import SIZE_BYTES, new_site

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
}
#: The formats 1 to 4 have six maps, and their file of `SIZE_BYTES` ends with a page of each.
OLD_MAPS = 6
OLD_FILE_BYTES = (192 << 10) + OLD_MAPS * 4096
PAGE = b"\x06" + bytes(4031)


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
    store = site.open()
    record = replace(store.record, lineage=(GENERATION,), peers=(PeerRecord("beta"),), clean=False)
    store.commit(Commit(1, record, [MapPage(MapName.DIRTY, "beta", 0, PAGE)]))
    site.close()
    with site.meta.open("r+b") as file:
        for offset in map(formats.superblock_offset, (0, 1)):
            superblock = formats.decode_superblock(os.pread(file.fileno(), 1 << 16, offset))
            body = to_json(superblock.body)
            if version < 5:
                del body["epochs"][OLD_MAPS:]
            for newer in range(formats.FORMAT_VERSION, version, -1):
                for path in ADDED[newer]:
                    remove(body, path)
            text = json.dumps(body).encode()
            header = formats._SUPERBLOCK.pack(b"REPLMETA", 0, version, superblock.serial, len(text))
            os.pwrite(file.fileno(), formats._with_crc(header + text), offset)
        if version < 5:
            file.truncate(OLD_FILE_BYTES)
    return record


@pytest.mark.parametrize("version", range(1, formats.FORMAT_VERSION))
def test_an_older_file_opens_whole_and_takes_a_change_map(site, version):
    record = store_as(site, version)
    assert dump_json(site.state_dir, "r0")["facts"] == to_json(record)
    store = site.open()
    assert (store.record, store.reports, store.maps.changed.count) == (record, [], 0)
    assert store.maps.dirty["beta"].page(0) == PAGE
    record = replace(record, lineage=(replace(GENERATION, rollback_to=3),)).with_snapshots(7, 8, 9)
    page = MapPage(MapName.CHANGED, "", 0, PAGE)
    store.commit(Commit(1, record, [page], emptied=[(MapName.CHANGED, "")]))
    site.close()
    store = site.open()
    assert (store.record, store.reports) == (record, [])
    assert store.maps.dirty["beta"].page(0) == store.maps.changed.page(0) == PAGE
    assert dump_json(site.state_dir, "r0")["maps"]["changed"]["set_bytes"] == 2 << 16
    assert f"{3:016x}" in dump_text(site.state_dir, "r0")


def test_the_file_is_long_enough_before_a_record_names_a_snapshot_area(site, tmp_path, monkeypatch):
    record = store_as(site, 4)
    folder = PowerLossFolder(site.root)
    with monkeypatch.context() as recording:
        folder.install(recording)
        site.open().commit(Commit(1, record.with_snapshots(7, 8, 9)))
    site.close()
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda _fd: None)
    ids = set()
    for left in (*folder.cuts(tmp_path / "cuts"), *folder.cuts_at_the_end(tmp_path / "cuts")):
        after = Site(left, size_bytes=SIZE_BYTES)
        store = after.open()
        assert store.maps.dirty["beta"].page(0) == PAGE
        ids.add(store.record.snapshots_id)
        after.close()
    assert ids == {0, 7}
