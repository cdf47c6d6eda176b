"""A discarded version stays whole under any change of the backing, or stops claiming to be."""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from repl.store import undo
from repl.undo import file as undo_file
from repl.undo.file import State
from repl.undo.image import write_image
from repl.undo.version import NotSaved, VersionGone
from tests.undo.area import BLOCK, Replica

#: More than one page of the bitmap, with zeroes in the middle and a short last block.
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


def test_version_is_whole_under_concurrent_changes_and_restarts(replica: Replica) -> None:
    for round_number in range(2):
        with ThreadPoolExecutor(5) as threads:
            changes = [
                threads.submit(change_at_random, replica, round_number * 4 + n) for n in range(4)
            ]
            replica.assert_gives_back(CONTENT)
            for change in changes:
                change.result()
        replica.open()
    replica.backing.punch(0, len(CONTENT))
    assert replica.states == {1: State.WHOLE}
    write_image(replica.version(), str(replica.root / "old.img"), lambda offset: None)
    assert (replica.root / "old.img").read_bytes() == CONTENT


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
    "full": (lambda _, patch: patch.setattr(os, "fdatasync", failing(errno.ENOSPC)), State.NO_ROOM),
    "broken": (
        lambda _, patch: patch.setattr(undo_file.UndoFile, "write_data", failing(errno.EIO)),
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
        write_image(opened_before, str(replica.root / "old.img"), lambda offset: None)
    assert not (replica.root / "old.img").exists()
    with pytest.raises(NotSaved):
        replica.version().read(64 << 10, BLOCK)
    assert list(replica.version().saved_ranges()) == [(BLOCK, 2 * BLOCK)]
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
            monkeypatch.setattr(undo_file, "FORMAT_VERSION", 2)
    replica.open()
    assert replica.states == {1: State.DISK_ERROR}
    assert [each["whole"] for each in replica.area.describe()] == [False]
    assert replica.area.delete(1)
