"""Cut the power at every step of saving: what a version then gives back is from its time."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterable
from pathlib import Path

import pytest

from repl.disk.replica import undo
from repl.disk.undo import file as undo_file
from repl.disk.undo.file import Header, State
from tests.disk.replica.power_loss_folder import Killed, PowerLossFolder
from tests.disk.undo.area import BLOCK, Replica

CONTENT = b"a" * BLOCK + b"b" * BLOCK + b"c" * BLOCK + b"d" * BLOCK


def overwrite(replica: Replica) -> None:
    """Change one block with room for it, and another without."""
    replica.backing.pwrite(b"x" * BLOCK, 0)
    replica.area.bytes_max = 1
    replica.backing.pwrite(b"y" * BLOCK, BLOCK)


def check(cuts: Iterable[Path], content: bytes = CONTENT) -> set[State]:
    """Check what each power loss left, also after more writes. Return the states that occurred."""
    states = set()
    for left in cuts:
        replica = Replica(left)
        if replica.image.read_bytes()[:BLOCK] != content[:BLOCK]:
            assert replica.version().read(0, BLOCK) == content[:BLOCK], left
        if replica.states:
            replica.assert_gives_back(content)
            states.add(state := replica.states[1])
            with pytest.MonkeyPatch.context() as unsynced:
                for name in ("fsync", "fdatasync"):
                    unsynced.setattr(os, name, lambda fd: None)
                replica.open()
                replica.backing.pwrite(b"w" * len(content), 0)
                replica.close()
            assert replica.states == {1: state}, left
            replica.assert_gives_back(content)
            if state is State.WHOLE:
                assert replica.area.describe()[0]["saved_bytes"] == len(content), left
    return states


def test_no_block_is_overwritten_before_it_is_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = Replica.make(tmp_path / "site", CONTENT)
    folder = PowerLossFolder(replica.root)
    with monkeypatch.context() as recording:
        folder.install(recording)
        replica.open()
        replica.area.begin("repair")
        overwrite(replica)
    replica.close()
    assert check(folder.cuts(tmp_path)) == {State.WHOLE, State.NO_ROOM}
    assert check(folder.cuts_at_the_end(tmp_path)) == {State.NO_ROOM}


@pytest.mark.parametrize("began_in_format", [1, 2])
def test_version_stays_whole_through_its_first_save_and_a_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, began_in_format: int
) -> None:
    replica = Replica.make(tmp_path / "site", CONTENT)
    if began_in_format == 1:
        with replica.opened_by_release() as write:
            write(3 * BLOCK, BLOCK)
    else:
        replica.open()
        replica.area.begin("repair")
    monkeypatch.setattr(undo, "CHECKPOINT_BYTES", 1)
    folder = PowerLossFolder(replica.root)
    with monkeypatch.context() as recording:
        folder.install(recording)
        replica.open()
        replica.backing.pwrite(b"x" * BLOCK, 0)
        replica.backing.pwrite(b"y" * 2 * BLOCK, BLOCK)
    replica.close()
    assert check([*folder.cuts(tmp_path), *folder.cuts_at_the_end(tmp_path)]) == {State.WHOLE}


def test_version_has_the_unsynced_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Replica.make(tmp_path / "site", bytes(len(CONTENT)))
    folder = PowerLossFolder(replica.root)
    with monkeypatch.context() as recording:
        folder.install(recording)
        replica.open()
        replica.backing.pwrite(CONTENT, 0)
        replica.area.begin("repair")
    replica.close()
    assert check(folder.cuts_at_the_end(tmp_path)) == {State.WHOLE}


def test_successor_of_a_killed_worker_trusts_only_what_is_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for steps in itertools.count(1):
        replica = Replica.make(tmp_path / f"killed-after-{steps}", CONTENT)
        with monkeypatch.context() as unsynced:
            unsynced.setattr(os, "fsync", lambda fd: None)
            replica.open()
            replica.area.begin("repair")
        folder = PowerLossFolder(replica.root)
        with monkeypatch.context() as recording:
            folder.install(recording, killed_after=steps)
            try:
                overwrite(replica)
            except Killed:
                replica.open()
                replica.backing.pwrite(b"z" * BLOCK, 0)
                if replica.states[1] is not State.WHOLE:
                    replica.backing.pwrite(b"z" * BLOCK, BLOCK)
            else:
                break
            finally:
                replica.close()
        assert check(folder.cuts_at_the_end(tmp_path / f"after-{steps}"))
    assert steps > 6


def test_successor_of_a_killed_worker_of_format_1_trusts_only_what_is_durable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = Replica.make(tmp_path / "site", CONTENT)
    with monkeypatch.context() as older:
        older.setattr(undo_file, "FORMAT_VERSION", 1)
        header = Header("repair", 0, len(CONTENT), 1).encode()
    os.makedirs(replica.folder)
    Path(replica.folder, "1.whole").write_bytes(header.ljust(2 * BLOCK, b"\0") + CONTENT)
    folder = PowerLossFolder(replica.root)
    with monkeypatch.context() as recording, open(replica.file, "r+b") as file:
        folder.install(recording)
        os.pwrite(file.fileno(), b"\x01", BLOCK)  # the first block's bit
        replica.open()
        replica.backing.pwrite(b"z" * BLOCK, 0)
    replica.close()
    assert check(folder.cuts_at_the_end(tmp_path)) == {State.WHOLE}


#: Writes that wait for a thread together: two overlap, and one covers a block of zeroes in part.
BATCH = [(BLOCK, BLOCK), (2 * BLOCK - 1, 2), (3 * BLOCK + 512, 512), (0, BLOCK)]
WITH_ZEROES = CONTENT[: 3 * BLOCK] + bytes(BLOCK)


def write_batch(replica: Replica) -> None:
    """Save for all writes at the first. The others then go as through a ring, without a save."""
    backing = replica.backing
    assert not any(backing.begin_write(*span) for span in BATCH)
    *others, (offset, length) = BATCH
    backing.pwritev([b"x" * length], offset)
    for offset, length in others:
        assert backing.begin_write(offset, length)
        os.pwrite(backing.fileno(), b"y" * length, offset)


def begun(root: Path, monkeypatch: pytest.MonkeyPatch) -> Replica:
    replica = Replica.make(root, WITH_ZEROES)
    with monkeypatch.context() as unsynced:
        unsynced.setattr(os, "fsync", lambda fd: None)
        replica.open()
        replica.area.begin("repair")
    return replica


@pytest.mark.parametrize("how", ["in one step", "in steps", "until the room ends"])
def test_no_write_of_a_batch_lands_before_its_block_is_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    replica = begun(tmp_path / "site", monkeypatch)
    if how != "in one step":
        monkeypatch.setattr(undo, "STEP_BYTES", 2 * BLOCK)
        monkeypatch.setattr(undo, "CHECKPOINT_BYTES", 1)
    if how == "until the room ends":
        rooms = iter([1 << 30])
        monkeypatch.setattr(replica.area, "room_bytes", lambda _needed: next(rooms, 0))
    folder = PowerLossFolder(replica.root)
    with monkeypatch.context() as recording:
        folder.install(recording)
        write_batch(replica)
    replica.close()
    last = State.NO_ROOM if how == "until the room ends" else State.WHOLE
    assert check(folder.cuts(tmp_path), WITH_ZEROES) == {State.WHOLE, last}
    assert check(folder.cuts_at_the_end(tmp_path), WITH_ZEROES) == {last}


def test_successor_of_a_worker_that_was_killed_in_a_batch_saves_the_rest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for steps in itertools.count(1):
        replica = begun(tmp_path / f"killed-after-{steps}", monkeypatch)
        folder = PowerLossFolder(replica.root)
        with monkeypatch.context() as recording:
            folder.install(recording, killed_after=steps)
            try:
                write_batch(replica)
            except Killed:
                replica.open()
                replica.backing.sync()  # fewer unsynced changes, and so fewer cases
                replica.backing.pwrite(b"z" * len(WITH_ZEROES), 0)
            else:
                break
            finally:
                replica.close()
        cuts = folder.cuts_at_the_end(tmp_path / f"after-{steps}")
        assert check(cuts, WITH_ZEROES) == {State.WHOLE}
    assert steps > len(BATCH) + 3
