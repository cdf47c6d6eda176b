"""Causes of failed mounts that this machine's kernel and tools cannot produce."""

import pytest

from repl.attach.host.host import RunResult
from repl.attach.host.kernel_log import Message

GENERIC = "mount: /x: wrong fs type, bad option, bad superblock"


@pytest.mark.parametrize(
    ("output", "logged", "why", "advice"),
    [
        # util-linux 2.39 and newer get the message from the kernel themselves.
        ("mount: /x: fsconfig() failed: ext4: Unknown parameter 'odd'.", "", "'odd'", "noatime"),
        (GENERIC, 'EXT4-fs (fake0): Unrecognized mount option "odd=1" or', "odd=1", "noatime"),
        (GENERIC, "EXT4-fs (fake0): unsupported optional features (8)", "features (8)", "odd=1"),
        (GENERIC, "EXT4-fs (fake0): error loading journal", "e2fsck -fy", "odd=1"),
        (GENERIC, "EXT4-fs (fake01): corrupt, but another device", GENERIC, "--promote"),
        ("mount: \x1b[2Jno\rNext  rm", "", "\\x1b[2Jno Next", "--promote"),
    ],
)
def test_failed_mount_is_explained(stage, output, logged, why, advice):
    stage.host.says["mount"] = RunResult(32, output)
    stage.host.logged = [Message(3, logged)]
    error = stage.refused("MOUNT_FAILED", promote=True, options="noatime,odd=1")
    assert why in error.why and error.next_step.endswith(advice)


def test_words_in_the_directory_are_no_evidence(stage):
    directory = stage.run / "corrupt"
    directory.mkdir()
    stage.host.says["mount"] = RunResult(32, f"mount: {directory}: permission denied.")
    error = stage.refused("MOUNT_FAILED", promote=True, directory=str(directory))
    assert "e2fsck" not in error.next_step


def test_filesystem_that_is_too_new_for_the_checker_is_not_called_damaged(stage):
    stage.host.says["e2fsck"] = RunResult(12, "/dev/fake0 has unsupported feature(s): FEATURE_C12")
    error = stage.refused("FSCK_FAILED", promote=True)
    assert "FEATURE_C12" in error.why and "damaged" not in error.what


def test_physical_volume_is_named(stage):
    stage.host.says["blkid"] = RunResult(0, "TYPE=LVM2_member\nUSAGE=raid\n")
    error = stage.refused("UNFORMATTED", promote=True, driver="nbdfuse")
    assert error.next_step.startswith("replctl promote r0 && D=$(replctl attach r0 --way nbdfuse)")
    assert "LVM" in error.why and "vgchange" in error.next_step


@pytest.mark.parametrize(
    ("program", "output", "code"),
    [
        ("e2fsck", "/dev/fake0 is mounted.\ne2fsck: Cannot continue, aborting.", "DEVICE_IN_USE"),
        ("e2fsck", "/dev/fake0 is in use.\ne2fsck: Cannot continue, aborting.", "DEVICE_IN_USE"),
        ("e2fsck", "e2fsck: Device or resource busy while trying to open it", "DEVICE_IN_USE"),
        ("mount", "mount: /x: /dev/fake0 already mounted or mount point busy.", "MOUNT_FAILED"),
    ],
)
def test_use_by_another_program_is_not_called_damage(stage, program, output, code):
    stage.host.says[program] = RunResult(8, output)
    stage.host.logged = [Message(4, "EXT4-fs (fake0): running e2fsck is recommended")]
    error = stage.refused(code, promote=True)
    assert "damaged" not in error.what + error.why and "fsck" not in error.next_step
