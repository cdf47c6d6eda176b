"""A new size of a replica: what is refused, what is kept, and what a power cut leaves."""

import fcntl
import os
import resource
from dataclasses import replace

import pytest

from nbdserver.linux import fallocate
from repl.core.model.outbox import Commit, MapName, MapPage
from repl.core.model.record import CHANGE_SHIFT, PeerRecord, block_shift_for
from repl.disk.replica import growth
from repl.disk.replica.backing import Backing
from tests.disk.replica.power_loss_folder import PowerLossFolder
from tests.disk.replica.test_open import GENERATION, Site
from tests.disk.replica.test_open_power_loss import SIZE_BYTES, new_site

GROWN_BYTES = 2 * SIZE_BYTES
TIB = 1 << 40
DIRTY_AT = 12288
CHANGED_AT = 5 << 16
#: Its id, serial and length.
AREA = (7, 8, 9)


@pytest.fixture
def site(tmp_path):
    made = new_site(tmp_path / "site")
    yield made
    made.close()


def dirty_pages(bitmap):
    return [MapPage(MapName.DIRTY, "beta", page, bitmap.page(page)) for page in bitmap.set_pages()]


def changed_pages(bitmap):
    return [MapPage(MapName.CHANGED, "", page, bitmap.page(page)) for page in bitmap.set_pages()]


def open_with_dirty_block(site):
    site.use()
    files = site.open()
    files.maps.dirty["beta"].mark(DIRTY_AT, 4096)
    files.maps.changed.mark(CHANGED_AT, 1)
    record = replace(files.record, peers=(PeerRecord("beta"),)).with_snapshots(*AREA)
    pages = dirty_pages(files.maps.dirty["beta"]) + changed_pages(files.maps.changed)
    files.commit(Commit(1, record, pages=pages))
    return files


def grow(files, size_bytes):
    """Do what the core has the replica's files do."""
    growth.prepare(files, size_bytes, lambda _remaining: None, needs_zeroes=True)
    commit = Commit(2, files.metadata.record.resize(size_bytes))
    commit.emptied += [(MapName.INTENTS, ""), (MapName.REMAINING, ""), (MapName.CHANGED, "")]
    files.maps.changed.resize(size_bytes, block_shift_for(size_bytes) + CHANGE_SHIFT)
    commit.pages += changed_pages(files.maps.changed)
    for peer, bitmap in files.maps.dirty.items():
        bitmap.resize(size_bytes, block_shift_for(size_bytes))
        commit.emptied.append((MapName.DIRTY, peer))
        commit.pages += dirty_pages(bitmap)
    files.commit(commit)


def size_in(root, monkeypatch):
    """Open what a cut left, check all that it must hold, and return its size."""
    site = Site(root, size_bytes=SIZE_BYTES)
    with monkeypatch.context() as unsynced:
        for name in ("fsync", "fdatasync"):
            unsynced.setattr(os, name, lambda fd: None)
        files = site.open()
    size_bytes = files.record.size_bytes
    assert files.reports == []
    assert list(files.maps.dirty["beta"].runs()) == [(3, 4)]
    assert list(files.maps.changed.runs()) == [(5, 6)]
    record = files.record
    assert (record.snapshots_id, record.snapshots_serial, record.snapshots_length) == AREA
    assert site.image.read_bytes()[:size_bytes] == (bytes(4096) + b"data").ljust(size_bytes, b"\0")
    assert os.listdir(site.meta.parent) == ["r0.meta"]
    site.close()
    return size_bytes


@pytest.mark.covers("field/reset-after-grow")
@pytest.mark.parametrize("old_bytes", [b"", b"old" * 1000], ids=["exact", "longer"])
def test_a_power_cut_leaves_the_old_or_the_new_size(site, tmp_path, monkeypatch, old_bytes):
    files = open_with_dirty_block(site)
    with site.image.open("ab") as image:
        image.write(old_bytes)
    folder = PowerLossFolder(site.root)
    with monkeypatch.context() as recording:
        folder.install(recording)
        # The folder records writes, but not holes.
        recording.setattr(
            Backing, "zero_new_space", lambda file, at, n: os.pwrite(file.fileno(), bytes(n), at)
        )
        grow(files, GROWN_BYTES)
    site.close()
    sizes = {size_in(left, monkeypatch) for left in folder.cuts(tmp_path)}
    assert sizes == {SIZE_BYTES, GROWN_BYTES}
    assert {size_in(left, monkeypatch) for left in folder.cuts_at_the_end(tmp_path)} == {
        GROWN_BYTES
    }


def test_the_metadata_stays_locked(site):
    grow(open_with_dirty_block(site), GROWN_BYTES)
    with site.meta.open() as file, pytest.raises(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)


@pytest.mark.slow
def test_a_peer_that_is_not_configured_keeps_its_dirty_bits(site):
    site.size_bytes = TIB
    open_with_dirty_block(site)
    site.close()
    site.peers = ()
    grow(site.open(), 2 * TIB)
    site.close()
    site.peers = ("beta",)
    dirty = site.open().maps.dirty["beta"]
    assert dirty.block_shift > block_shift_for(TIB)
    assert list(dirty.runs()) == [
        (DIRTY_AT >> dirty.block_shift, (DIRTY_AT >> dirty.block_shift) + 1)
    ]


@pytest.mark.slow
def test_the_change_map_keeps_its_bits_when_a_bit_comes_to_cover_more(site):
    site.size_bytes = TIB
    files = open_with_dirty_block(site)
    shift = files.maps.changed.block_shift
    files.maps.changed.mark(TIB - 1, 1)
    grow(files, 2 * TIB)
    site.close()
    changed = site.open().maps.changed
    assert (changed.block_shift, changed.count) == (shift + 1, 2)
    assert changed.any_in(CHANGED_AT, 1) and changed.any_in(TIB - 1, 1)


@pytest.mark.parametrize("size_bytes", [GROWN_BYTES + 512, 65 * TIB])
def test_an_impossible_size_is_refused(site, size_bytes):
    with pytest.raises(growth.NoRoom, match=str(size_bytes)):
        growth.check_room(site.open(), size_bytes)


def test_a_limit_on_file_sizes_is_named(site, monkeypatch):
    files = site.open()
    monkeypatch.setattr(resource, "getrlimit", lambda _which: (SIZE_BYTES, SIZE_BYTES))
    with pytest.raises(growth.NoRoom) as caught:
        growth.check_room(files, GROWN_BYTES)
    assert "LimitFSIZE" in str(caught.value.advice)


def test_a_file_has_its_former_length_after_a_failure(site, monkeypatch):
    files = open_with_dirty_block(site)
    monkeypatch.setattr(files.backing, "keeps_space", True)

    def reserve(fd, _offset, _length):
        if fd == files.backing.fileno():
            raise OSError(28, "No space left on device")

    monkeypatch.setattr(fallocate, "reserve", reserve)
    with pytest.raises(OSError, match="No space"):
        grow(files, GROWN_BYTES)
    site.close()
    assert site.image.stat().st_size == size_in(site.root, monkeypatch) == SIZE_BYTES


@pytest.mark.parametrize("offset", [0, 2 * SIZE_BYTES, 4 * SIZE_BYTES - 1])
def test_unknown_data_of_an_adopted_image_is_never_cut_off(site, offset):
    site.size_bytes = 0
    with site.image.open("wb") as image:
        image.truncate(4 * SIZE_BYTES)
    files = site.adopt(discard=False)
    files.commit(Commit(1, replace(files.record, lineage=(GENERATION,))))
    growth.check_no_data_is_cut(files, "r0", 2 * SIZE_BYTES, lambda _remaining: None)
    files.backing.pwritev([b"x"], offset)
    with pytest.raises(growth.NoRoom, match=str(site.image)):
        growth.check_no_data_is_cut(files, "r0", 2 * SIZE_BYTES, lambda _remaining: None)
