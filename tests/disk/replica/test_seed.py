"""A seed becomes a replica only if it is whole, whenever a crash or a power cut interrupts it."""

from __future__ import annotations

import itertools
import os
from pathlib import Path

import pytest

from repl.core.model.coverage import Coverage
from repl.core.model.record import Bitmaps
from repl.core.model.verify_jobs import DigestEntry, DigestOffer, StoreDigests
from repl.disk.replica import digests, seed
from repl.disk.replica.inherited_digests import InheritedDigests
from repl.disk.replica.metadata.dump import dump_text
from tests.disk.replica.power_loss_folder import Killed, PowerLossFolder
from tests.disk.replica.test_open import Site
from tests.disk.replica.test_open_power_loss import SIZE_BYTES, new_site
from tests.sim.snapshots.memory_folder import MemoryPlace

SNAPSHOT_ID = 0x5EED
DATA = b"template" * 512
CONTENT = DATA.ljust(SIZE_BYTES, b"\0")
SOURCE_ID = 66
DIGESTS_ID = 77


@pytest.fixture
def site(tmp_path):
    made = new_site(tmp_path / "site")
    yield made
    made.close()


def begin(site: Site, size_bytes: int = SIZE_BYTES) -> seed.Seed:
    new = seed.begin(site.state_dir, str(site.image), size_bytes)
    os.pwrite(new.fileno(), DATA, 0)
    return new


def inherited(new: seed.Seed) -> InheritedDigests:
    """Store the digest of the first block, and leave the second one without."""
    maps = Bitmaps.empty(SIZE_BYTES, ())
    maps.uncovered.mark(4096, 4096)
    cover = Coverage(maps.uncovered, maps.tabled, SOURCE_ID).cover(0, SIZE_BYTES)
    entry = DigestEntry(DigestOffer(0, 4096, b"", digests.stored_digests_of(DATA)), [(0, 4096)])
    source = digests.DigestFile(MemoryPlace().create(0), "source")
    source.store(StoreDigests(0, SOURCE_ID, 9, {0: cover}, [entry]))
    new.digest_file.copy_tables(source, SOURCE_ID, [(0, 1)], DIGESTS_ID)
    maps.tabled.mark_all()
    return InheritedDigests(DIGESTS_ID, maps.uncovered, maps.tabled)


def finish(site: Site) -> None:
    new = begin(site)
    new.finish(SNAPSHOT_ID, inherited(new))


def opened_as(root: Path) -> str:
    """Open a replica, which must be a whole seed or blank, and return which."""
    site = Site(root, size_bytes=SIZE_BYTES)
    with pytest.MonkeyPatch.context() as unsynced:
        for name in ("fsync", "fdatasync"):
            unsynced.setattr(os, name, lambda _fd: None)
        files = site.open()
    site.close()
    record = files.record
    if record.known_zeroes:
        assert (record.seed_id, site.image.read_bytes()) == (0, bytes(SIZE_BYTES))
        return "blank"
    assert (record.seed_id, site.image.read_bytes()) == (SNAPSHOT_ID, CONTENT)
    file = digests.in_state_dir(site.state_dir, "r0")
    assert file.open(record.digests_id, record.digests_serial)
    cover = Coverage(files.maps.uncovered, files.maps.tabled, record.digests_id).cover(0, 8192)
    expected = file.expected(cover)
    assert (expected.valid, expected.damaged(CONTENT[:8192])) == (0b01, [])
    return "seeded"


def test_a_finished_seed_becomes_the_replica(site):
    finish(site)
    assert seed.is_ready(str(site.image))
    assert opened_as(site.root) == "seeded"
    assert os.listdir(site.image.parent) == ["r0.img"]
    assert f"seed_id            {SNAPSHOT_ID:016x}" in dump_text(site.state_dir, "r0")


def test_a_seed_without_digests_names_no_digest_file(site):
    begin(site).finish(SNAPSHOT_ID)
    record = site.open().record
    assert (record.seed_id, record.digests_id) == (SNAPSHOT_ID, 0)


def test_an_unfinished_seed_is_not_used(site):
    new = begin(site)
    assert opened_as(site.root) == "blank"
    new.abandon()


def test_a_seed_of_another_size_is_not_used(site):
    begin(site, 2 * SIZE_BYTES).finish(SNAPSHOT_ID)
    assert opened_as(site.root) == "blank"


def test_a_seed_with_a_damaged_manifest_is_not_used(site):
    finish(site)
    manifest = site.image.with_name(".r0.img.seed-ready")
    manifest.write_bytes(manifest.read_bytes()[:-1])
    assert opened_as(site.root) == "blank"


def test_another_file_in_the_seeds_place_is_not_used(site):
    finish(site)
    other = site.image.with_name("other")
    other.write_bytes(bytes(SIZE_BYTES))
    other.rename(site.image.with_name(".r0.img.seed"))
    assert opened_as(site.root) == "blank"


@pytest.mark.parametrize("is_finished", [False, True], ids=["unfinished", "of another size"])
def test_a_seed_that_is_not_used_takes_no_space(site, is_finished):
    new = begin(site, 2 * SIZE_BYTES)
    if is_finished:
        new.finish(SNAPSHOT_ID)
    site.open()
    left = os.listdir(site.image.parent)
    new.abandon()
    assert left == ["r0.img"]


def test_a_seed_never_replaces_a_file(site):
    finish(site)
    site.image.write_bytes(b"x" * SIZE_BYTES)
    assert site.refusal(site.open).code == "BACKING_UNKNOWN"


def test_no_seed_begins_beside_its_backing(site):
    site.open()
    with pytest.raises(FileExistsError):
        begin(site)


def test_a_builder_that_was_replaced_neither_publishes_nor_removes_its_successor(site):
    stale = begin(site)
    new = begin(site)
    with pytest.raises(OSError, match="removed"):
        stale.finish(SNAPSHOT_ID + 1)
    stale.abandon()
    new.finish(SNAPSHOT_ID, inherited(new))
    assert opened_as(site.root) == "seeded"


def test_abandoning_leaves_no_file(site):
    new = begin(site)
    inherited(new)
    new.abandon()
    assert not site.files()


def test_abandoning_keeps_a_finished_seed(site):
    new = begin(site)
    new.finish(SNAPSHOT_ID, inherited(new))
    new.abandon()
    assert opened_as(site.root) == "seeded"


def test_removing_a_finished_seed_leaves_no_file(site):
    finish(site)
    assert all(map(seed.is_seed_file, os.listdir(site.image.parent)))
    seed.remove(site.state_dir, str(site.image))
    assert not site.files()


def test_a_power_cut_while_a_seed_is_made_leaves_a_whole_one_or_none(site, tmp_path):
    folder = PowerLossFolder(site.root)
    with pytest.MonkeyPatch.context() as recording:
        folder.install(recording)
        finish(site)
    assert set(map(opened_as, folder.cuts(tmp_path / "cuts"))) == {"blank", "seeded"}
    assert set(map(opened_as, folder.cuts_at_the_end(tmp_path / "end"))) == {"seeded"}


def test_a_power_cut_while_the_replica_is_created_never_costs_the_seed(site, tmp_path):
    finish(site)
    folder = PowerLossFolder(site.root)
    with pytest.MonkeyPatch.context() as recording:
        folder.install(recording)
        folder.record_removals(recording)
        site.open()
    assert set(map(opened_as, folder.cuts(tmp_path / "cuts"))) == {"seeded"}


def test_an_open_replica_never_passes_for_a_seed_again_whenever_its_creation_was_killed(tmp_path):
    for steps in itertools.count(1):
        site = new_site(tmp_path / f"killed-after-{steps}")
        finish(site)
        folder = PowerLossFolder(site.root)
        was_killed = False
        with pytest.MonkeyPatch.context() as recording:
            folder.install(recording, killed_after=steps)
            folder.record_removals(recording)
            try:
                site.open()
            except Killed:
                was_killed = True
            if was_killed:
                site.open()
        site.close()
        for left in folder.cuts_at_the_end(tmp_path / f"after-{steps}"):
            assert not seed.is_ready(str(left / "disk" / "r0.img")), steps
            assert opened_as(left) == "seeded"
        if not was_killed:
            break
    assert steps > 10
