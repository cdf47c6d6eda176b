"""A file that release 0.2.0 wrote gives its version back, and goes on in format 2."""

from __future__ import annotations

import errno
import itertools
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from repl.disk.delta.files import DiskFile
from repl.disk.undo.file import State
from repl.system.images import write_image
from tests.disk.undo.area import BLOCK, Replica
from tests.disk.undo.test_area import CONTENT, change_at_random, damage_at, failing

#: What the release saves: data, zeroes, a range across two pages, and the short last block.
SAVED = [(BLOCK, 3 * BLOCK), (500 * BLOCK, 510 * BLOCK), (4111 * BLOCK, len(CONTENT))]
SAVED_BYTES = 14 * BLOCK


@pytest.fixture
def replica(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Replica]:
    for name in ("fsync", "fdatasync"):
        monkeypatch.setattr(os, name, lambda fd: None)
    made = Replica.make(tmp_path / "site", CONTENT)
    with made.opened_by_release() as write:
        for start, end in SAVED:
            write(start, end - start)
    yield made
    made.close()


def test_file_opens_whole_and_unchanged_on_a_full_disk(
    replica: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = replica.file.read_bytes()
    monkeypatch.setattr(DiskFile, "write", failing(errno.ENOSPC))
    replica.open()
    replica.backing.pwrite(b"x" * BLOCK, BLOCK)
    (listed,) = replica.area.describe()
    assert (listed["whole"], listed["cause"], listed["saved_bytes"]) == (
        True,
        "repair",
        SAVED_BYTES,
    )
    replica.assert_gives_back(CONTENT)
    assert replica.file.read_bytes() == before


def test_version_stays_whole_under_new_writes_and_restarts(replica: Replica) -> None:
    opened_before = replica.version()
    for seed in range(2):
        replica.open()
        change_at_random(replica, seed)
        assert opened_before.read(0, len(CONTENT)) == CONTENT
    replica.backing.punch(0, len(CONTENT))
    assert replica.states == {1: State.WHOLE}
    write_image(replica.version(), replica.root / "old.img", lambda *_: None)
    assert (replica.root / "old.img").read_bytes() == CONTENT


@pytest.mark.parametrize(
    ("written", "first_range"), [([], SAVED[0]), ([0, 3], (0, 4 * BLOCK))], ids=["old", "both"]
)
def test_partial_version_has_the_blocks_of_both_formats(
    replica: Replica, written: list[int], first_range: tuple[int, int]
) -> None:
    replica.open()
    for block in written:
        replica.backing.pwrite(b"x" * BLOCK, block * BLOCK)
    replica.area.begin("repair")
    assert replica.states == {1: State.SUPERSEDED, 2: State.WHOLE}
    assert list(replica.version().saved_ranges()) == [first_range, *SAVED[1:]]
    assert replica.area.describe()[0]["saved_bytes"] == SAVED_BYTES + len(written) * BLOCK
    replica.assert_gives_back(CONTENT)


def test_disk_that_fills_up_in_the_first_save_costs_no_saved_block(
    replica: Replica, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = DiskFile.write
    for count in itertools.count():
        copy = Replica(shutil.copytree(replica.root, tmp_path / f"full-after-{count}"))
        writes = itertools.chain([write] * count, itertools.repeat(failing(errno.ENOSPC)))
        monkeypatch.setattr(DiskFile, "write", lambda *args, writes=writes: next(writes)(*args))
        copy.open()
        copy.backing.pwrite(b"x" * BLOCK, 8 * BLOCK)
        copy.close()
        copy.assert_gives_back(CONTENT)
        assert set(copy.version().saved_ranges()) >= set(SAVED)
        if copy.states == {1: State.WHOLE}:
            break
        assert copy.states == {1: State.NO_ROOM}
    assert count > 2


def test_file_that_was_cut_short_is_not_extended(replica: Replica) -> None:
    os.truncate(replica.file, 1 << 20)
    replica.open()
    assert replica.states == {1: State.DISK_ERROR}
    assert replica.version().read(BLOCK, BLOCK) == CONTENT[BLOCK : 2 * BLOCK]


def test_reader_follows_a_worker_of_the_release(replica: Replica) -> None:
    version = replica.version()
    assert version.read(0, 16 * BLOCK) == CONTENT[: 16 * BLOCK]
    with replica.opened_by_release() as write:
        write(8 * BLOCK, BLOCK)
    assert version.read(0, 16 * BLOCK) == CONTENT[: 16 * BLOCK]


def test_release_does_not_pass_a_file_of_format_2_off_as_whole(replica: Replica) -> None:
    replica.open()
    replica.backing.pwrite(b"x" * BLOCK, 0)
    replica.close()
    with replica.opened_by_release() as write:
        write(8 * BLOCK, BLOCK)
    assert replica.states == {1: State.DISK_ERROR}
    assert list(replica.version().saved_ranges()) == [(0, 3 * BLOCK), *SAVED[1:]]
    replica.assert_gives_back(CONTENT)


def test_version_of_the_release_names_later_damage(replica: Replica) -> None:
    replica.open()
    replica.area.name_damage(damage_at(1, 5))
    assert replica.version().damaged_ranges() == [(5 * BLOCK, 6 * BLOCK)]
    replica.assert_gives_back(CONTENT)
