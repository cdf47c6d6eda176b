"""A replica's files get the new name after a crash at any step, and no other volume's do."""

import contextlib
import itertools
import os
import secrets
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.core.model.outbox import Commit
from repl.disk.replica.digests import digests_path
from repl.disk.replica.open import open_replica
from repl.messages.errors import ReplError
from repl.node.supervisor.catalogue.renamed_files import rename_files
from repl.node.supervisor.wastebasket import files

SIZE_BYTES = 1 << 20
RENAMED = VolumeEntry(1, "shop", SIZE_BYTES, (), volume_id=7)


class Crash(Exception):
    pass


class Machine:
    def __init__(self, folder):
        self.folder = folder
        self.state = folder / "state"
        self.state.mkdir(parents=True)
        control = str(folder / "repld.sock")
        self.node = SimpleNamespace(name="alpha", state_dir=str(self.state), control=control)

    def open(self, name, volume_id):
        backing = str(self.folder / f"{volume_id}.img")
        place = str(self.state), name, SIZE_BYTES, backing
        return contextlib.closing(open_replica(*place, (), lambda: secrets.randbits(63) or 1))

    def side_files(self, name):
        return [
            self.state / "snapshots" / f"{name}@alpha@0000000000000001" / "index",
            self.state / "undo" / name / "note",
            self.state / "backups" / f"{name}.json",
            Path(digests_path(str(self.state), name)),
        ]

    def make(self, name, volume_id):
        with self.open(name, volume_id) as opened:
            opened.commit(Commit(1, replace(opened.record, volume_id=volume_id)))
        for path in self.side_files(name):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(str(volume_id))

    def assert_has(self, name, volume_id):
        assert {path.read_text() for path in self.side_files(name)} == {str(volume_id)}
        with self.open(name, volume_id) as opened:
            assert opened.record.volume_id == volume_id
            assert "VOLUME_RENAMED" not in dict(opened.warnings)


@pytest.fixture
def machine(tmp_path):
    made = Machine(tmp_path)
    made.make("db", 7)
    return made


def crashes_at(step, machine, monkeypatch):
    """Rename the files, and return whether that has died before its rename number `step`."""
    steps = itertools.count(1)
    rename = os.rename

    def dying(old, new):
        if next(steps) == step:
            raise Crash
        rename(old, new)

    with monkeypatch.context() as patch, contextlib.suppress(Crash):
        patch.setattr(os, "rename", dying)
        rename_files(machine.node, "db", RENAMED)
        return False
    return True


def test_a_repetition_completes_what_a_crash_has_left(tmp_path, monkeypatch):
    for step in itertools.count(1):
        machine = Machine(tmp_path / str(step))
        machine.make("db", 7)
        has_crashed = crashes_at(step, machine, monkeypatch)
        rename_files(machine.node, "db", RENAMED)
        machine.assert_has("shop", 7)
        assert not list(machine.state.rglob("db*"))
        if not has_crashed:
            break
    assert step > len(machine.side_files("db")) + 1


def test_a_repetition_leaves_a_new_volume_of_the_old_name_alone(machine):
    rename_files(machine.node, "db", RENAMED)
    machine.make("db", 8)
    rename_files(machine.node, "db", RENAMED)
    machine.assert_has("shop", 7)
    machine.assert_has("db", 8)


def test_the_metadata_that_a_removed_volume_has_left_under_the_new_name_is_kept(machine):
    with machine.open("shop", 8):
        pass
    rename_files(machine.node, "db", RENAMED)
    machine.assert_has("shop", 7)
    assert list(machine.state.glob("volumes/shop~*.meta"))


def test_nothing_moves_while_a_worker_has_the_replica_open(machine):
    with machine.open("db", 7), pytest.raises(ReplError):
        rename_files(machine.node, "db", RENAMED)
    machine.assert_has("db", 7)
    assert files.read_record(str(machine.state), "shop") is None


def test_no_arming_outlasts_a_rename(machine):
    (machine.folder / "arming").mkdir()
    for name in ("db", "shop"):
        (machine.folder / "arming" / name).touch()
    rename_files(machine.node, "db", RENAMED)
    assert not list((machine.folder / "arming").iterdir())
