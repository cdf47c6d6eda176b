"""Cut the power at every step of saving: what a version then gives back is from its time."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterable
from pathlib import Path

import pytest

from repl.undo.file import State
from tests.store.power_loss_folder import Killed, PowerLossFolder
from tests.undo.area import BLOCK, Replica

CONTENT = b"a" * BLOCK + b"b" * BLOCK + b"c" * BLOCK + b"d" * BLOCK


def overwrite(replica: Replica) -> None:
    """Change one block with room for it, and another without."""
    replica.backing.pwrite(b"x" * BLOCK, 0)
    replica.area.bytes_max = 1
    replica.backing.pwrite(b"y" * BLOCK, BLOCK)


def check(cuts: Iterable[Path], content: bytes = CONTENT) -> set[State]:
    """Check what each power loss left, and return the states that occurred."""
    states = set()
    for left in cuts:
        replica = Replica(left)
        if replica.image.read_bytes()[:BLOCK] != content[:BLOCK]:
            assert replica.version().read(0, BLOCK) == content[:BLOCK], left
        if replica.states:
            replica.assert_gives_back(content)
            states.add(replica.states[1])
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
