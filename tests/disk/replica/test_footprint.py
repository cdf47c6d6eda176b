"""The space of a replica is what its files have allocated, and unknown if one cannot be seen."""

import os
import stat
from types import SimpleNamespace

import pytest

from repl.disk.replica import footprint, sharing
from repl.disk.replica.digests import digests_path
from repl.disk.replica.metadata.file import metadata_path

MIB = 1 << 20


def write(path, size_bytes):
    """Write a sparse file of 1 GiB with so much data. Return what the filesystem has allocated."""
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with open(path, "wb") as file:
        file.write(os.urandom(size_bytes))
        file.truncate(1 << 30)
    return os.stat(path).st_blocks * 512


@pytest.fixture
def measure(tmp_path):
    write(tmp_path / "db.img", 0)

    def measure(snapshot_dir=""):
        backings = {"db": str(tmp_path / "db.img")}
        return footprint.measure(str(tmp_path), "alpha", str(snapshot_dir), backings).get("db")

    return measure


def test_holes_of_a_backing_take_no_space(tmp_path, measure):
    allocated_bytes = write(tmp_path / "db.img", MIB)
    device = sharing.device_of(str(tmp_path))
    assert measure() == footprint.Footprint(allocated_bytes, 0, 0, 0, False, device)
    assert allocated_bytes < 2 * MIB


def test_undo_files_and_metadata_are_counted_apart(tmp_path, measure):
    undo_bytes = write(tmp_path / "undo/db/1.whole", 8192)
    metadata_bytes = write(metadata_path(str(tmp_path), "db"), 4096)
    metadata_bytes += write(digests_path(str(tmp_path), "db"), 16384)
    assert (measure().undo_bytes, measure().metadata_bytes) == (undo_bytes, metadata_bytes)


@pytest.mark.parametrize("folder", ["snapshots", "elsewhere"])
def test_only_the_snapshots_of_this_replica_count(tmp_path, measure, folder):
    own_bytes = write(tmp_path / folder / "db@alpha@01/1", 8192)
    for other in ("db2@alpha@02", "db@beta@03", ".kept-04@alpha@04"):
        write(tmp_path / folder / other / "1", 4096)
    snapshot_dir = "" if folder == "snapshots" else tmp_path / folder
    assert measure(snapshot_dir).snapshots_bytes == own_bytes


def test_a_missing_snapshot_dir_makes_the_usage_unknown(tmp_path, measure):
    assert measure(tmp_path / "not mounted") is None


def test_a_missing_backing_makes_only_its_own_volume_unknown(tmp_path):
    write(tmp_path / "db.img", 0)
    backings = {name: str(tmp_path / f"{name}.img") for name in ("gone", "db")}
    assert list(footprint.measure(str(tmp_path), "alpha", "", backings)) == ["db"]


@pytest.fixture
def device(tmp_path, monkeypatch):
    """Make the backing look like the block device 8:16. Return its folder in sysfs."""
    real_stat = os.stat
    found = SimpleNamespace(st_mode=stat.S_IFBLK, st_rdev=os.makedev(8, 16), st_blocks=0)

    def fake_stat(path, **options):
        return found if str(path).endswith("db.img") else real_stat(path, **options)

    monkeypatch.setattr(os, "stat", fake_stat)
    monkeypatch.setattr(footprint, "SYSFS_DEVICES", tmp_path)
    (tmp_path / "8:16").mkdir()
    return tmp_path / "8:16"


def test_a_block_device_counts_with_its_whole_size(measure, device):
    (device / "size").write_text("4096\n")
    assert (measure().backing_bytes, measure().is_device) == (2 * MIB, True)


def test_a_block_device_without_a_size_is_unknown(measure, device):
    assert measure() is None
