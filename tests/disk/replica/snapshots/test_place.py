"""Areas in real directories: their names, their durability, and a filesystem that fills up."""

import os
import tracemalloc
from collections import deque
from types import SimpleNamespace

import pytest

from repl.core.model import snapshot_jobs as jobs
from repl.core.model.record import Bitmaps
from repl.core.model.snapshot_index import OPERATOR, Snapshot, SnapshotIndex
from repl.disk.delta import delta
from repl.disk.delta.files import DiskFile, DiskFolder
from repl.disk.delta.format import BLOCK_BYTES, PAGE_BLOCKS
from repl.disk.replica.backing import UnchangedBlocks
from repl.disk.replica.snapshots import area as areas
from repl.disk.replica.snapshots import place as places
from repl.disk.replica.snapshots import reading, records
from repl.disk.replica.snapshots.area import Area
from repl.disk.replica.snapshots.place import DiskPlace
from repl.disk.replica.space import Space
from tests.disk.replica.power_loss_folder import PowerLossFolder
from tests.disk.replica.snapshots.model import AREA_ID, NO_LIMIT, Backing, Node
from tests.disk.replica.test_open_power_loss import new_site
from tests.support.own_filesystem import OwnFilesystem

MIB = 1 << 20
GIB = 1 << 30


@pytest.fixture
def files(tmp_path):
    site = new_site(tmp_path / "site")
    yield site.open()
    site.close()


def place_of(files, path="", volume="r0", node="alpha"):
    return DiskPlace(str(path), volume, node, files.state_dir, files.backing)


def test_a_new_area_and_its_index_outlive_a_power_loss(files, tmp_path, monkeypatch):
    state_dir = tmp_path / "state"
    state_dir.mkdir()
    recorded = PowerLossFolder(state_dir)
    with monkeypatch.context() as recording:
        recorded.install(recording)
        recording.setattr(os, "pwritev", lambda fd, parts, at: os.pwrite(fd, b"".join(parts), at))
        folder = DiskPlace("", "r0", "alpha", str(state_dir), files.backing).create(AREA_ID)
        records.write_index(folder, AREA_ID, SnapshotIndex(serial=7))
    found = [
        DiskPlace("", "r0", "alpha", str(left), files.backing).find(AREA_ID)
        for left in recorded.cuts_at_the_end(tmp_path / "cuts")
    ]
    assert {records.read_index(each, AREA_ID).serial for each in found} == {7}


def test_a_configured_directory_that_is_missing_is_not_made(files, tmp_path):
    place = place_of(files, tmp_path / "unmounted")
    place.purge()
    with pytest.raises(FileNotFoundError):
        place.create(AREA_ID)
    assert not (tmp_path / "unmounted").exists()


@pytest.mark.parametrize(("volume", "node"), [("r1", "alpha"), ("r0", "gamma")])
def test_an_area_follows_a_new_name(files, volume, node):
    place_of(files).create(AREA_ID).create("file")
    assert place_of(files, "", volume, node).find(AREA_ID).names() == ["file"]
    assert os.listdir(place_of(files).path) == [f"{volume}@{node}@{AREA_ID:016x}"]


def test_a_purge_spares_other_volumes_and_nodes(files):
    owners = [("r0", "alpha"), ("r0", "alpha"), ("r0", "alpha2"), ("r01", "alpha")]
    for area_id, owner in enumerate(owners, 1):
        place_of(files, "", *owner).create(area_id).create("file")
    place_of(files).purge()
    assert sorted(int(name[-1]) for name in os.listdir(place_of(files).path)) == [3, 4]


@pytest.mark.parametrize(
    ("filesystem_bytes", "reserve_bytes"),
    [(GIB, 256 * MIB), (100 * GIB, 10 * GIB), (1000 * GIB, 16 * GIB)],
)
def test_the_filesystem_of_state_dir_keeps_a_reserve_and_room_for_a_sparse_backing(
    files, monkeypatch, filesystem_bytes, reserve_bytes
):
    place = place_of(files)
    place.create(AREA_ID)
    figures = SimpleNamespace(f_frsize=1, f_blocks=filesystem_bytes, f_bavail=GIB)
    monkeypatch.setattr(os, "statvfs", lambda _path: figures)
    assert place.free_bytes() == GIB - reserve_bytes - files.backing.size_bytes // 10
    # A backing that is far larger than its filesystem leaves room for snapshots.
    monkeypatch.setattr(places, "space_of", lambda _backing: Space(GIB, 1 << 50, 1 << 50))
    assert place.free_bytes() >= GIB - 2 * reserve_bytes


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to mount")
@pytest.mark.parametrize("left_bytes", [places.RESERVE_BYTES, 0], ids=["reserve", "nothing"])
def test_a_write_costs_only_the_oldest_snapshot_on_a_full_ext4(files, tmp_path, left_bytes):
    blocks = 10 * MIB // BLOCK_BYTES
    with OwnFilesystem.make(tmp_path / "small", 64 * MIB) as filesystem:
        node = Node(content=Backing(64 * MIB, {}), place=place_of(files, filesystem.mount))
        node.place.step = lambda: None
        node.fill(0, 4 * blocks)
        for number in range(3):
            node.cut()
            node.fill(number * blocks, blocks)
        (filesystem.mount / "left").write_bytes(bytes(left_bytes))
        filesystem.fill()
        (filesystem.mount / "left").unlink()
        node.fill(3 * blocks, 16)
        assert node.held == [2, 3]
        node.reopen()
        for snapshot_id in (2, 3):
            node.check_range(snapshot_id, 0, 64 * MIB)
        del node


@pytest.mark.slow
def test_memory_does_not_grow_with_the_size_of_a_merge(files, monkeypatch):
    monkeypatch.setattr(delta, "CHANGED_PAGES_MAX", 8)
    monkeypatch.setattr(areas, "MERGE_BYTES", 16 * BLOCK_BYTES)
    for kind in (DiskFile, DiskFolder):
        monkeypatch.setattr(kind, "sync", lambda _self: None)
    monkeypatch.setattr(DiskPlace, "free_bytes", lambda _self: NO_LIMIT)

    def peak_bytes(count):
        area = Area(place_of(files), count, Backing(8 * GIB, {}))
        area.bytes_max, changes = NO_LIMIT, Bitmaps.empty(8 * GIB, ()).changed
        for number in (1, 2):
            area.cut(jobs.Cut(Snapshot(number, number, "s", OPERATOR, 0, 8 * GIB), changes))
        tracemalloc.start()
        try:
            for number in range(count):
                area.save([(number * PAGE_BLOCKS, b"x" * BLOCK_BYTES)])
            area.edit(jobs.Edit(frozenset({2}), frozenset(), (), ()))
            while area.holdings().has_work:
                area.tidy(jobs.Tidy(False, False))
            assert area.holdings().length > count * BLOCK_BYTES
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak_bytes(2000) < 1.5 * peak_bytes(100)


@pytest.mark.parametrize("is_zeroing", [False, True], ids=["write", "zeroing"])
def test_a_save_after_a_writeback_error_keeps_the_old_block(files, is_zeroing):
    backing = files.backing
    old = b"o" * BLOCK_BYTES
    backing.pwrite(old, 2 * BLOCK_BYTES)
    backing.sync()
    area = Area(place_of(files), AREA_ID, backing, unchanged=UnchangedBlocks(backing))
    area.bytes_max = NO_LIMIT
    snapshot = Snapshot(1, 1, "old", OPERATOR, 0, backing.size_bytes)
    area.cut(jobs.Cut(snapshot, files.maps.changed))
    backing.lost.found = True
    spans = [(0, 4 * BLOCK_BYTES)]
    area.save([], unread=area.next_step(deque(spans)) if is_zeroing else spans)
    assert reading.read(area, snapshot.id, 2 * BLOCK_BYTES, BLOCK_BYTES) == old
