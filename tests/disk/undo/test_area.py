"""A discarded version stays whole under any change of the backing, or stops claiming to be."""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from repl.core.model.differences import Difference, Differences
from repl.core.model.verify_jobs import WriteBlocks
from repl.disk.delta.files import DiskFile
from repl.disk.delta.format import Damaged
from repl.disk.replica import undo
from repl.disk.undo import file as undo_file
from repl.disk.undo import version as undo_version
from repl.disk.undo.file import HEADER_BYTES, State, path_of
from repl.disk.undo.version import NotSaved, VersionGone
from repl.node.worker.datapath.verify_jobs import VerifyJobs
from repl.system.images import write_image
from tests.disk.undo.area import BLOCK, Replica

#: More than one page of the index, with zeroes in the middle and a short last block.
CONTENT = random.Random(1).randbytes(1 << 20) + bytes(15 << 20) + random.Random(2).randbytes(66048)


@pytest.fixture
def replica(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Replica]:
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda fd: None)
    made = Replica.make(tmp_path, CONTENT)
    made.open()
    made.area.begin("repair")
    yield made
    made.close()


def codes(replica: Replica) -> list[str]:
    return [note.code for note in replica.area.notes]


def change_at_random(replica: Replica, seed: int) -> None:
    choice, backing = random.Random(seed), replica.backing
    for _ in range(40):
        offset = choice.choice([0, (1 << 20) - 40960, (16 << 20) - 40960]) + choice.randrange(90000)
        length = min(choice.choice([1, 512, BLOCK, 70000]), len(CONTENT) - offset)
        kind = choice.randrange(4)
        if kind == 0:
            backing.pwrite(choice.randbytes(length), offset)
        elif kind == 1:
            backing.begin_write(offset, length)
            backing.pwritev([choice.randbytes(length)], offset)
        else:
            (backing.punch, backing.zero)[kind - 2](offset, length)


@pytest.mark.parametrize("checkpoint_bytes", [undo.CHECKPOINT_BYTES, 64 << 10])
def test_version_is_whole_under_concurrent_changes_and_restarts(
    replica: Replica, checkpoint_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (undo, undo_version):
        monkeypatch.setattr(module, "CHECKPOINT_BYTES", checkpoint_bytes)
    opened_before = replica.version()
    for round_number in range(2):
        with ThreadPoolExecutor(5) as threads:
            changes = [
                threads.submit(change_at_random, replica, round_number * 4 + n) for n in range(4)
            ]
            replica.assert_gives_back(CONTENT)
            while not all(change.done() for change in changes):
                assert opened_before.read(0, 2 << 20) == CONTENT[: 2 << 20]
            for change in changes:
                change.result()
        replica.open()
    replica.backing.punch(0, len(CONTENT))
    assert replica.states == {1: State.WHOLE}
    assert opened_before.read(0, len(CONTENT)) == CONTENT
    write_image(replica.version(), replica.root / "old.img", lambda *_: None)
    assert (replica.root / "old.img").read_bytes() == CONTENT


def test_block_that_is_saved_while_the_backing_is_read_comes_from_the_file(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    version, preadv = replica.version(), os.preadv

    def overtaken(fd: int, buffers: list[bytearray], offset: int) -> int:
        monkeypatch.setattr(os, "preadv", preadv)
        replica.backing.pwrite(b"x" * BLOCK, 0)
        return preadv(fd, buffers, offset)

    monkeypatch.setattr(os, "preadv", overtaken)
    assert version.read(0, BLOCK) == CONTENT[:BLOCK] != replica.image.read_bytes()[:BLOCK]


def test_reader_leaves_an_unfinished_save_alone(replica: Replica) -> None:
    replica.backing.pwrite(b"x" * BLOCK, 0)
    head = replica.file.read_bytes()
    replica.backing.saver.save(BLOCK, 2 * BLOCK, False)
    unfinished = head + replica.file.read_bytes()[len(head) : -BLOCK]
    replica.file.write_bytes(unfinished)
    version = replica.version()
    assert version.read(0, 8 * BLOCK) == CONTENT[: 8 * BLOCK]
    assert replica.file.read_bytes() == unfinished
    replica.open()
    replica.backing.pwrite(b"x" * 2 * BLOCK, 2 * BLOCK)
    assert version.read(0, 8 * BLOCK) == CONTENT[: 8 * BLOCK]


def test_save_takes_one_sync_and_a_saved_block_none(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    syncs: list[int] = []
    monkeypatch.setattr(os, "fdatasync", syncs.append)
    replica.backing.pwrite(b"x" * BLOCK, 0)
    assert len(syncs) == 1
    replica.open()
    syncs.clear()
    replica.backing.pwrite(b"y" * BLOCK, 0)
    assert not syncs and replica.backing.begin_write(0, BLOCK)
    assert replica.area.describe()[0]["saved_bytes"] == BLOCK


def test_scattered_repair_saves_its_blocks_with_one_sync(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    syncs: list[int] = []
    monkeypatch.setattr(os, "fdatasync", syncs.append)
    disk = SimpleNamespace(call=lambda _start, _length, work, *_, **__: work())
    spans = [(number * BLOCK, BLOCK) for number in range(0, 16, 2)]
    jobs = VerifyJobs(None, replica.backing, disk, None, None)
    jobs.carry_out([WriteBlocks(1, spans, b"x" * 8 * BLOCK, is_mend=False)])
    assert len(syncs) == 1
    assert replica.area.describe()[0]["saved_bytes"] == 8 * BLOCK


def test_ring_takes_only_writes_that_need_no_saving(replica: Replica) -> None:
    assert not replica.backing.begin_write(0, BLOCK)
    assert not replica.backing.begin_write(8 * BLOCK, BLOCK)
    replica.backing.pwrite(b"x" * BLOCK, 0)
    assert replica.backing.begin_write(0, BLOCK)
    assert replica.backing.begin_write(8 * BLOCK, BLOCK), "one save covers all waiting writes"
    assert not replica.backing.begin_write(0, 2 * BLOCK)


def test_zeroes_take_no_room(replica: Replica) -> None:
    replica.area.bytes_max = 64 << 10
    replica.backing.pwrite(b"x" * (4 << 20), 2 << 20)
    replica.backing.punch(8 << 20, 4 << 20)
    assert replica.states == {1: State.WHOLE}
    assert replica.area.describe()[0]["saved_bytes"] == 4 << 20
    replica.assert_gives_back(CONTENT)


def test_version_keeps_its_size_when_the_volume_grows(replica: Replica) -> None:
    os.truncate(replica.image, 32 << 20)
    replica.backing.resize(32 << 20)
    replica.backing.pwrite(b"x" * (2 << 20), 16 << 20)
    replica.backing.pwrite(b"x" * BLOCK, 30 << 20)
    assert replica.version().size_bytes == len(CONTENT)
    replica.assert_gives_back(CONTENT)


def failing(number: int) -> Callable[..., None]:
    def call(*_args: object) -> None:
        raise OSError(number, os.strerror(number))

    return call


Patch = pytest.MonkeyPatch
ENDS: dict[str, tuple[Callable[[Replica, Patch], object], State]] = {
    "limit": (lambda r, _: setattr(r.area, "bytes_max", 64 << 10), State.NO_ROOM),
    "reserve": (lambda _, patch: patch.setattr(undo, "RESERVE_BYTES", 1 << 60), State.NO_ROOM),
    "full": (
        lambda _, patch: patch.setattr(DiskFile, "write", failing(errno.ENOSPC)),
        State.NO_ROOM,
    ),
    "full at the sync": (
        lambda _, patch: patch.setattr(os, "fdatasync", failing(errno.ENOSPC)),
        State.NO_ROOM,
    ),
    "broken": (
        lambda _, patch: patch.setattr(DiskFile, "write", failing(errno.EIO)),
        State.DISK_ERROR,
    ),
    "bad sector": (
        lambda r, patch: patch.setattr(r.backing, "preadv", failing(errno.EIO)),
        State.DISK_ERROR,
    ),
    "newer version": (lambda r, _: r.area.begin("repair"), State.SUPERSEDED),
    "new metadata": (lambda r, _: r.open(node_id=2), State.REPLACED),
    "failed replica": (lambda r, _: r.open(trusted=False), State.DISK_ERROR),
}


@pytest.mark.parametrize("end", ENDS)
def test_version_becomes_partial_and_the_write_goes_on(
    replica: Replica, end: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica.backing.pwrite(b"a" * BLOCK, BLOCK)
    opened_before = replica.version()
    cause, state = ENDS[end]
    cause(replica, monkeypatch)
    replica.backing.pwrite(b"b" * (256 << 10), 64 << 10)
    assert replica.image.read_bytes()[64 << 10 : 320 << 10] == b"b" * (256 << 10)
    assert replica.states[1] is state and "UNDO_PARTIAL" in codes(replica)
    with pytest.raises(VersionGone):
        opened_before.read(64 << 10, BLOCK)
    with pytest.raises(VersionGone):
        write_image(opened_before, replica.root / "old.img", lambda *_: None)
    assert not (replica.root / "old.img").exists()
    # Blocks that match their checksums count, although their sync has failed.
    unsynced = [(64 << 10, 320 << 10)] if end == "full at the sync" else []
    with pytest.raises(NotSaved):
        replica.version().read(320 << 10 if unsynced else 64 << 10, BLOCK)
    assert list(replica.version().saved_ranges()) == [(BLOCK, 2 * BLOCK), *unsynced]
    replica.assert_gives_back(CONTENT)


def test_version_that_cannot_be_renamed_is_deleted(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica.area.bytes_max = 1
    monkeypatch.setattr(os, "rename", failing(errno.ENOSPC))
    replica.backing.pwrite(b"a" * BLOCK, 0)
    assert replica.states == {} and replica.backing.saver is None


def test_repeated_command_makes_no_second_version(replica: Replica) -> None:
    replica.area.begin("repair")
    assert list(replica.states.values()) == [State.WHOLE]


def test_without_room_nothing_is_kept_and_deleting_makes_room(replica: Replica) -> None:
    replica.backing.pwrite(b"a" * (128 << 10), 0)
    replica.area.bytes_max = 64 << 10
    replica.area.begin("repair")
    assert replica.states == {1: State.SUPERSEDED} and codes(replica)[-1] == "UNDO_NOT_KEPT"
    assert replica.area.delete(1) and not replica.area.delete(1)
    assert replica.area.room_bytes() == 64 << 10


@pytest.mark.parametrize("damage", ["bit", "cut", "format"])
def test_unreadable_file_is_listed_and_never_whole(
    replica: Replica, damage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with open(Path(replica.folder, "1.whole"), "r+b") as file:
        if damage == "bit":
            os.pwrite(file.fileno(), b"\xff", 30)
        elif damage == "cut":
            file.truncate(BLOCK)
        else:
            monkeypatch.setattr(undo_file, "FORMAT_VERSION", 4)
    replica.open()
    assert replica.states == {1: State.DISK_ERROR}
    assert [each["whole"] for each in replica.area.describe()] == [False]
    assert replica.area.delete(1)


def flip(path: Path, offset: int) -> None:
    with open(path, "r+b") as file:
        os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, offset)[0] ^ 1]), offset)


#: Each of three saves adds a record of this size to the end of the file.
RECORD = 512 + BLOCK
#: The damage, given the file and its size; the state after a restart; the blocks that are lost.
DAMAGES: dict[str, tuple[Callable[[Path, int], None], State, set[int]]] = {
    "block": (lambda path, end: flip(path, end - RECORD - 1), State.WHOLE, {1}),
    "last block": (lambda path, end: flip(path, end - 1), State.WHOLE, {2}),
    "record": (lambda path, end: flip(path, end - 2 * RECORD), State.DISK_ERROR, {1}),
    "last record": (lambda path, end: flip(path, end - RECORD), State.DISK_ERROR, {2}),
    "cut in a record": (lambda path, end: os.truncate(path, end - 100), State.DISK_ERROR, {2}),
    "cut at a record": (lambda path, end: os.truncate(path, end - RECORD), State.DISK_ERROR, {2}),
    "mark": (lambda path, _: flip(path, HEADER_BYTES), State.WHOLE, set()),
}


def unreadable_blocks(replica: Replica) -> set[int]:
    version, found = replica.version(), set()
    for block in range(3):
        try:
            assert version.read(block * BLOCK, BLOCK) == CONTENT[block * BLOCK :][:BLOCK]
        except (Damaged, NotSaved):
            found.add(block)
    return found


@pytest.mark.parametrize("damage", DAMAGES)
def test_damage_gives_an_error_and_costs_only_its_blocks(
    replica: Replica, damage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(undo_version, "RETRY_PAUSES_S", (0,))
    for block in range(3):
        replica.backing.pwrite(b"x" * BLOCK, block * BLOCK)
    cause, state, lost = DAMAGES[damage]
    cause(replica.file, replica.file.stat().st_size)
    assert unreadable_blocks(replica) >= lost
    replica.open()
    assert replica.states == {1: state}
    assert unreadable_blocks(replica) == lost
    assert replica.area.describe()[0]["saved_bytes"] == 3 * BLOCK


def damage_at(*blocks: int) -> Differences:
    return tuple(Difference(each * BLOCK, (each + 1) * BLOCK, BLOCK) for each in blocks)


def test_version_names_later_damage_only_where_it_shares_the_block(replica: Replica) -> None:
    replica.backing.pwrite(b"x" * BLOCK, BLOCK)
    replica.area.name_damage(damage_at(1, 3, 5000))
    assert replica.version().damaged_ranges() == [(3 * BLOCK, 4 * BLOCK)]


def test_later_damage_raises_the_format_so_that_no_older_release_serves_it(replica):
    replica.area.name_damage(damage_at(3))
    with open(path_of(replica.folder, 1, State.WHOLE), "rb") as file:
        start = file.read(16)
    assert int.from_bytes(start[12:], "little") == 4


def test_later_damage_stays_named_after_saves_and_a_restart(replica: Replica) -> None:
    replica.area.name_damage(damage_at(3))
    replica.backing.pwrite(b"x" * BLOCK, 3 * BLOCK)
    replica.open()
    replica.area.name_damage(damage_at(5))
    assert replica.version().damaged_ranges() == [(3 * BLOCK, 4 * BLOCK), (5 * BLOCK, 6 * BLOCK)]
    replica.assert_gives_back(CONTENT)


@pytest.mark.parametrize("at_once", [1, 100, 400])
def test_no_later_damage_is_left_out_for_lack_of_entries(replica: Replica, at_once: int) -> None:
    blocks = range(0, 800, 2)
    for first in range(0, len(blocks), at_once):
        replica.area.name_damage(damage_at(*blocks[first : first + at_once]))
    named = replica.version().damaged_ranges()
    assert all(any(start <= each * BLOCK < end for start, end in named) for each in blocks)


def test_version_that_cannot_name_its_damage_is_no_longer_whole(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DiskFile, "write", failing(errno.ENOSPC))
    replica.area.name_damage(damage_at(3))
    assert replica.states == {1: State.NO_ROOM}
