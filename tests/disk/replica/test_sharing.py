"""Blocks that backings share count once. The filesystems are real ones on loop devices."""

import os
import subprocess

import pytest

from repl.disk.replica import sharing
from repl.system import extents
from tests.support.daemon import MIB
from tests.support.own_filesystem import BLOCK_BYTES, OwnFilesystem
from tests.support.small_disk import needs_loop

pytestmark = needs_loop


@pytest.fixture(scope="module", params=["xfs", "btrfs"])
def filesystem(request, tmp_path_factory):
    mount = tmp_path_factory.mktemp("sharing") / "disk"
    with OwnFilesystem.make(mount, 320 * MIB, kind=request.param) as made:
        yield made


@pytest.fixture
def folder(filesystem, tmp_path):
    made = filesystem.mount / tmp_path.name
    made.mkdir()
    return made


def write(path, offsets, length=MIB):
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT)
    for offset in offsets:
        os.pwrite(descriptor, os.urandom(length), offset)
    os.fsync(descriptor)
    os.close(descriptor)
    return str(path)


def reflink(source, target):
    subprocess.run(["cp", "--reflink=always", source, target], check=True)
    return write(target, [])


def duplicates(shares):
    return {os.path.basename(path): each.duplicate_bytes for path, each in shares.items()}


def test_a_shared_block_counts_for_the_oldest_file(folder):
    source = write(folder / "a", [0, 4 * MIB])
    clones = [reflink(source, folder / name) for name in "bc"]
    shares = sharing.scan([*clones, source], [], {})
    assert duplicates(shares) == {"a": 0, "b": 2 * MIB, "c": 2 * MIB}


def test_an_overwritten_block_is_no_longer_shared(folder):
    source = write(folder / "a", [0, 4 * MIB])
    files = [source, reflink(source, folder / "b")]
    before = sharing.scan(files, [], {})
    write(source, [0])
    assert duplicates(sharing.scan(files, [], before)) == {"a": 0, "b": MIB}


def test_a_kept_source_frees_only_what_no_clone_has(folder):
    source = write(folder / "a", [0, 4 * MIB])
    clone = write(reflink(source, folder / "b"), [0])
    assert duplicates(sharing.scan([clone], [source], {})) == {"a": MIB, "b": 0}


def test_a_new_clone_is_found_beside_a_source_that_shared_nothing(folder):
    source = write(folder / "a", [0])
    before = sharing.scan([source], [], {})
    shares = sharing.scan([source, reflink(source, folder / "b")], [], before)
    assert duplicates(shares) == {"a": 0, "b": MIB}


def test_a_file_with_more_pieces_than_one_call_lists_is_counted_whole(folder):
    count = 3 * sharing.EXTENTS_PER_CALL
    source = write(folder / "a", range(0, count * MIB, MIB), BLOCK_BYTES)
    shares = sharing.scan([source, reflink(source, folder / "b")], [], {})
    assert duplicates(shares) == {"a": 0, "b": count * BLOCK_BYTES}


def test_a_rewritten_file_that_shares_nothing_is_not_searched_again(folder, monkeypatch):
    source = write(folder / "a", [0])
    before = sharing.scan([source], [], {})
    write(source, [0], BLOCK_BYTES)
    monkeypatch.delattr(extents, "extents_in")
    assert duplicates(sharing.scan([source], [], before)) == {"a": 0}


def test_xfs_and_btrfs_can_share(folder):
    assert sharing.device_of(str(folder)) == folder.stat().st_dev


@pytest.mark.parametrize("maker", ["mkfs.ext4 -q", "mkfs.xfs -q -m reflink=0"])
def test_other_filesystems_cannot_share(tmp_path, monkeypatch, maker):
    monkeypatch.setattr("tests.support.own_filesystem.MAKERS", {"other": maker.split()})
    with OwnFilesystem.make(tmp_path / "disk", 320 * MIB, kind="other") as made:
        assert sharing.device_of(str(made.mount)) == 0
