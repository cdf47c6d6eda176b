"""A volume under a new name finds the metadata of its backing, and no other."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from repl.disk.replica.open import ReplicaFiles, adopt_replica, open_replica
from repl.disk.replica.snapshots import directories
from repl.messages.errors import ReplError
from repl.node.worker.volume import random_id
from tests.disk.replica.power_loss_folder import PowerLossFolder


def opened(root: Path, name: str, image: str = "r0.img") -> contextlib.closing[ReplicaFiles]:
    state_dir, backing = str(root / "state"), str(root / image)
    return contextlib.closing(open_replica(state_dir, name, 1 << 20, backing, ("beta",), random_id))


@pytest.fixture
def node_id(tmp_path: Path) -> int:
    """Make the volumes `r0`, with an undo version, and `other`. Return the node id in `r0`."""
    (tmp_path / "state").mkdir()
    with opened(tmp_path, "other", "other.img"), opened(tmp_path, "r0") as files:
        files.undo.bytes_max = 1 << 20
        files.undo.begin("repair")
        return files.record.node_id


def test_metadata_and_undo_versions_follow_the_name(tmp_path: Path, node_id: int) -> None:
    for name in ("data", "r0"):
        with opened(tmp_path, name) as files:
            assert files.record.node_id == node_id and files.undo.has_whole_version
            assert "VOLUME_RENAMED" in dict(files.warnings)
        assert sorted(os.listdir(tmp_path / "state/volumes")) == sorted(
            [f"{name}.meta", "other.meta"]
        )


def test_the_directory_of_the_snapshots_follows_the_name(tmp_path: Path, node_id: int) -> None:
    state_dir = str(tmp_path / "state")
    directories.store(state_dir, "r0", directories.Directories("/former"))
    with opened(tmp_path, "data"):
        assert directories.current_path(state_dir, "data", "/new") == "/former"


def test_copy_of_a_backing_is_not_taken_for_the_volume(tmp_path: Path, node_id: int) -> None:
    shutil.copy2(tmp_path / "r0.img", tmp_path / "copy.img")
    with pytest.raises(ReplError) as refusal, opened(tmp_path, "data", "copy.img"):
        pass
    assert refusal.value.code == "BACKING_UNKNOWN"
    with opened(tmp_path, "r0") as files:
        assert files.record.node_id == node_id


@pytest.mark.parametrize("renames_done", [0, 1])
def test_interrupted_rename_is_completed(
    tmp_path: Path, node_id: int, renames_done: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rename, calls = os.rename, iter(range(9))

    def dying(old: str, new: str) -> None:
        if next(calls) == renames_done:
            raise KeyboardInterrupt
        rename(old, new)

    monkeypatch.setattr(os, "rename", dying)
    with pytest.raises(KeyboardInterrupt), opened(tmp_path, "data"):
        pass
    with opened(tmp_path, "data") as files:
        assert files.record.node_id == node_id and files.undo.has_whole_version


def test_undo_versions_keep_the_new_name_in_a_power_loss(
    tmp_path: Path,
    node_id: int,
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Under the old name, a whole version would miss the volume's next writes."""
    folder = PowerLossFolder(tmp_path)
    with monkeypatch.context() as recording:
        folder.install(recording)
        with opened(tmp_path, "data"):
            pass
    cuts = folder.cuts_at_the_end(tmp_path_factory.mktemp("cuts"))
    assert {tuple(os.listdir(left / "state/undo")) for left in cuts} == {("data",)}


@pytest.mark.parametrize("size_bytes", [1 << 19, 1 << 20])
def test_backing_of_another_volume_is_named_and_no_advice_overwrites_it(
    tmp_path: Path, node_id: int, size_bytes: int
) -> None:
    os.truncate(tmp_path / "other.img", size_bytes)
    with pytest.raises(ReplError) as refusal, opened(tmp_path, "r0", "other.img"):
        pass
    assert "belongs to the volume other" in refusal.value.what
    assert "adopt" not in refusal.value.next_step and "mv " not in refusal.value.next_step


def discard(root: Path, name: str, image: str) -> None:
    arguments = (str(root / "state"), name, 1 << 20, str(root / image), ("beta",), random_id)
    adopt_replica(*arguments, discard=True).close()


def test_backing_of_another_volume_is_not_discarded(tmp_path: Path, node_id: int) -> None:
    with pytest.raises(ReplError, match="belongs to the volume r0"):
        discard(tmp_path, "other", "r0.img")
    with opened(tmp_path, "r0") as files:
        assert files.record.node_id == node_id


def test_backing_of_a_forgotten_volume_is_discarded(tmp_path: Path, node_id: int) -> None:
    with pytest.raises(ReplError) as refusal:
        discard(tmp_path, "other", "r0.img")
    subprocess.run(refusal.value.advice.steps[-1].command, shell=True, check=True)
    discard(tmp_path, "other", "r0.img")
