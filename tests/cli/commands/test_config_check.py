"""`config check` names what is wrong with a backing, and warns of what is risky."""

import json
import os

import pytest

from repl.config import backing_checks
from tests.support.daemon import MIB
from tests.support.small_disk import loop_device_on, needs_loop, small_disk


def check(replctl, folder, *backings, state_dir="state"):
    text = f'[node]\nname = "alpha"\nstate_dir = "{state_dir}"\n[nbd]\nsocket = "/run/nbd.sock"\n'
    for number, backing in enumerate(backings):
        text += f'[volumes.r{number}]\nsize = "1MiB"\nbacking = "{backing}"\npeers = []\n'
    (folder / "repld.toml").write_text(text)
    return replctl("--json", "config", "check", str(folder / "repld.toml"))


def make_unusable_backings(folder):
    (folder / "folder").mkdir()
    (folder / "dangling").symlink_to("nowhere")
    (folder / "small.img").write_text("small")


@pytest.mark.parametrize(("program", "is_missing"), [("/bin/sh", False), ("/no/notify", True)])
def test_missing_hook_is_a_warning(replctl, tmp_path, program, is_missing):
    file = tmp_path / "repld.toml"
    file.write_text(f'node.name = "alpha"\nnbd.socket = "nbd.sock"\nhook.command = ["{program}"]\n')
    result = replctl("config", "check", str(file))
    assert (result.exit_status, "hook.command" in result.err) == (0, is_missing)


@pytest.mark.parametrize(
    "backing",
    [
        "folder", "absent/r0.img", "~/r0.img", "$HOME/r0.img", "/dev/sbd1",
        "/dev/disk/by-id/mistyped", "/dev/null", "dangling", "small.img", "small.img/r0.img",
    ],
)  # fmt: skip
def test_unusable_backing_is_blamed_on_the_volume_that_has_it(replctl, tmp_path, backing):
    make_unusable_backings(tmp_path)
    result = check(replctl, tmp_path, "good.img", backing)
    assert (result.exit_status, result.error()["code"]) == (8, "CONFIG_INVALID")
    (problem,) = result.error()["why"].splitlines()
    assert problem.startswith("volumes.r1.backing: ")


@needs_loop
def test_a_device_and_the_file_below_it_overlap(replctl, tmp_path):
    image = tmp_path / "r0.img"
    image.write_bytes(bytes(MIB))
    with loop_device_on(image) as device:
        assert "overlaps" in check(replctl, tmp_path, image, device).error()["why"]


@needs_loop
def test_storage_in_ram_is_valid_with_a_warning(replctl, tmp_path):
    with small_disk(tmp_path / "ram") as ram:
        (ram / "below.img").write_bytes(bytes(MIB))
        with loop_device_on(ram / "below.img") as device:
            result = check(replctl, tmp_path, ram / "r0.img", device, state_dir=ram / "new/state")
    assert result.exit_status == 0
    in_ram = [text for text in json.loads(result.out)["warnings"] if "in RAM" in text]
    for text, subject in zip(in_ram, ["state_dir", "r0:", "r1:"], strict=True):
        assert subject in text.split()


@needs_loop
@pytest.mark.parametrize("marked", [False, True])
def test_a_device_that_udev_does_not_hide_gets_its_rule(replctl, tmp_path, monkeypatch, marked):
    monkeypatch.setattr(backing_checks, "UDEV_DATABASE", str(tmp_path))
    (tmp_path / "image").write_bytes(bytes(MIB))
    with loop_device_on(tmp_path / "image") as device:
        number = os.stat(device).st_rdev
        entry = "E:ID_FS_TYPE=LVM2_member\n" + marked * "E:REPL_BACKING=1\n"
        (tmp_path / f"b{os.major(number)}:{os.minor(number)}").write_text(entry)
        warnings = json.loads(check(replctl, tmp_path, device).out)["warnings"]
    assert any(text.endswith(', ENV{REPL_BACKING}="1"') for text in warnings) != marked
