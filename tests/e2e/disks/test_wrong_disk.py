"""Real daemons on the wrong disk: they refuse it, leave it untouched, and their advice works."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.conftest import SMALL_BYTES
from tests.e2e.disks.test_disk_errors import has_failed
from tests.support.daemon import MIB, Node, VolumeSpec
from tests.support.failing_disk import FailingDisk
from tests.support.libnbd import load
from tests.support.small_disk import loop_device_on, needs_loop, small_disk

pytestmark = needs_loop
slow = pytest.mark.slow


def qemu_io(node, *commands):
    options = [word for command in commands for word in ("-c", command)]
    subprocess.run(["qemu-io", "-f", "raw", *options, node.uri()], check=True)


def image_of(path, size_bytes):
    path.touch()
    os.truncate(path, size_bytes)
    return path


def plug_in(pair, node, image):
    """Let the node's backing lead to a new loop device on `image`; return that device."""
    device = pair.mounts.enter_context(loop_device_on(image))
    node.backing().unlink(missing_ok=True)
    node.backing().symlink_to(device)
    return device


def follow_advice(node, code, containing):
    """Run, in a shell, the command of the volume's refusal that contains this text."""
    problem = node.wait_closed()["problem"]
    assert problem["code"] == code, problem
    commands = re.findall(r":  (.+?)(?:   |$)", problem["next"])
    (command,) = [each for each in commands if re.search(containing, each)]
    program = shlex.join([sys.executable, "-m", "repl.cli.main", "--socket", str(node.control)])
    script = f'replctl() {{ {program} "$@"; }}; {command}'
    done = subprocess.run(
        ["sh", "-c", script], cwd=node.root, stdin=subprocess.DEVNULL, capture_output=True
    )
    assert done.returncode == 0, (command, done.stderr)


KEEP, DISCARD = "adopt r0$", "--discard"


def start_on_devices(pair, sizes):
    """Bring the pair in sync on loop devices, with alpha primary; return the images."""
    images = [image_of(n.folder / "image", size) for n, size in zip(pair.nodes, sizes, strict=True)]
    for node, image in zip(pair.nodes, images, strict=True):
        plug_in(pair, node, image)
    pair.start()
    for node in pair.nodes:
        node.wait_closed()
    pair.alpha.ctl_ok("volume", "adopt", "r0")
    pair.beta.ctl_ok("volume", "adopt", "r0", "--discard", "--confirm", "r0")
    pair.wait_in_sync()
    pair.alpha.promote()
    return images


class AwkwardNode(Node):
    @property
    def state_dir(self):
        return self.folder / "it's the state"


@pytest.fixture
def alone(short_folder):
    """One node whose backing and metadata have paths that need quoting in a shell."""
    node = AwkwardNode("alpha", short_folder, (VolumeSpec("r0", SMALL_BYTES),))
    node.disk_folder = short_folder / "it's a disk"
    node.disk_folder.mkdir()
    node.write_config()
    yield node
    assert not node.clean_up()


@pytest.mark.parametrize("end", [pytest.param("stop", marks=slow), "kill"])
def test_another_disk_under_the_backings_name_is_refused_and_untouched(small_pair, end):
    pair, alpha = small_pair, small_pair.alpha
    start_on_devices(pair, (SMALL_BYTES, SMALL_BYTES))
    qemu_io(alpha, "write -P 7 0 4096", "flush")
    getattr(alpha, end)()
    right = os.readlink(alpha.backing())
    other = image_of(pair.folder / "other", SMALL_BYTES)
    subprocess.run(["mkfs.ext4", "-q", other], check=True)
    before = other.read_bytes()
    device = plug_in(pair, alpha, other)
    alpha.start()
    found = alpha.wait_volume(lambda v: (v["problem"] or {}).get("code") != "WORKER_SILENT", "up")
    assert (found["problem"] or {}).get("code") == "BACKING_FOREIGN"
    assert alpha.ctl("promote", "r0").returncode == 5
    assert alpha.stop() == 0
    assert Path(device).read_bytes() == before
    alpha.backing().unlink()
    alpha.backing().symlink_to(right)
    alpha.start()
    pair.wait_in_sync()


@slow
def test_a_loop_device_raises_no_alarm(small_pair):
    start_on_devices(small_pair, (SMALL_BYTES, SMALL_BYTES))
    assert small_pair.beta.stop() == 0
    small_pair.beta.start()
    small_pair.wait_in_sync()
    assert not re.search("METADATA_DAMAGED|BACKING_UNVERIFIED", small_pair.beta.log_text())


@slow
@pytest.mark.parametrize("when", ["from the start", "enlarged"])
def test_larger_devices_serve_at_the_volumes_size(small_pair, when):
    pair, larger = small_pair, (SMALL_BYTES + 1536, SMALL_BYTES + 4 * MIB)
    images = start_on_devices(pair, larger if when == "from the start" else (SMALL_BYTES,) * 2)
    if when == "enlarged":
        pair.alpha.ctl_ok("demote", "r0")
        for node, image, size_bytes in zip(pair.nodes, images, larger, strict=True):
            assert node.stop() == 0
            os.truncate(image, size_bytes)
            subprocess.run(["losetup", "--set-capacity", node.backing().resolve()], check=True)
        pair.start()
        pair.wait_in_sync(deadline_s=30)
        pair.alpha.promote()
    qemu_io(pair.alpha, f"write -P 7 0 {SMALL_BYTES}", "flush")
    assert pair.alpha.volume()["size_bytes"] == SMALL_BYTES
    for image, size_bytes in zip(images, larger, strict=True):
        assert image.read_bytes() == b"\7" * SMALL_BYTES + bytes(size_bytes - SMALL_BYTES)


def test_a_wrong_backing_costs_only_its_own_volume_and_ram_is_warned_of(short_folder):
    node = Node("alpha", short_folder / "alpha", (VolumeSpec("r0"), VolumeSpec("r1")))
    mistyped = Path(f"/dev/sbd{os.getpid()}")
    with small_disk(short_folder / "ram") as node.disk_folder:
        node.write_config(node.config_text().replace(str(node.backing("r0")), str(mistyped)))
        try:
            node.start()
            node.wait_open("r1")
            node.wait_volume(lambda v: (v["problem"] or {}).get("code") != "WORKER_SILENT", "up")
            assert not mistyped.exists()
            assert node.volume()["problem"]["code"] == "BACKING_UNREADABLE"
            node.wait_logged("STORAGE_IN_RAM")
        finally:
            node.clean_up()
            mistyped.unlink(missing_ok=True)


@slow
def test_a_loop_device_that_is_set_up_later_fails_the_replica(small_pair):
    pair, beta = small_pair, small_pair.beta
    pair.start_in_sync(primary=pair.alpha)
    with loop_device_on(beta.backing()) as device:
        with open(device, "r+b") as past_the_replication:
            past_the_replication.write(b"other data")
        assert device in beta.wait_volume(has_failed, "has failed", deadline_s=20)["why"]
        assert beta.stop() == 0
        beta.start()
        assert beta.wait_closed()["problem"]["code"] == "BACKING_IN_USE"
    pair.wait_in_sync()
    pair.assert_copies_equal()


def test_a_file_that_is_replaced_in_place_is_not_read(alone):
    alone.start()
    alone.wait_volume(lambda v: v["promotable"]["ok"], "can be promoted")
    alone.promote()
    qemu_io(alone, "write -P 7 0 4096", "flush")
    handle = load().NBD()
    handle.connect_uri(alone.uri())
    alone.backing().write_bytes(b"z" * SMALL_BYTES)
    with pytest.raises(load().Error):
        handle.pread(4096, 0)
    alone.wait_volume(has_failed, "has failed")


@slow
def test_a_target_that_cannot_read_what_it_wrote_never_gets_in_sync(small_pair):
    pair, beta = small_pair, small_pair.beta
    disk = pair.mounts.enter_context(FailingDisk.make(pair.folder / "disk"))
    beta.disk_folder = disk.mount
    beta.write_config()
    pair.start_in_sync(primary=pair.alpha)
    qemu_io(pair.alpha, f"write -P 7 0 {SMALL_BYTES}", "flush")
    disk.fail("read", range(5 * MIB, 5 * MIB + 512))
    beta.ctl_ok("resync", "r0", "--full", "--from", "alpha")
    beta.wait_volume(has_failed, "has failed", deadline_s=20)


def metadata_of(node):
    return node.state_dir / "volumes" / "r0.meta"


def lose_metadata(node):
    metadata_of(node).unlink()


def damage_metadata(node):
    metadata_of(node).write_bytes(bytes(metadata_of(node).stat().st_size))


def copy_without_attributes(node):
    shutil.copyfile(node.backing(), node.folder / "copy")
    (node.folder / "copy").rename(node.backing())


def lose_backing(node):
    node.backing().unlink()


def cut_short(node):
    os.truncate(node.backing(), MIB)


def bring_small_image(node):
    lose_metadata(node)
    cut_short(node)


@slow
def test_the_advice_to_keep_the_data_works_as_printed(alone):
    alone.start()
    alone.wait_volume(lambda v: v["promotable"]["ok"], "can be promoted")
    alone.promote()
    cases = (
        (lose_metadata, "BACKING_UNKNOWN"),
        (damage_metadata, "METADATA_CORRUPT"),
        (copy_without_attributes, "BACKING_FOREIGN"),
        (bring_small_image, "BACKING_UNKNOWN"),
    )
    for pattern, (mishap, code) in enumerate(cases, start=7):
        print(mishap.__name__)
        qemu_io(alone, f"write -P {pattern} 0 4096")
        assert alone.stop() == 0
        mishap(alone)
        alone.start()
        follow_advice(alone, code, KEEP)
        alone.promote()
        qemu_io(alone, f"read -P {pattern} 0 4096")


@slow
def test_the_advice_to_overwrite_works_as_printed(small_pair):
    pair, beta = small_pair, small_pair.beta
    beta.disk_folder = beta.folder / "it's a disk"
    beta.disk_folder.mkdir()
    beta.write_config()
    pair.start_in_sync(primary=pair.alpha)
    qemu_io(pair.alpha, "write -P 7 0 8M")
    for mishap, code in (
        (lose_metadata, "BACKING_UNKNOWN"),
        (damage_metadata, "METADATA_CORRUPT"),
        (copy_without_attributes, "BACKING_FOREIGN"),
        (lose_backing, "BACKING_MISSING"),
        (cut_short, "BACKING_SIZE"),
        (bring_small_image, "BACKING_UNKNOWN"),
    ):
        assert beta.stop() == 0
        mishap(beta)
        beta.start()
        follow_advice(beta, code, DISCARD)
        pair.wait_in_sync()
        pair.assert_copies_equal()


@slow
def test_the_advice_for_a_missing_folder_works_as_printed(alone):
    alone.disk_folder = alone.folder / "not made"
    alone.write_config()
    alone.start()
    follow_advice(alone, "BACKING_UNREADABLE", "mkdir")
    assert alone.stop() == 0
    alone.start()
    alone.wait_open()
