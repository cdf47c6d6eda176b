"""A backing that anything else uses is refused, and a lock that udev holds is waited for."""

import contextlib
import fcntl
import os
import struct
import subprocess
import threading

import pytest

from repl.disk.replica import backing as backing_module
from repl.disk.replica.backing import Backing, DataGone, is_in_use
from repl.disk.replica.open import adopt_replica
from repl.messages.errors import Refused
from tests.support.daemon import MIB
from tests.support.small_disk import loop_device_on, needs_loop

SIZE_BYTES = 8 * MIB
pytestmark = needs_loop


def run(*command):
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


@pytest.fixture
def image(tmp_path):
    path = tmp_path / "the disk.img"
    path.touch(0o600)
    os.truncate(path, SIZE_BYTES)
    return path


def loop(undo, path, *options):
    device = run("losetup", "--find", "--show", *options, path)
    undo.callback(run, "losetup", "--detach", device)
    return device


def mount(undo, source, folder):
    run("mkfs.ext4", "-q", "-O", "^has_journal", source)
    folder.mkdir()
    run("mount", source, folder)
    undo.callback(run, "umount", folder)
    return str(folder)


def partitioned(undo, image):
    """Return a disk and its two partitions."""
    table = b"".join(struct.pack("<4xB3xII", 0x83, first, 6144) for first in (2048, 8192))
    with image.open("r+b") as file:
        file.write(bytes(446) + table.ljust(64, b"\0") + b"\x55\xaa")
    disk = loop(undo, image, "--partscan")
    run("partx", "--update", disk)  # the kernel may have no parser for this table
    return disk, f"{disk}p1", f"{disk}p2"


# Each use returns the backing, and what the refusal must name.


def loop_mount(undo, image):
    return image, mount(undo, image, image.with_name("mount point"))


def read_only_loop(undo, image):
    return image, loop(undo, image, "--read-only")


def loop_on_a_hard_link(undo, image):
    os.link(image, image.with_name("link"))
    return image, loop(undo, image.with_name("link"))


def loop_on_the_device(undo, image):
    device = loop(undo, image)
    return device, loop(undo, device)


def second_loop_on_the_file_below(undo, image):
    return loop(undo, image), loop(undo, image, "--offset", "4096")


def mounted_partition(undo, image):
    disk, first, _ = partitioned(undo, image)
    return disk, mount(undo, first, image.with_name("mnt"))


def loop_on_a_partition(undo, image):
    disk, first, _ = partitioned(undo, image)
    return disk, loop(undo, first)


def partition_of_another_backing(undo, image):
    disk, first, _ = partitioned(undo, image)
    undo.callback(Backing.open(disk, "r1").close)
    return first, "overlaps"


def swap_file(undo, image):
    image.write_bytes(bytes(SIZE_BYTES))
    run("mkswap", image)
    run("swapon", image)
    undo.callback(run, "swapoff", image)
    return image, "swap"


def writer_of_a_file(undo, image):
    undo.enter_context(image.open("r+b"))
    return image, str(os.getpid())


def writer_of_a_device(undo, image):
    device = loop(undo, image)
    undo.callback(os.close, os.open(device, os.O_RDWR))
    return device, str(os.getpid())


def vm_that_reads(undo, image):
    command = ["qemu-io", "-r", "-f", "raw", image]
    qemu = undo.enter_context(
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    )
    assert qemu.stdout.read(1), "the prompt comes when the image is open"
    return image, "virtual machine"


@pytest.mark.parametrize(
    "use",
    [
        loop_mount,
        read_only_loop,
        loop_on_a_hard_link,
        loop_on_the_device,
        second_loop_on_the_file_below,
        mounted_partition,
        loop_on_a_partition,
        partition_of_another_backing,
        swap_file,
        writer_of_a_file,
        writer_of_a_device,
        vm_that_reads,
    ],
)
def test_a_backing_in_use_is_not_adopted(image, tmp_path, monkeypatch, use):
    monkeypatch.setattr(backing_module, "USER_WAIT_S", 0, raising=False)
    with contextlib.ExitStack() as undo:
        path, named = use(undo, image)
        with open(path, "rb") as backing:
            size_bytes = backing.seek(0, os.SEEK_END)
        arguments = (str(tmp_path), "r0", size_bytes, str(path), (), lambda: 1)
        with pytest.raises(Refused) as caught:
            adopt_replica(*arguments, discard=True).close()
        assert caught.value.code == "BACKING_IN_USE"
        assert named in caught.value.why
        assert is_in_use(str(path), "r0")
        assert not os.listdir(tmp_path / "volumes")


def test_neighbours_on_one_disk_or_file_are_not_in_each_others_way(image):
    with contextlib.ExitStack() as undo:
        _, *partitions = partitioned(undo, image)
        for path in partitions:
            undo.callback(Backing.open(path, "r0").close)
    other = image.with_name("other.img")
    other.write_bytes(bytes(2 * MIB))
    with contextlib.ExitStack() as undo:
        for device in [loop(undo, other, f"--offset={at}", "--sizelimit=1M") for at in (0, MIB)]:
            undo.callback(Backing.open(device, "r0").close)


def test_qemu_can_read_an_open_backing_but_not_write_it(image):
    def qemu(*options):
        return subprocess.run(["qemu-io", "-f", "raw", *options, image], capture_output=True)

    with contextlib.closing(Backing.open(str(image), "r0")):
        assert qemu("-c", "write 0 4096").returncode != 0
        assert qemu("-r", "-c", "read -P 0 0 4096").returncode == 0
    assert qemu("-c", "write 0 4096").returncode == 0


def test_the_lock_that_udev_takes_to_probe_a_disk_is_waited_for(image, tmp_path):
    with loop_device_on(image) as device, open(device, "rb") as udev:
        fcntl.flock(udev, fcntl.LOCK_SH)
        probe = threading.Timer(0.3, fcntl.flock, (udev, fcntl.LOCK_UN))
        probe.start()
        try:
            arguments = (str(tmp_path), "r0", SIZE_BYTES, device, (), lambda: 1)
            adopt_replica(*arguments, discard=False).close()
        finally:
            probe.join()


def test_a_lock_that_stays_is_refused(image, monkeypatch):
    monkeypatch.setattr(backing_module, "LOCK_WAIT_S", 0.05)
    with image.open("rb") as other:
        fcntl.flock(other, fcntl.LOCK_SH)
        with pytest.raises(Refused) as caught:
            Backing.open(str(image), "r0")
    assert caught.value.code == "BACKING_IN_USE"


@pytest.mark.parametrize(
    ("command", "is_lost"),
    [("cp -a disk new && mv new disk", True), ("rm disk", True), ("mv disk away", False)],
)
def test_a_backing_file_that_loses_its_name_while_open_is_noticed(tmp_path, command, is_lost):
    (tmp_path / "disk").write_bytes(bytes(MIB))
    with contextlib.closing(Backing.open(str(tmp_path / "disk"), "r0")) as backing:
        backing.refuse_if_disturbed()
        subprocess.run(command, shell=True, cwd=tmp_path, check=True)
        with pytest.raises(DataGone) if is_lost else contextlib.nullcontext():
            backing.refuse_if_disturbed()
