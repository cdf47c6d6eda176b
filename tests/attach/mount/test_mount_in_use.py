"""Mounting a volume that is already mounted, has other clients, or is being detached."""

from __future__ import annotations

import os
from pathlib import Path

from repl.attach.attachments import Attachment, Attachments
from repl.attach.host.mounts import Mount
from repl.attach.host.processes import ProcessId
from repl.attach.registry import Folder, Phase, Record
from tests.attach.fakes import DEVICE, NOTHING_FOUND, FakeHost, never_start
from tests.attach.stage import Stage


def test_mounted_volume_is_not_mounted_again(stage: Stage, tmp_path: Path) -> None:
    stage.mounted()
    (tmp_path / "other").mkdir()
    for directory in (stage.directory, tmp_path / "other"):
        error = stage.refused("ALREADY_MOUNTED", directory=str(directory))
        assert f"replctl umount '{stage.directory}'" in error.next_step
        assert ("-o bind " in error.next_step) == (directory != stage.directory)


def test_service_is_content_with_what_is_mounted_there_already(
    stage: Stage, tmp_path: Path
) -> None:
    stage.mounted()
    done = stage.mounting.mount(stage.request(if_needed=True))
    assert (done.directory, done.device, done.filesystem) == (str(stage.directory), DEVICE, "ext4")
    assert not (done.promoted or done.attached or done.formatted) and stage.diary == []
    (tmp_path / "other").mkdir()
    stage.refused("ALREADY_MOUNTED", directory=str(tmp_path / "other"), if_needed=True)
    stage.host.table = [Mount(str(stage.directory), "tmpfs", "tmpfs", "0:50")]
    stage.refused("MOUNT_DIRECTORY", if_needed=True)


def test_service_manager_is_told_of_the_monitor_again(tmp_path: Path) -> None:
    folder = Folder(tmp_path, "r0")
    folder.make()
    folder.save(Record("r0", "fake", ProcessId.of(os.getpid()), "mount", Phase.ATTACHED, DEVICE))
    named = folder.path / "guardian.pid"
    # systemd removes it when a service has failed to start.
    named.unlink()
    Attachments(tmp_path, FakeHost(), never_start).folder("r0").write_pid_file()
    assert named.read_text() == f"{os.getpid()}\n"


def test_device_that_others_use_is_not_mounted(stage: Stage) -> None:
    stage.volumes.current = "primary"
    stage.attachments.current = Attachment("r0", DEVICE, "fake", "attach")
    stage.host.claimed = {DEVICE}
    stage.refused("DEVICE_IN_USE")


def test_volume_that_others_use_by_nbd_is_neither_mounted_nor_formatted(stage: Stage) -> None:
    stage.volumes.current = "primary"
    stage.volumes.others = ["10.0.0.7:4711"]
    error = stage.refused("MOUNT_CLIENTS")
    assert "10.0.0.7:4711" in error.why
    cutting = "replctl demote r0 --drop-clients && replctl mount r0 "
    assert f":  {cutting}" in error.next_step
    stage.host.says["blkid"] = NOTHING_FOUND
    stage.refused("MOUNT_CLIENTS", mkfs="ext4")
    stage.attachments.current = Attachment("r0", DEVICE, "fake", "attach")
    assert f"replctl detach r0 && {cutting}" in stage.refused("MOUNT_CLIENTS").next_step
    assert set(stage.diary) == {"attach", "detach"}


def test_frozen_device_is_not_mounted(stage: Stage) -> None:
    stage.volumes.current = "primary"
    stage.attachments.current = Attachment("r0", DEVICE, "fake", "attach", "it is secondary")
    assert stage.refused("ATTACH_FROZEN").why == "it is secondary"


def test_device_that_is_being_detached_is_refused_before_the_promotion(stage: Stage) -> None:
    folder = Folder(stage.run, "r0")
    folder.make()
    # The monitor must be another process that lives.
    record = Record("r0", "fake", ProcessId.of(os.getppid()), "mount", Phase.ENDING, DEVICE)
    folder.save(record)
    stage.host.held_by = ["77 (dd)"]
    assert "77 (dd)" in stage.refused("ATTACH_BUSY", promote=True).why
    assert stage.diary == []


def test_directory_with_files_is_mounted_on_only_on_request(stage: Stage) -> None:
    (stage.directory / "stray").touch()
    stage.refused("MOUNT_DIRECTORY")
    request = stage.request(promote=True, allow_nonempty=True)
    assert stage.mounting.mount(request).directory == str(stage.directory)
    assert "--allow-nonempty" in request.command()
