"""A container's disk that Proxmox has mounted on the host, as for `pct mount` or a restore."""

import contextlib
import os
import signal
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from repl.attach.host.host import Host
from repl.attach.registry import Folder
from tests.e2e.proxmox.scene import end_hold, refusal
from tests.support.daemon import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def mount(alpha, disk, folder):
    (device,) = replace(alpha, caller="lxc").on_storage("mount", disk, None, os.devnull)
    subprocess.run(["mount", device, folder], check=True)


@pytest.fixture
def disk(site, alpha, tmp_path, request):
    """A disk that is mounted on `tmp_path`, and has the synced file `invoice`."""
    kind = getattr(request, "param", "ext4")
    name = alpha.alloc(site.new_guest(), {"ext4": 32 << 10, "xfs": 320 << 10}[kind])
    subprocess.run([f"mkfs.{kind}", "-q", alpha.activate(name)], check=True)
    mount(alpha, name, tmp_path)
    try:
        (tmp_path / "invoice").touch()
        subprocess.run(["sync", "--file-system", tmp_path], check=True)
        yield name
    finally:
        subprocess.run(["umount", "--quiet", tmp_path], check=False)


def monitor_of(site, disk):
    return Folder(site.nodes["alpha"].folder, disk).load().guardian


def lose_hold(site, disk):
    monitor = monitor_of(site, disk)
    end_hold(site, disk)
    wait_for(lambda: not monitor.alive)


def detach_all(site, disk):
    site.nodes["alpha"].ctl("detach-all")


def clear_killed_monitor(site, disk):
    monitor = monitor_of(site, disk)
    monitor.signal(signal.SIGKILL)
    wait_for(lambda: not monitor.alive)
    site.storage("alpha").activate(disk)


@pytest.mark.parametrize("end_device", [lose_hold, detach_all, clear_killed_monitor])
def test_a_write_does_not_land_in_the_bare_directory(site, disk, tmp_path, end_device):
    end_device(site, disk)
    with pytest.raises(OSError, match=r"Input/output error|Read-only file system"):
        (tmp_path / "order").touch()


def test_a_copy_of_its_files_does_not_succeed_empty(site, disk, tmp_path):
    lose_hold(site, disk)
    assert subprocess.run(["tar", "-C", tmp_path, "-c", "."], capture_output=True).returncode


def test_a_start_says_that_the_failed_mount_has_to_go(site, alpha, disk):
    lose_hold(site, disk)
    assert "pct unmount" in str(refusal(alpha.activate, disk))


def test_the_disk_works_again_after_its_unmount(site, alpha, disk, tmp_path):
    lose_hold(site, disk)
    subprocess.run(["umount", "-d", tmp_path], check=True)
    mount(alpha, disk, tmp_path)
    assert (tmp_path / "invoice").exists()


@pytest.fixture
def uncovered(site, disk, tmp_path):
    """The folder of a disk that has failed under another mount, which is gone again."""
    subprocess.run(["mount", "-t", "tmpfs", "none", tmp_path], check=True)
    try:
        lose_hold(site, disk)
    finally:
        subprocess.run(["umount", tmp_path], check=True)
    return tmp_path


def test_a_disk_that_has_failed_under_another_mount_serves_no_cached_file(uncovered):
    with pytest.raises(OSError, match="Input/output error"):
        (uncovered / "invoice").read_bytes()


@pytest.fixture
def container(disk, tmp_path):
    """The working directory of a process that alone has the disk mounted, under another mount."""
    script = 'mount -t tmpfs none "$PWD" && echo ready && read line'
    command = ["unshare", "--mount", "sh", "-c", script]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=tmp_path, **pipes) as process:
        assert process.stdout.readline()
        subprocess.run(["umount", tmp_path], check=True)
        yield Path(f"/proc/{process.pid}/cwd")


def test_nor_does_one_that_is_hidden_in_another_namespace(site, disk, container):
    lose_hold(site, disk)
    with pytest.raises(OSError, match="Input/output error"):
        (container / "invoice").read_bytes()


def test_nor_does_one_that_was_unmounted_lazily(site, disk, tmp_path):
    with (tmp_path / "order").open("w+b", buffering=0) as file:
        file.write(b"outdated")
        subprocess.run(["umount", "--lazy", tmp_path], check=True)
        lose_hold(site, disk)
        with pytest.raises(OSError, match="Input/output error"):
            os.pread(file.fileno(), 8, 0)


@contextlib.contextmanager
def mounted_image(image, folder):
    """Mount a new image, and yield a descriptor of a cached file in it."""
    subprocess.run(["mkfs.ext4", "-q", image, "8M"], check=True)
    subprocess.run(["mount", "-o", "loop", image, folder], check=True)
    try:
        with (folder / "order").open("w+b", buffering=0) as file:
            file.write(b"cached")
            yield file.fileno()
    finally:
        subprocess.run(["umount", "--quiet", folder], check=False)


@pytest.mark.parametrize("name", ["image", "repl-data.img"])
def test_nor_does_an_image_on_such_a_disk(site, disk, tmp_path, tmp_path_factory, name):
    with mounted_image(tmp_path / name, tmp_path_factory.mktemp("inner")) as file:
        subprocess.run(["umount", "--lazy", tmp_path], check=True)
        lose_hold(site, disk)
        with pytest.raises(OSError, match="Input/output error"):
            os.pread(file, 6, 0)


@pytest.mark.parametrize("disk", ["xfs"], indirect=True)
def test_nor_does_an_image_on_an_xfs_that_has_failed_first(site, disk, tmp_path, tmp_path_factory):
    with mounted_image(tmp_path / "image", tmp_path_factory.mktemp("inner")) as file:
        host = Host()
        host.shut_down(next(each for each in host.mounts() if each.point == str(tmp_path)))
        subprocess.run(["umount", "--lazy", tmp_path], check=True)
        lose_hold(site, disk)
        with pytest.raises(OSError, match="Input/output error"):
            os.pread(file, 6, 0)


def test_an_image_that_has_got_a_path_of_such_a_disk_is_not_harmed(
    site, disk, tmp_path, tmp_path_factory
):
    with (tmp_path / "invoice").open():
        subprocess.run(["umount", "--lazy", tmp_path], check=True)
        with mounted_image(tmp_path / "image", tmp_path_factory.mktemp("inner")) as file:
            lose_hold(site, disk)
            assert os.pread(file, 6, 0) == b"cached"
