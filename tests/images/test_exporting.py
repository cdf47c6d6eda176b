"""The file of an export gets its name only when it is whole and durable."""

import os
import stat
from pathlib import Path

import pytest

from repl.images.exporting import Export, _new_file, format_for
from repl.messages.errors import Refused, UsageError
from tests.support.small_disk import loop_device_on, needs_loop


@pytest.mark.parametrize(
    ("name", "expected"),
    [("a.qcow2", "qcow2"), ("a.VMDK", "vmdk"), ("a.vdi", "vdi"), ("a.img", "raw"), ("a", "raw")],
)
def test_the_name_chooses_the_format(name, expected):
    assert format_for(Path(name)) == expected


@pytest.mark.parametrize("name", ["a.vhdx", "a.raw.gz", "a.lz4"])
def test_a_name_of_another_format_gets_no_raw_image(name):
    with pytest.raises(UsageError):
        format_for(Path(name))


def test_the_data_is_synced_before_the_name_appears_and_the_directory_after(tmp_path, monkeypatch):
    path, syncs = tmp_path / "a", []
    monkeypatch.setattr(
        os, "fsync", lambda fd: syncs.append((stat.S_ISDIR(os.fstat(fd).st_mode), path.exists()))
    )
    with _new_file(path) as partial:
        partial.write_text("whole")
    assert syncs == [(False, False), (True, True)]


def test_a_failure_leaves_nothing(tmp_path):
    with pytest.raises(KeyboardInterrupt), _new_file(tmp_path / "a"):
        raise KeyboardInterrupt
    assert not list(tmp_path.iterdir())


def test_a_file_that_appears_meanwhile_is_kept(tmp_path):
    with pytest.raises(FileExistsError), _new_file(tmp_path / "a"):
        (tmp_path / "a").write_text("other")
    assert (tmp_path / "a").read_text() == "other"


def test_a_dangling_link_counts_as_an_existing_file(tmp_path):
    (tmp_path / "a").symlink_to("absent")
    with pytest.raises(FileExistsError), _new_file(tmp_path / "a"):
        pass


def test_only_its_owner_can_read_the_image(tmp_path):
    with _new_file(tmp_path / "a"):
        pass
    assert stat.S_IMODE((tmp_path / "a").stat().st_mode) == 0o600


@pytest.mark.parametrize(
    ("name", "advice"), [("taken", "choose another name"), ("absent/a", "create that directory")]
)
def test_the_advice_fits_what_is_wrong_with_the_path(tmp_path, name, advice):
    (tmp_path / "taken").touch()
    with pytest.raises(Refused) as raised:
        Export(None, "db", tmp_path / name, "raw", None).run("")
    assert advice in raised.value.next_step


@pytest.mark.parametrize("target", ["/dev/stdout", "/dev/null", "/dev", "pipe", "link"])
def test_only_a_regular_file_gets_the_advice_to_remove_it(tmp_path, target):
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "link").symlink_to("/dev/null")
    with pytest.raises(Refused) as raised:
        Export(None, "db", tmp_path / target, "raw", None).run("")
    assert "remove" not in raised.value.next_step


@needs_loop
def test_a_block_device_gets_no_advice_to_remove_it(tmp_path):
    (tmp_path / "disk").write_bytes(bytes(4096))
    with loop_device_on(tmp_path / "disk") as device, pytest.raises(Refused) as raised:
        Export(None, "db", Path(device), "raw", None).run("")
    assert "remove" not in raised.value.next_step
