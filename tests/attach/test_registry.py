"""The record of what is attached survives crashes, odd names and damaged files."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest

from repl.attach.host.processes import ProcessId
from repl.attach.registry import Folder, Phase, Record, folders
from repl.messages.errors import DaemonUnreachable, Refused
from tests.attach.errors import raises_code


def record(volume: str = "r0") -> Record:
    return Record(volume, "nbdfuse", ProcessId.of(os.getpid()), "mount", Phase.ATTACHING)


def test_saved_record_is_loaded_as_it_was(tmp_path: Path) -> None:
    folder = Folder(tmp_path, "r0")
    folder.make()
    assert folder.load() is None
    first = record()
    folder.save(first)
    assert folder.load() == first
    second = replace(
        first, phase=Phase.ATTACHED, device="/dev/loop9", mark="m", program=first.guardian
    )
    folder.save(second)
    assert folder.load() == second
    assert (folder.path / "guardian.pid").read_text() == f"{os.getpid()}\n"


def test_link_never_leads_to_a_device_that_the_volume_no_longer_has(tmp_path: Path) -> None:
    crashed, folder = Folder(tmp_path, "r1"), Folder(tmp_path, "r0")
    attached = replace(record(), phase=Phase.ATTACHED, device="/dev/loop9")
    for each in (crashed, folder):
        each.make()
        each.save(attached)
    assert [path.readlink() for path in folder.link.parent.iterdir()] == [Path("/dev/loop9")]
    assert (crashed.is_linked(), folder.is_linked()) == (False, True)
    folder.save(replace(attached, phase=Phase.ENDING))
    assert not folder.link.is_symlink()
    folder.save(attached)
    folder.remove()
    assert not folder.link.is_symlink()


def test_guard_exists_only_with_the_link(tmp_path: Path) -> None:
    crashed, folder = Folder(tmp_path, "r1"), Folder(tmp_path, "r0")
    attached = replace(record(), phase=Phase.ATTACHED, device="/dev/loop9")
    for each in (crashed, folder):
        each.make()
        each.save(attached)
    assert (crashed.guard.exists(), folder.guard.exists()) == (False, True)
    folder.save(replace(attached, phase=Phase.ENDING))
    assert not folder.guard.exists()


@pytest.mark.parametrize("text", ["", "{", "[]", '{"volume": "r0"}', "null"])
def test_damaged_record_counts_as_none(tmp_path: Path, text: str) -> None:
    folder = Folder(tmp_path, "r0")
    folder.make()
    (folder.path / "record.json").write_text(text)
    assert folder.load() is None


def test_removed_folder_leaves_only_the_log(tmp_path: Path) -> None:
    folder = Folder(tmp_path, "r0")
    folder.make()
    folder.save(record())
    (folder.path / "fuse").mkdir()
    folder.growth_socket.touch()
    folder.log_path.write_text("first\nlast\n")
    folder.remove()
    folder.remove()
    assert not folder.path.exists()
    assert folder.last_log_line() == "last"
    assert Folder(tmp_path, "r1").last_log_line() == ""


def test_why_a_device_was_force_detached_outlives_its_folder(tmp_path: Path) -> None:
    folder, forced = Folder(tmp_path, "r0"), replace(record(), frozen="nbdfuse ended")
    folder.make()
    folder.save(forced)
    folder.remove(lost=True)
    folder.remove(lost=True)
    assert not folder.path.exists() and folders(tmp_path) == []
    assert folder.why_lost(forced.guardian) == "nbdfuse ended"
    assert folder.why_lost(replace(forced.guardian, started_ticks=1)) == ""
    # The reason could not be saved, but the loss is still reported.
    folder.make()
    folder.save(record())
    folder.remove(lost=True)
    assert folder.why_lost(forced.guardian) != ""


def test_volumes_with_odd_names_do_not_meet(tmp_path: Path) -> None:
    names = ["r0", "r0.json", "r0.lock", "record.json"]
    for name in names:
        Folder(tmp_path, name).make()
        Folder(tmp_path, name).save(record(name))
        with Folder(tmp_path, name).locked():
            pass
    assert [folder.volume for folder in folders(tmp_path)] == sorted(names)
    Folder(tmp_path, "r0").remove()
    assert [folder.volume for folder in folders(tmp_path)] == sorted(names)[1:]
    assert folders(tmp_path / "nowhere") == []


def test_second_command_is_refused_while_the_first_works(tmp_path: Path) -> None:
    with Folder(tmp_path, "r0").locked():
        with raises_code("ATTACH_BUSY", Refused) as refused:
            Folder(tmp_path, "r0").locked().__enter__()
        assert refused.value.code == "ATTACH_BUSY"
        with Folder(tmp_path, "r1").locked():
            pass
    with Folder(tmp_path, "r0").locked():
        pass


def test_folder_of_the_control_socket_is_never_made(tmp_path: Path) -> None:
    with pytest.raises(DaemonUnreachable):
        Folder(tmp_path / "mistyped", "r0").locked().__enter__()
    assert list(tmp_path.iterdir()) == []


def test_lock_that_cannot_be_made_is_named(tmp_path: Path) -> None:
    (tmp_path / "attached").touch()
    with raises_code("ATTACH_FAILED") as failed:
        Folder(tmp_path, "r0").locked().__enter__()
    assert failed.value.code == "ATTACH_FAILED"


def test_socket_path_that_is_too_long_is_named(tmp_path: Path) -> None:
    deep = tmp_path / ("x" * 60)
    with raises_code("ATTACH_IMPOSSIBLE", Refused) as refused:
        Folder(deep, "v" * 60).make()
    assert refused.value.code == "ATTACH_IMPOSSIBLE"
    assert not deep.exists()
