"""Cut the power at every step of random commits: the old or the new state, never a mixture."""

from __future__ import annotations

import errno
import random
from dataclasses import replace
from itertools import product

import pytest

from repl.core.model.outbox import Commit, MapName, MapPage
from repl.core.model.record import Bitmaps, VolumeRecord
from repl.disk.replica.metadata.commit import OPENING_COMMIT, Metadata
from repl.disk.replica.metadata.format import (
    SECTOR_BYTES,
    TABLED_ID,
    UNCOVERED_ID,
    Layout,
    superblock_offset,
)
from repl.messages.errors import Refused
from tests.disk.replica.metadata_model import (
    FACTS,
    NAME,
    SIZE_BYTES,
    STAMP,
    Place,
    Volume,
    assert_covers,
    assert_exactly,
    new_disk,
    random_step,
    required,
    snapshot,
)
from tests.disk.replica.power_loss_disk import PowerLossDisk, Sync

#: Random mixtures of unsynced sectors tried at each cut, beside "all lost".
MIXTURES = 2


def seeds(quick, total):
    """Return `total` seeds as parameters. All but the first `quick` ones are slow."""
    return [pytest.param(n, marks=pytest.mark.slow if n >= quick else ()) for n in range(total)]


def new_volume(record: VolumeRecord) -> Volume:
    return Volume(record, Bitmaps.empty(SIZE_BYTES, tuple(peer.name for peer in record.peers)))


def check_cut(
    disk: PowerLossDisk,
    operations: int,
    commit: Commit,
    serials: tuple[int, int],
    before: tuple[VolumeRecord, dict[Place, int]],
    after: tuple[VolumeRecord, dict[Place, int]],
    choice: random.Random | None,
) -> PowerLossDisk:
    """Cut here and check what loads; return the disk after the cut."""
    survivor = disk.cut_after(operations, choice)
    loaded = Metadata.load(survivor, NAME)
    assert loaded.metadata.serial in serials
    facts_new = serials[0] < loaded.metadata.serial
    assert loaded.record == (after if facts_new else before)[0]
    assert_covers(loaded, required(commit, before[1], after[1], facts_new=facts_new))
    if operations == len(disk.log):
        assert_exactly(loaded, *after)
    return survivor


@pytest.mark.covers("field/stale-bitmap-id")
@pytest.mark.parametrize("seed", seeds(quick=15, total=100))
def test_power_loss_at_every_step_keeps_the_old_or_the_new_state(seed: int) -> None:
    choice = random.Random(seed)
    disk, metadata = new_disk()
    volume = new_volume(metadata.record)
    for _ in range(choice.randrange(1, 6)):
        before = (volume.record, snapshot(volume.maps))
        commit = random_step(volume, choice)
        after = (volume.record, snapshot(volume.maps))
        disk.start_recording()
        old_serial = metadata.serial
        metadata.carry_out(metadata.prepare(commit))
        serials = (old_serial, metadata.serial)
        assert not disk.log or isinstance(disk.log[-1], Sync)
        for operations in range(len(disk.log) + 1):
            if operations < len(disk.log) or not disk.log:
                check_cut(disk, operations, commit, serials, before, after, None)
            for _ in range(MIXTURES):
                check_cut(disk, operations, commit, serials, before, after, choice)


@pytest.mark.parametrize("seed", seeds(quick=25, total=200))
def test_commits_after_crash_upon_crash_are_exact_again(seed: int) -> None:
    """What a crash left behind (torn pages, epochs of aborted commits) never comes back later."""
    choice = random.Random(seed)
    disk, metadata = new_disk()
    volume = new_volume(metadata.record)
    for _ in range(12):
        before = (volume.record, snapshot(volume.maps))
        commit = random_step(volume, choice)
        after = (volume.record, snapshot(volume.maps))
        disk.start_recording()
        old_serial = metadata.serial
        metadata.carry_out(metadata.prepare(commit))
        serials = (old_serial, metadata.serial)
        if choice.random() < 0.5:
            operations = choice.randrange(len(disk.log) + 1)
            disk = check_cut(disk, operations, commit, serials, before, after, choice)
            loaded = Metadata.load(disk, NAME)
            metadata = loaded.metadata
            volume = Volume(loaded.record, loaded.maps)
        else:
            assert_exactly(Metadata.load(disk, NAME), *after)


def test_no_cut_leaves_a_block_without_its_digest_and_without_its_condemnation() -> None:
    disk, metadata = new_disk()
    record = replace(FACTS, clean=False).with_digests(7, 0).with_condemned((8192, 12288))
    metadata.carry_out(metadata.prepare(Commit(0, record)))
    uncovered = Bitmaps.empty(SIZE_BYTES, ()).uncovered
    uncovered.mark(0, 4096)
    pages = [MapPage(MapName.UNCOVERED, "", 0, uncovered.page(0))]
    disk.start_recording()
    metadata.carry_out(metadata.prepare(Commit(1, record.with_condemned((0, 4096)), pages)))
    for operations in range(len(disk.log) + 1):
        loaded = Metadata.load(disk.cut_after(operations, random.Random(operations)), NAME)
        assert loaded.record.condemned[:2] == (0, 4096) or not loaded.maps.uncovered.count


@pytest.mark.parametrize("is_clean", [True, False])
@pytest.mark.parametrize("map_id", [UNCOVERED_ID, TABLED_ID])
def test_no_cut_leaves_a_damaged_page_repaired_before_the_condemnation(
    map_id: int, is_clean: bool
) -> None:
    disk, metadata = new_disk()
    record = replace(FACTS, clean=is_clean).with_digests(7, 0)
    metadata.carry_out(metadata.prepare(Commit(0, record)))
    disk.pwrite(Layout.for_volume(SIZE_BYTES).region(map_id).offset, b"torn" * 128)
    metadata = Metadata.load(disk, NAME).metadata
    disk.start_recording()
    metadata.carry_out(metadata.prepare(Commit(OPENING_COMMIT, record)))
    condemning = replace(record, clean=False).with_condemned((0, 4096))
    metadata.carry_out(metadata.prepare(Commit(1, condemning)))
    for operations, seed in product(range(len(disk.log) + 1), range(8)):
        loaded = Metadata.load(disk.cut_after(operations, random.Random(seed)), NAME)
        assert loaded.record.condemned or loaded.maps.intact_uncovered is not None


def test_a_new_file_is_on_the_disk_when_it_is_made() -> None:
    disk = PowerLossDisk(bytes(Layout.for_volume(SIZE_BYTES).file_bytes))
    Metadata.create(disk, NAME, FACTS, STAMP)
    assert Metadata.load(disk.cut_after(len(disk.log), None), NAME).record == FACTS


def test_damage_after_a_clean_close_is_noticed_even_if_power_was_lost() -> None:
    """The marker is on the disk, too: without it the older record would pass for the newest."""
    disk, metadata = new_disk()
    for number, clean in enumerate((False, True)):
        metadata.carry_out(metadata.prepare(Commit(number, replace(FACTS, clean=clean))))
    after = disk.cut_after(len(disk.log), None)
    assert Metadata.load(after, NAME).record == FACTS
    after.pwrite(superblock_offset(0), bytes(SECTOR_BYTES))
    with pytest.raises(Refused) as caught:
        Metadata.load(after, NAME)
    assert caught.value.code == "METADATA_CORRUPT"


def test_what_a_killed_process_wrote_is_on_the_disk_before_it_is_believed() -> None:
    disk, metadata = new_disk()
    volume = new_volume(metadata.record)
    volume.mark((MapName.DIRTY, "beta"), 0, 1)
    record = replace(FACTS, clean=False, outdated=True)
    metadata.carry_out(metadata.prepare(volume.commit(record, [])))
    for operations in range(len(disk.log) + 1):
        cached = PowerLossDisk(disk.durable)
        for operation in disk.log[:operations]:
            if isinstance(operation, Sync):
                cached.sync()
            else:
                cached.pwrite(operation.offset, operation.data)
        believed = Metadata.load(cached, NAME)
        left = Metadata.load(cached.cut_after(len(cached.log), None), NAME)
        assert left.record == believed.record
        assert snapshot(left.maps) == snapshot(believed.maps)


class FailingDisk(PowerLossDisk):
    """Every operation from number `fails_at` on raises, as a disk that went away does."""

    def __init__(self, disk: PowerLossDisk, fails_at: int) -> None:
        super().__init__(disk.image)
        self.fails_at = fails_at

    def pwrite(self, offset: int, data: bytes) -> None:
        self._count()
        super().pwrite(offset, data)

    def sync(self) -> None:
        self._count()
        super().sync()

    def _count(self) -> None:
        if len(self.log) >= self.fails_at:
            raise OSError(5, "the disk went away")


@pytest.mark.parametrize("fails_at", range(1, 8))
def test_after_a_failed_write_or_sync_nothing_is_written_again(fails_at: int) -> None:
    disk, _ = new_disk()
    failing = FailingDisk(disk, fails_at)
    metadata = Metadata.load(failing, NAME).metadata
    volume = new_volume(metadata.record)
    choice = random.Random(4)

    def commit_often() -> None:
        for _ in range(8):
            metadata.carry_out(metadata.prepare(random_step(volume, choice)))

    with pytest.raises(OSError, match="went away"):
        commit_often()
    failing.fails_at = 1 << 30
    written = len(failing.log)
    with pytest.raises(OSError, match=f"Errno {errno.EIO}"):
        metadata.carry_out(metadata.prepare(random_step(volume, choice)))
    assert len(failing.log) == written
