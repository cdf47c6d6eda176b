"""A container's snapshot or template, which Proxmox mounts without replaying its journal."""

import contextlib
import fcntl
import os
import signal
import subprocess
from dataclasses import replace

import pytest

from repl.attach.registry import Folder
from tests.e2e.proxmox.scene import refusal
from tests.support.daemon import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

FIFREEZE = 0xC0045877
FITHAW = 0xC0045878


@pytest.fixture
def disk(site, alpha):
    name = alpha.alloc(site.new_guest(), 32 << 10)
    subprocess.run(["mkfs.ext4", "-q", alpha.activate(name)], check=True)
    return name


@contextlib.contextmanager
def running_container(alpha, disk, folder):
    """Mount the disk, sync the new file `invoice`, and yield the open root folder.

    As with a real container, no path on the host leads to the mount.
    """
    (device,) = replace(alpha, caller="lxc").on_storage("mount", disk, None, os.devnull)
    subprocess.run(["mount", device, folder], check=True)
    root = os.open(folder, os.O_RDONLY)
    try:
        subprocess.run(["umount", "--lazy", folder], check=True)
        assert os.fstat(root).st_dev == os.stat(device).st_rdev
        os.close(os.open("invoice", os.O_CREAT, dir_fd=root))
        os.fsync(root)
        yield root
    finally:
        os.close(root)


def take_snapshot(alpha, disk, root):
    """Take the snapshot `vzdump` as Proxmox does, which only warns if the freeze fails."""
    with contextlib.suppress(OSError):
        fcntl.ioctl(root, FIFREEZE)
    try:
        alpha.on_disk("volume_snapshot", disk, "vzdump")
    finally:
        with contextlib.suppress(OSError):
            fcntl.ioctl(root, FITHAW)


def files_of(alpha, disk, snapshot, folder, options="ro,noload"):
    (device,) = replace(alpha, caller="vzdump").on_storage("mount", disk, snapshot, os.devnull)
    subprocess.run(["mount", "-o", options, device, folder], check=True)
    try:
        return [each.name for each in folder.iterdir()]
    finally:
        subprocess.run(["umount", folder], check=True)


def kill_monitor(site, disk):
    record = Folder(site.nodes["alpha"].folder, disk).load()
    record.guardian.signal(signal.SIGKILL)
    wait_for(lambda: not record.program.alive)


def test_a_running_containers_backup_has_its_synced_files(alpha, disk, tmp_path):
    with running_container(alpha, disk, tmp_path) as root:
        take_snapshot(alpha, disk, root)
    assert "invoice" in files_of(alpha, disk, "vzdump", tmp_path)


def test_a_backup_does_not_omit_the_synced_files_of_a_failed_device(site, alpha, disk, tmp_path):
    with running_container(alpha, disk, tmp_path) as root:
        kill_monitor(site, disk)
        take_snapshot(alpha, disk, root)
    assert refusal(files_of, alpha, disk, "vzdump", tmp_path).code == "ATTACH_IMPOSSIBLE"


@pytest.fixture
def crashed(site, alpha, disk, tmp_path):
    """The disk of a container that has stopped after the failure of its device."""
    with running_container(alpha, disk, tmp_path):
        kill_monitor(site, disk)
    return disk


def test_nor_does_the_copy_of_a_template(alpha, crashed, tmp_path):
    base = alpha.make_base(crashed)
    assert refusal(files_of, alpha, base, None, tmp_path).code == "ATTACH_IMPOSSIBLE"


def test_a_linked_clone_of_such_a_template_has_the_files(site, alpha, crashed, tmp_path):
    clone = alpha.clone(alpha.make_base(crashed), site.new_guest())
    assert "invoice" in files_of(alpha, clone, None, tmp_path, options="rw")


def test_a_backup_has_the_files_after_the_containers_next_start(alpha, crashed, tmp_path):
    files_of(alpha, crashed, None, tmp_path, options="rw")
    alpha.on_disk("volume_snapshot", crashed, "vzdump")
    assert "invoice" in files_of(alpha, crashed, "vzdump", tmp_path)
