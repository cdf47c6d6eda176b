"""A task that copies data into a disk, as a full clone, a move or an import does."""

import contextlib
import os
import random
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from repl.attach.drivers.loop_device import binding_of, set_autoclear
from repl.attach.registry import ATTEMPT_SIGNAL, FORCE_SIGNAL, Folder, Phase
from repl.node.supervisor.attachment_status import device_record
from tests.e2e.proxmox.scene import (
    end_hold,
    import_disk,
    opened,
    paused_at,
    read,
    refusal,
    running_site,
    write,
)
from tests.support.daemon import MIB, wait_for
from tests.support.proxmox import PluginError, TaskEnded

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

DATA = random.Random(0).randbytes(4 * MIB)
#: Time for a task to reach its end, unless it waits for another.
HEAD_START_S = 8


@pytest.fixture
def disk(site):
    """The name of a disk that does not exist yet."""
    return f"vm-{site.new_guest()}-disk-0"


@contextlib.contextmanager
def copying(storage, disk, next_method="volume_size_info", *, has_returned=False):
    """Have a task create and activate the disk, and call `next_method` after the block.

    has_returned: the function of Proxmox that has made the first two calls ends before the block.
    """
    fifo = storage.lock_folder / f"{disk}.fifo"
    os.mkfifo(fifo)
    names = [storage.name, storage.config]
    guest = disk.split("-")[1]
    next_names = names[::-1] if next_method == "volume_size_info" else names
    next_step = "return" if next_method == "return" else [next_method, *next_names, disk]
    ending = ["return"] if has_returned else []
    steps = [["activate_volume", *names, disk], *ending, str(fifo), next_step]
    creation = ("alloc_image", guest, "raw", disk, len(DATA) // 1024)
    with ThreadPoolExecutor(1) as thread:
        task = thread.submit(storage.on_storage, *creation, then=steps)
        with fifo.open("w"):
            yield storage.path(disk)
        task.result()


def convert(site, device):
    """Copy as Proxmox does, which is without a flush."""
    image = site.nodes.folder / "source.raw"
    image.write_bytes(DATA)
    subprocess.run(["qemu-img", "convert", "-n", "-f", "raw", image, device], check=True)


@pytest.mark.parametrize("process", ["worker", "priv"])
def test_a_task_goes_on_only_when_its_copy_no_longer_depends_on_its_node(
    site, alpha, disk, process
):
    with contextlib.ExitStack() as stack:
        with copying(replace(alpha, process=process), disk) as device:
            # A reader, such as udev, prevents the write-back at the last close.
            stack.enter_context(device.open("rb"))
            convert(site, device)
        Folder(site.nodes["alpha"].folder, disk).load().guardian.signal(signal.SIGKILL)
    assert alpha.activate(disk).read_bytes() == DATA


@pytest.mark.parametrize(
    ("process", "next_method"),
    [
        ("worker", "volume_size_info"),
        ("worker", "activate_volume"),
        ("worker", "create_base"),
        ("worker", "return"),
        ("cli", "deactivate_volume"),
    ],
)
def test_a_task_ends_if_its_copy_is_lost(site, alpha, disk, process, next_method):
    def task():
        with copying(replace(alpha, process=process), disk, next_method) as device:
            convert(site, device)
            end_hold(site, disk)

    with pytest.raises(TaskEnded, match="WRITES_LOST"):
        task()


@pytest.mark.parametrize("next_method", ["volume_size_info", "deactivate_volume"])
def test_a_synchronous_request_ends_if_its_copy_is_lost(site, alpha, disk, next_method):
    def request():
        with copying(replace(alpha, process="priv"), disk, next_method) as device, device.open():
            convert(site, device)
            site.nodes["alpha"].ctl_ok("detach", disk, "--force")

    with pytest.raises(TaskEnded, match="WRITES_LOST"):
        request()


def test_it_does_so_even_if_another_program_has_the_disk_open_for_writing(site, alpha, disk):
    def task():
        with contextlib.ExitStack() as program, copying(alpha, disk) as device:
            program.enter_context(opened(device))
            convert(site, device)
            end_hold(site, disk)

    with pytest.raises(TaskEnded, match="WRITES_LOST"):
        task()


def test_a_task_ends_if_its_copy_is_lost_with_the_daemon():
    def task(site):
        disk = f"vm-{site.new_guest()}-disk-0"
        with copying(site.storage("alpha"), disk, "return") as device:
            convert(site, device)
            site.nodes["alpha"].ctl_ok("detach", disk, "--force")
            site.nodes["alpha"].stop()

    with running_site(2) as own_site, pytest.raises(TaskEnded, match="WRITES_LOST"):
        task(own_site)


def save_ram_in_vain(site, storage, lock, name, next_method):
    """Have a task save a guest's RAM as QEMU does, without a flush, to a device that fails."""
    guest = site.new_guest()
    site.place(guest, "alpha", lock=lock)
    disk = f"vm-{guest}-state-{name}"
    with copying(storage, disk, next_method) as device, device.open("r+b", buffering=0) as state:
        state.write(DATA)
        end_hold(site, disk)
        wait_for(lambda: not device.exists())


@pytest.mark.parametrize(
    ("lock", "name", "next_method", "advice"),
    [
        ("snapshot", "monday", "deactivate_volume", r"qm delsnapshot \d+ monday"),
        ("suspending", "suspend-2027-01-04", "return", r"qm set \d+ --delete vmstate"),
    ],
)
def test_a_task_ends_if_the_saved_ram_is_lost(site, alpha, lock, name, next_method, advice):
    with pytest.raises(TaskEnded, match=f"{advice}.*WRITES_LOST"):
        save_ram_in_vain(site, alpha, lock, name, next_method)


def test_it_does_so_even_if_qemu_has_yet_to_close_that_ram(site, alpha):
    guest = site.new_guest()
    site.place(guest, "alpha", lock="suspending")
    site.run_as_qemu(guest)
    disk = f"vm-{guest}-state-suspend-2027-01-04"

    def task():
        with contextlib.ExitStack() as qemu, copying(alpha, disk, "return") as device:
            qemu.enter_context(device.open("r+b", buffering=0)).write(DATA)
            end_hold(site, disk)

    with pytest.raises(TaskEnded, match="WRITES_LOST"):
        task()


def test_a_snapshots_task_does_not_end_while_its_guest_is_paused(site, alpha):
    save_ram_in_vain(site, alpha, "snapshot", "monday", "return")


def test_the_cleanup_after_qemus_exit_does_not_disturb_a_hibernation(site, alpha):
    guest = site.new_guest()
    site.place(guest, "alpha", lock="suspending")
    disk = f"vm-{guest}-state-suspend-2027-01-04"
    with copying(alpha, disk, "return") as device:
        convert(site, device)
        alpha.deactivate(disk)
    site.place(guest, "beta", lock="suspended")
    assert site.storage("beta").activate(disk).read_bytes() == DATA


def test_a_guest_resumes_only_when_its_ram_can_be_deleted(site, alpha):
    guest = site.new_guest()
    site.place(guest, "alpha", lock="suspending")
    disk = f"vm-{guest}-state-suspend-2027-01-04"

    def resume():
        alpha.activate(disk)
        alpha.deactivate(disk)
        alpha.free(disk)

    with ThreadPoolExecutor(1) as thread:
        with copying(alpha, disk, "return"):
            site.place(guest, "alpha", lock="suspended")
            start = thread.submit(resume)
            wait([start], timeout=HEAD_START_S)
        start.result()
    assert not alpha.sizes(guest)


@pytest.fixture
def unflushed(site, alpha):
    """A hibernating guest, whose `drive` has cache=unsafe, and writes in the page cache."""
    guest = site.new_guest()
    disk = alpha.alloc(guest)
    site.place(guest, "alpha", lock="suspending", config=f"scsi0: repl:{disk},cache=unsafe\n")
    with alpha.activate(disk).open("r+b", buffering=0) as drive:
        drive.write(DATA)
        ram = f"vm-{guest}-state-suspend-2027-01-04"
        yield SimpleNamespace(guest=guest, disk=disk, drive=drive, ram=ram)


def fail_device(site, disk):
    """Kill the monitor of a device that stays open. Its node keeps the hold."""
    record = attachment_of(site, disk).load()
    if record.way != "fuse":
        pytest.skip("an nbd device outlives its monitor")
    record.guardian.signal(signal.SIGKILL)
    wait_for(lambda: not record.program.alive)


def test_a_guest_whose_disk_has_lost_only_its_monitor_cannot_hibernate(site, alpha, unflushed):
    fail_device(site, unflushed.disk)
    with pytest.raises(PluginError, match="HOLD_LOST"):
        alpha.alloc(unflushed.guest, name=unflushed.ram)


@pytest.mark.parametrize("fault", [fail_device, end_hold])
def test_a_hibernation_ends_if_writes_that_qemu_never_flushes_are_lost(
    site, alpha, unflushed, fault
):
    def task():
        with copying(alpha, unflushed.ram, "return"):
            os.pwrite(unflushed.drive.fileno(), b"acknowledged", 0)
            fault(site, unflushed.disk)

    with pytest.raises(TaskEnded, match=r"--delete vmstate.*WRITES_LOST"):
        task()


def test_otherwise_the_volume_has_those_writes(site, alpha, unflushed):
    with copying(alpha, unflushed.ram, "return"):
        pass
    fail_device(site, unflushed.disk)
    unflushed.drive.close()
    wait_for(lambda: not device_record(site.nodes["alpha"].folder, unflushed.disk))
    assert alpha.activate(unflushed.disk).read_bytes() == DATA


def test_the_cleanup_of_such_a_disk_does_not_disturb_the_hibernation(site, alpha, unflushed):
    with copying(alpha, unflushed.ram, "return"):
        unflushed.drive.close()
        alpha.deactivate(unflushed.disk)
    site.proxmox.guests[unflushed.guest].update(node="beta", lock="suspended")
    assert site.storage("beta").activate(unflushed.disk).read_bytes() == DATA


def test_a_hibernation_fails_if_such_a_device_is_replaced_before_it_is_watched(
    site, alpha, unflushed, tmp_path
):
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    creation = ("alloc_image", unflushed.guest, "raw", unflushed.ram, 4096)
    steps = [str(fifo), ["activate_volume", alpha.name, alpha.config, unflushed.ram], "return"]
    with ThreadPoolExecutor(1) as thread:
        task = thread.submit(alpha.on_storage, *creation, then=steps)
        with paused_at(fifo):
            fail_device(site, unflushed.disk)
            site.nodes["alpha"].ctl_ok("attach", unflushed.disk, "--no-partitions", "--hold")
        assert refusal(task.result).code == "HOLD_LOST"


def end_monitor(site, disk):
    """Send SIGTERM to the monitor. Its device loses its link, and works until it is closed."""
    attachment = attachment_of(site, disk)
    attachment.load().guardian.signal(signal.SIGTERM)
    wait_for(lambda: attachment.load().phase is Phase.ENDING)


def force_detach(site, disk):
    site.nodes["alpha"].ctl_ok("detach", disk, "--force")


@pytest.mark.parametrize("fault", [end_monitor, force_detach, end_hold])
def test_no_snapshot_lacks_writes_that_qemu_never_flushes(site, alpha, unflushed, fault):
    fault(site, unflushed.disk)
    unflushed.drive.seek(0)
    unflushed.drive.write(b"acknowledged")
    error = refusal(alpha.on_disk, "volume_snapshot", unflushed.disk, "monday")
    assert error.code == "SNAPSHOT_FAILED"
    assert site.snapshots(unflushed.disk) == []


def test_otherwise_a_snapshot_has_those_writes(alpha, unflushed):
    alpha.on_disk("volume_snapshot", unflushed.disk, "monday")
    assert alpha.activate(unflushed.disk, "monday").read_bytes() == DATA


def test_a_guest_cannot_hibernate_if_a_device_that_waits_for_its_close_has_no_hold(
    site, alpha, unflushed
):
    end_monitor(site, unflushed.disk)
    monitor = attachment_of(site, unflushed.disk).load().guardian
    monitor.signal(signal.SIGSTOP)
    try:
        end_hold(site, unflushed.disk)
        error = refusal(alpha.alloc, unflushed.guest, name=unflushed.ram)
    finally:
        monitor.signal(signal.SIGCONT)
    assert error.code == "HOLD_LOST"


def move_live_in_vain(site, storage, drives):
    """Have a task move a running guest's disk to a device that fails."""
    guest = site.new_guest()
    site.place(guest, "alpha", config=drives)
    site.run_as_qemu(guest)
    disk = f"vm-{guest}-disk-0"
    with contextlib.ExitStack() as qemu, copying(storage, disk) as device:
        qemu.enter_context(opened(device))
        end_hold(site, disk)
        wait_for(lambda: not device.exists())


@pytest.mark.parametrize("size", ["4M", "2M"])
@pytest.mark.parametrize("other", ["", "scsi1: local:swap,cache=unsafe,size=1G\n"])
def test_a_live_move_is_recorded_although_its_disk_has_failed_since(site, alpha, size, other):
    site.proxmox.volume_bytes = {"local:root": len(DATA), "local:swap": 1024 * MIB}
    move_live_in_vain(site, alpha, f"scsi0: local:root,cache=writeback,size={size}\n{other}")


@pytest.mark.parametrize("known", [{"local:data": len(DATA)}, {}])
def test_a_live_move_ends_if_another_drive_has_the_size_that_its_source_has_grown_to(
    site, alpha, known
):
    site.proxmox.volume_bytes = {"local:root": len(DATA), **known}
    drives = "scsi0: local:root,size=4M\nscsi1: local:data,cache=unsafe,size=2M\n"
    with pytest.raises(TaskEnded, match="WRITES_LOST"):
        move_live_in_vain(site, alpha, drives)


@pytest.mark.parametrize("source", ["local:root,size=4M", "nfs:root,size=4M", "local:root,size=2M"])
def test_a_live_move_ends_if_qemu_has_never_flushed_its_lost_copy(site, alpha, source):
    with pytest.raises(TaskEnded, match="WRITES_LOST"):
        move_live_in_vain(site, alpha, f"scsi0: {source},cache=unsafe\n")


def restore_live_in_vain(site, storage, lock):
    """Have QEMU fill a running guest's disk without a flush, on a device that has failed."""
    guest = site.new_guest()
    disk = f"vm-{guest}-disk-0"
    site.place(guest, "alpha", lock=lock, config=f"scsi0: repl:{disk},cache=writeback,size=4M\n")
    site.run_as_qemu(guest)
    with contextlib.ExitStack() as qemu, copying(storage, disk, "return") as device:
        drive = qemu.enter_context(device.open("r+b", buffering=0))
        end_hold(site, disk)
        wait_for(lambda: not device.exists())
        assert drive.write(DATA) == len(DATA)


@pytest.mark.parametrize("lock", ["create", "import"])
def test_a_live_restore_or_import_ends_if_its_copy_is_lost(site, alpha, lock):
    with pytest.raises(TaskEnded, match="WRITES_LOST"):
        restore_live_in_vain(site, alpha, lock)


def start_as_target(site, storage, drives, size_kib=4096):
    """Have a live migration create and activate a disk, which `drives` can name as NEW."""
    guest = site.new_guest()
    disk = f"vm-{guest}-disk-0"
    site.place(guest, "beta", lock="migrate", config=drives.replace("NEW", f"repl:{disk}"))
    creation = ("alloc_image", guest, "raw", disk, size_kib)
    activation = ["activate_volume", storage.name, storage.config, disk]
    # From another cluster, the configuration has the new disk, and Proxmox names no source.
    source = "" if "NEW" in drives else "beta"
    storage.on_storage(*creation, migrated_from=source, then=[activation])


@pytest.mark.parametrize(
    "drives",
    [
        "scsi0: local:root,cache=unsafe,size=4M\n",
        "scsi0: local:root,size=4M\nvirtio1: local:swap,cache=unsafe,size=4096K\n",
        "scsi0: NEW,cache=unsafe,size=4M\n",
    ],
)
def test_a_live_migration_does_not_copy_a_drive_that_qemu_never_flushes(site, alpha, drives):
    with pytest.raises(PluginError, match="cache=unsafe"):
        start_as_target(site, alpha, drives)


@pytest.mark.parametrize(
    "other",
    [
        "scsi1: local:swap,cache=unsafe,size=1G",
        "scsi1: nfs:swap,cache=unsafe,size=4M",
        "ide2: local:iso/tools.iso,cache=unsafe,media=cdrom,size=4M",
        "[PENDING]\nscsi0: local:root,cache=unsafe,size=4M",
    ],
)
def test_a_live_migration_copies_a_drive_whatever_mode_another_has(site, alpha, other):
    start_as_target(site, alpha, f"scsi0: local:root,size=4M\n{other}\n")


def test_a_live_migration_copies_an_efi_disk_whose_size_is_rounded(site, alpha):
    drives = "efidisk0: local:efi,size=528K\nscsi0: local:swap,cache=unsafe,size=1G\n"
    start_as_target(site, alpha, drives, size_kib=528)


def test_a_migration_from_another_cluster_goes_by_the_disks_own_drive(site, alpha):
    start_as_target(site, alpha, "scsi0: NEW,size=4M\nscsi1: local:swap,cache=unsafe,size=4M\n")


def test_a_stopped_guests_migration_imports_a_disk_with_any_cache_mode(site, alpha, tmp_path):
    guest = site.new_guest()
    disk = f"vm-{guest}-disk-0"
    site.place(guest, "beta", lock="migrate", config=f"scsi0: local:{disk},cache=unsafe\n")
    path = tmp_path / "stream"
    path.write_bytes(len(DATA).to_bytes(8, "little") + DATA)
    assert import_disk(alpha, path, disk) == f"repl:{disk}"


def test_a_live_clone_ends_if_a_disk_is_lost_while_the_next_is_copied(site, alpha):
    guest = site.new_guest()
    site.place(guest, "alpha", lock="clone")
    disk = f"vm-{guest}-disk-0"
    first_copy, next_copy = (alpha.lock_folder / f"{disk}.{each}.fifo" for each in (1, 2))
    os.mkfifo(first_copy)
    os.mkfifo(next_copy)
    activation = ["activate_volume", alpha.name, alpha.config, disk]
    size_query = ["volume_size_info", alpha.config, alpha.name, disk]
    steps = [activation, str(first_copy), size_query, str(next_copy), "return"]
    with ThreadPoolExecutor(1) as thread, contextlib.ExitStack() as qemu:
        task = thread.submit(alpha.on_storage, "alloc_image", guest, "raw", disk, 4096, then=steps)
        with first_copy.open("w"):
            device = alpha.path(disk)
            qemu.enter_context(opened(device))
        with next_copy.open("w"):
            end_hold(site, disk)
            wait_for(lambda: not device.exists())
            qemu.close()
    with pytest.raises(TaskEnded, match="WRITES_LOST"):
        task.result()


@pytest.mark.parametrize("next_method", ["deactivate_volume", "free_image"])
def test_the_task_itself_does_not_keep_its_disk_in_use(site, alpha, disk, next_method):
    with copying(alpha, disk, next_method) as device:
        convert(site, device)
    assert not device.exists()


def test_pvedaemon_does_not_keep_a_disk_open_that_it_has_created(alpha, disk):
    with copying(replace(alpha, process="priv"), disk, "return") as device:
        alpha.deactivate(disk)
        assert not device.exists()


def test_pvedaemon_leaves_a_disk_alone_that_an_earlier_request_has_created(alpha, disk):
    with copying(replace(alpha, process="priv"), disk, has_returned=True):
        alpha.deactivate(disk)


@contextlib.contextmanager
def rewriting(storage, disk, first_method, *next_methods):
    """Have a task call `first_method` for an existing disk, and the others after the block."""
    fifo = storage.lock_folder / f"{disk}.fifo"
    os.mkfifo(fifo)
    steps = [[each, storage.name, storage.config, disk] for each in next_methods]
    with ThreadPoolExecutor(1) as thread:
        task = thread.submit(storage.on_storage, first_method, disk, then=[str(fifo), *steps])
        with fifo.open("w"):
            yield storage.path(disk)
        task.result()


@pytest.fixture
def cloud_init(site, alpha):
    guest = site.new_guest()
    return alpha.alloc(guest, name=f"vm-{guest}-cloudinit")


def test_a_guest_does_not_start_if_its_new_cloud_init_image_is_lost(site, alpha, cloud_init):
    def start():
        with (
            rewriting(alpha, cloud_init, "activate_volume", "activate_volume") as device,
            device.open("r+b", buffering=0) as image,
        ):
            end_hold(site, cloud_init)
            wait_for(lambda: not device.exists())
            image.write(DATA)

    with pytest.raises(PluginError, match="WRITES_LOST"):
        start()


def test_a_guest_starts_with_its_new_cloud_init_image(site, alpha, cloud_init):
    with rewriting(alpha, cloud_init, "activate_volume", "activate_volume") as device:
        convert(site, device)
    assert device.read_bytes() == DATA


def test_another_task_may_deactivate_a_cloud_init_disk_first(alpha, cloud_init):
    with rewriting(alpha, cloud_init, "activate_volume", "deactivate_volume", "activate_volume"):
        alpha.deactivate(cloud_init)


def test_a_containers_restore_into_an_existing_disk_fails_if_its_files_are_lost(
    site, alpha, tmp_path
):
    disk = alpha.alloc(site.new_guest(), 32 << 10)
    subprocess.run(["mkfs.ext4", "-q", alpha.activate(disk)], check=True)

    def restore():
        with rewriting(alpha, disk, "map_volume", "deactivate_volume") as device:
            subprocess.run(["mount", device, tmp_path], check=True)
            (tmp_path / "file").write_bytes(DATA)
            site.nodes["alpha"].ctl_ok("detach", disk, "--force")
            subprocess.run(["umount", "-d", tmp_path], check=True)

    with pytest.raises(PluginError, match="WRITES_LOST"):
        restore()
    assert site.holders(disk) == []


@pytest.mark.parametrize("lock", ["", "backup", "migrate"])
def test_such_a_restore_succeeds_on_a_device_that_works(site, alpha, tmp_path, lock):
    guest = site.new_guest()
    disk = alpha.alloc(guest, 32 << 10)
    subprocess.run(["mkfs.ext4", "-q", alpha.activate(disk)], check=True)
    site.place(guest, "alpha", lock=lock, kind="lxc")
    with rewriting(alpha, disk, "map_volume", "deactivate_volume") as device:
        subprocess.run(["mount", device, tmp_path], check=True)
        (tmp_path / "file").write_bytes(DATA)
        subprocess.run(["umount", "-d", tmp_path], check=True)
    assert site.holders(disk) == []


def test_a_backup_does_not_keep_a_disk_open_that_it_has_mapped(site, alpha):
    guest = site.new_guest()
    disk = alpha.alloc(guest)
    site.place(guest, "alpha", lock="backup", kind="lxc")
    with rewriting(replace(alpha, caller="vzdump"), disk, "map_volume"):
        site.nodes["alpha"].ctl_ok("detach", disk)


def test_such_a_restore_succeeds_although_another_task_has_deactivated_the_disk(site, alpha):
    disk = alpha.alloc(site.new_guest())
    with rewriting(alpha, disk, "map_volume", "deactivate_volume") as device:
        write(device, b"restored")
        alpha.deactivate(disk)
    assert site.holders(disk) == []


@contextlib.contextmanager
def cloning_container(site, storage, directory):
    """Have a container's linked clone mount its new disk. Proxmox calls the plugin no more."""
    template = storage.alloc(site.new_guest(), 32 << 10)
    subprocess.run(["mkfs.ext4", "-q", storage.activate(template)], check=True)
    guest = site.new_guest()
    disk = f"vm-{guest}-disk-0"
    site.place(guest, "alpha", lock="create", config=f"rootfs: repl:{disk},size=32M\n", kind="lxc")
    fifo = storage.lock_folder / f"{disk}.fifo"
    os.mkfifo(fifo)
    names = [storage.name, storage.config]
    steps = [["activate_volume", *names, disk], ["map_volume", *names, disk], str(fifo)]
    clone = ("clone_image", *names[::-1], storage.make_base(template), guest)
    with ThreadPoolExecutor(1) as thread:
        task = thread.submit(storage.call, *clone, then=steps)
        with fifo.open("w"):
            subprocess.run(["mount", storage.path(disk), directory], check=True)
            yield disk
        task.result()


def test_a_containers_clone_ends_if_the_reset_of_its_machine_id_is_lost(site, alpha, tmp_path):
    def clone():
        with cloning_container(site, alpha, tmp_path) as disk:
            (tmp_path / "machine-id").write_text("\n")
            site.nodes["alpha"].ctl_ok("detach", disk, "--force")
            subprocess.run(["umount", "-d", tmp_path], check=True)

    with pytest.raises(TaskEnded, match="WRITES_LOST"):
        clone()


def test_such_a_clone_succeeds_on_a_device_that_works(site, alpha, tmp_path):
    with cloning_container(site, alpha, tmp_path):
        (tmp_path / "machine-id").write_text("\n")
        subprocess.run(["umount", "-d", tmp_path], check=True)


def copy_succeeds(site, path):
    """Copy as Proxmox's restore of a tar archive does, or a script. That creates a missing file."""
    image = site.nodes.folder / "source.raw"
    image.write_bytes(DATA)
    return subprocess.run(["cp", image, path], capture_output=True, check=False).returncode == 0


def test_a_copy_to_the_path_of_a_disk_that_was_never_activated_fails(site, alpha):
    disk = alpha.alloc(site.new_guest())
    alpha.activate(alpha.alloc(site.new_guest()))
    assert not copy_succeeds(site, alpha.path(disk))


def test_a_copy_to_a_disks_path_fails_after_its_guest_has_stopped(site, alpha):
    disk = alpha.alloc(site.new_guest())
    path = alpha.activate(disk)
    alpha.deactivate(disk)
    assert not copy_succeeds(site, path)


def attachment_of(site, disk):
    return Folder(site.nodes["alpha"].folder, disk)


@pytest.fixture
def on_loop(site, alpha):
    """The record of an active disk with a filesystem, whose device is a loop device."""
    disk = alpha.alloc(site.new_guest(), 32 << 10)
    subprocess.run(["mkfs.ext4", "-q", alpha.activate(disk)], check=True)
    record = attachment_of(site, disk).load()
    if record.way != "fuse":
        pytest.skip("only a loop device is freed without its monitor")
    return record


def kill_monitor(record):
    record.guardian.signal(signal.SIGKILL)
    wait_for(lambda: binding_of(record.device) != record.mark)


def test_a_disks_path_does_not_lead_to_the_freed_device_of_a_killed_monitor(alpha, on_loop):
    kill_monitor(on_loop)
    assert not alpha.path(on_loop.volume).parent.exists()


def test_nor_does_its_link(site, on_loop):
    kill_monitor(on_loop)
    assert not attachment_of(site, on_loop.volume).link.is_symlink()


def test_ram_is_not_saved_if_a_disk_has_lost_its_monitor_and_its_hold(site, alpha, on_loop):
    guest = int(on_loop.volume.split("-")[1])
    site.place(guest, "alpha", config=f"scsi0: repl:{on_loop.volume}\n")
    kill_monitor(on_loop)
    end_hold(site, on_loop.volume)
    with pytest.raises(PluginError, match="HOLD_LOST"):
        alpha.alloc(guest, name=f"vm-{guest}-state-monday")


def mount_and_free(record, directory):
    """Unmount a device that no task has mapped, in the way that also frees a loop device."""
    subprocess.run(["mount", record.device, directory], check=True)
    subprocess.run(["umount", "-d", directory], check=True)
    wait_for(lambda: not record.program.alive)


def test_a_device_that_an_unmount_has_freed_has_not_failed(site, on_loop, tmp_path):
    mount_and_free(on_loop, tmp_path)
    wait_for(lambda: not on_loop.guardian.alive)
    assert not attachment_of(site, on_loop.volume).why_lost(on_loop.guardian)


@contextlib.contextmanager
def paused(process):
    process.signal(signal.SIGSTOP)
    try:
        yield
    except BaseException:
        process.signal(signal.SIGKILL)
        raise
    process.signal(signal.SIGCONT)


def pass_number_to(image, record, undo):
    """Make a freed device that of an image, as for a container on a directory storage."""
    if subprocess.run(["losetup", record.device, image], check=False).returncode:
        pytest.skip("another program has taken the device's number")
    descriptor = os.open(record.device, os.O_RDONLY)
    undo.callback(os.close, descriptor)
    set_autoclear(descriptor, True)


@pytest.mark.parametrize("is_forced", [False, True])
def test_a_slow_monitor_leaves_the_next_user_of_its_freed_device_alone(
    on_loop, tmp_path, is_forced
):
    image, directory = tmp_path / "other.raw", tmp_path / "other"
    directory.mkdir()
    subprocess.run(["mkfs.ext4", "-q", image, "32M"], check=True)
    with contextlib.ExitStack() as undo:
        with paused(on_loop.guardian):
            mount_and_free(on_loop, directory)
            pass_number_to(image, on_loop, undo)
            subprocess.run(["mount", on_loop.device, directory], check=True)
            undo.callback(subprocess.run, ["umount", directory], check=False)
            (directory / "file").write_bytes(DATA)
            if is_forced:
                on_loop.guardian.signal(on_loop.force_signal)
        wait_for(lambda: not on_loop.guardian.alive)
    file = subprocess.run(["debugfs", "-R", "cat file", image], capture_output=True, check=True)
    assert len(file.stdout) == len(DATA)


def test_an_activation_does_not_return_the_freed_device_of_a_slow_monitor(
    site, alpha, on_loop, tmp_path
):
    with ThreadPoolExecutor(1) as thread, paused(on_loop.guardian):
        mount_and_free(on_loop, tmp_path)
        start = thread.submit(alpha.activate, on_loop.volume)
        wait([start], timeout=HEAD_START_S)
    start.result()
    wait_for(lambda: not on_loop.guardian.alive)
    assert attachment_of(site, on_loop.volume).is_linked()


@pytest.fixture
def other_image(tmp_path):
    image = tmp_path / "other.raw"
    image.write_bytes(b"another guest's".ljust(MIB, b"\0"))
    return image


def number_to_mount(storage, disk):
    """Have a task map the disk, and return the device to which Proxmox resolves its path."""
    (device,) = storage.on_storage("map_volume", disk, None, overtaken_by="activate_volume")
    return Path(device)


def test_a_task_does_not_mount_the_freed_device_of_a_slow_relay(alpha, on_loop, other_image):
    backup = replace(alpha, caller="vzdump")
    with ThreadPoolExecutor(1) as thread, contextlib.ExitStack() as undo:
        with paused(on_loop.program):
            subprocess.run(["losetup", "--detach", on_loop.device], check=True)
            wait_for(lambda: binding_of(on_loop.device) != on_loop.mark)
            pass_number_to(other_image, on_loop, undo)
            task = thread.submit(number_to_mount, backup, on_loop.volume)
            wait([task], timeout=HEAD_START_S)
        assert read(task.result()) != b"another guest's"


def test_nor_a_device_that_was_freed_just_after_its_attach(alpha, on_loop, other_image, tmp_path):
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    slow_replctl = tmp_path / "replctl"
    slow_replctl.write_text(
        f'#!/bin/sh\n{alpha.programs}/replctl "$@"\n[ -p {fifo} ] && cat {fifo} && rm {fifo}\n'
    )
    slow_replctl.chmod(0o755)
    start = replace(alpha, programs=tmp_path, caller="lxc")
    with ThreadPoolExecutor(1) as thread, contextlib.ExitStack() as undo:
        with paused(on_loop.guardian):
            task = thread.submit(number_to_mount, start, on_loop.volume)
            with fifo.open("w"):
                subprocess.run(["losetup", "--detach", on_loop.device], check=True)
                wait_for(lambda: not on_loop.program.alive)
                pass_number_to(other_image, on_loop, undo)
            wait([task], timeout=HEAD_START_S)
        assert read(task.result()) != b"another guest's"


def test_an_earlier_unmount_does_not_free_the_device_that_a_backup_is_to_mount(
    alpha, on_loop, tmp_path
):
    with open(on_loop.device, "rb"):
        # This is `pct fstrim` beside a running container, which stops as its backup begins.
        subprocess.run(["mount", on_loop.device, tmp_path], check=True)
        subprocess.run(["umount", "-d", tmp_path], check=True)
        device = number_to_mount(replace(alpha, caller="vzdump"), on_loop.volume)
    assert binding_of(str(device)) == on_loop.mark


@contextlib.contextmanager
def after_an_unmount(record, image):
    """Mount and unmount a device under a slow monitor. If that frees it, give it to the image."""
    directory = image.with_suffix("")
    directory.mkdir()
    with contextlib.ExitStack() as undo, paused(record.guardian):
        subprocess.run(["mount", "-o", "ro,noload", record.device, directory], check=True)
        subprocess.run(["umount", "-d", directory], check=True)
        if binding_of(record.device) != record.mark:
            pass_number_to(image, record, undo)
        yield


@pytest.fixture
def mapped(alpha, on_loop):
    """The record of a disk on a loop device that an ended task has mapped for a container."""
    replace(alpha, caller="lxc").on_storage("map_volume", on_loop.volume, None)
    return on_loop


def test_an_earlier_path_does_not_lead_to_another_disk_after_an_unmount(alpha, mapped, other_image):
    path = alpha.path(mapped.volume)
    with after_an_unmount(mapped, other_image):
        write(path, b"overwritten")
    assert read(other_image) == b"another guest's"


def test_nor_after_a_deactivation_that_has_found_an_unseen_user(site, mapped, other_image):
    folder = attachment_of(site, mapped.volume)
    with open(mapped.device, "rb"):
        mapped.guardian.signal(ATTEMPT_SIGNAL)
        wait_for(lambda: folder.load().refusals)
    with after_an_unmount(mapped, other_image):
        assert read(folder.link) != b"another guest's"


def test_nor_does_the_path_of_a_snapshot(site, alpha, on_loop, other_image):
    alpha.on_disk("volume_snapshot", on_loop.volume, "vzdump")
    (path,) = alpha.on_storage("map_volume", on_loop.volume, "vzdump")
    with after_an_unmount(attachment_of(site, f"{on_loop.volume}@vzdump").load(), other_image):
        assert read(Path(path)) != b"another guest's"


@contextlib.contextmanager
def about_to_mount(storage, disk, snapshot=None):
    """Have a task resolve a disk's path to a device's number, and mount that after the block."""
    fifo = storage.lock_folder / f"{disk}.fifo"
    os.mkfifo(fifo)
    with ThreadPoolExecutor(1) as thread:
        task = thread.submit(storage.on_storage, "mount", disk, snapshot, str(fifo))
        with fifo.open("w"):
            yield
        task.result()


def frees_its_number_by_force(record):
    record.guardian.signal(FORCE_SIGNAL)
    wait_for(lambda: not record.guardian.alive)
    return binding_of(record.device) != record.mark


@pytest.mark.parametrize(("caller", "process"), [("vzdump", "worker"), ("lxc", "priv")])
def test_a_failed_device_keeps_its_number_until_proxmox_has_mounted_it(
    alpha, on_loop, caller, process
):
    with about_to_mount(replace(alpha, caller=caller, process=process), on_loop.volume):
        assert not frees_its_number_by_force(on_loop)


def test_so_does_that_of_a_snapshot(site, alpha, on_loop):
    alpha.on_disk("volume_snapshot", on_loop.volume, "vzdump")
    with about_to_mount(alpha, on_loop.volume, "vzdump"):
        assert not frees_its_number_by_force(attachment_of(site, f"{on_loop.volume}@vzdump").load())


def test_so_does_that_of_a_template(site, alpha, on_loop):
    with about_to_mount(alpha, alpha.make_base(on_loop.volume)):
        (folder,) = attachment_of(site, on_loop.volume).path.parent.glob(f"{on_loop.volume}@*")
        assert not frees_its_number_by_force(attachment_of(site, folder.name).load())


def test_a_backup_job_does_not_keep_the_device_open_after_its_mount(alpha, on_loop, tmp_path):
    fifo = tmp_path / "next-guest"
    os.mkfifo(fifo)
    job = replace(alpha, caller="vzdump")
    with ThreadPoolExecutor(1) as thread:
        thread.submit(job.on_storage, "mount", on_loop.volume, None, os.devnull, then=[str(fifo)])
        with fifo.open("w"):
            assert frees_its_number_by_force(on_loop)


def test_a_mapped_tpm_state_is_written_back_at_its_last_close(alpha, on_loop):
    (path,) = alpha.on_storage("map_volume", on_loop.volume, None)
    Path(path).write_bytes(DATA)
    kill_monitor(on_loop)
    assert alpha.activate(on_loop.volume).read_bytes().startswith(DATA)


def test_a_mapped_device_goes_at_its_deactivation(alpha, mapped):
    alpha.deactivate(mapped.volume)
    assert binding_of(mapped.device) != mapped.mark


@pytest.mark.parametrize("number", [signal.SIGKILL, FORCE_SIGNAL])
def test_a_mapped_device_goes_with_its_monitor(mapped, number):
    mapped.guardian.signal(number)
    wait_for(lambda: binding_of(mapped.device) != mapped.mark)


def test_a_monitor_that_is_killed_after_an_unmount_leaves_no_link(site, on_loop, tmp_path):
    with paused(on_loop.guardian):
        mount_and_free(on_loop, tmp_path)
        on_loop.guardian.signal(signal.SIGKILL)
    wait_for(lambda: not attachment_of(site, on_loop.volume).link.is_symlink())


def test_a_device_from_before_the_upgrade_still_goes_with_its_monitor(site, alpha, on_loop):
    attachment_of(site, on_loop.volume).guard.rmdir()
    with open(on_loop.device, "rb") as held_by_monitor:
        set_autoclear(held_by_monitor.fileno(), True)
        alpha.activate(on_loop.volume)
    wait_for(lambda: binding_of(on_loop.device) != on_loop.mark)


def test_a_disks_path_leads_to_a_device_that_was_attached_before_the_upgrade(site, alpha):
    disk = alpha.alloc(site.new_guest())
    device = alpha.activate(disk).resolve()
    attachment_of(site, disk).guard.rmdir()
    assert alpha.path(disk).samefile(device)


@pytest.mark.parametrize("is_plain", [True, False])
def test_proxmox_recognizes_a_disk_that_a_drive_names_by_its_path(site, alpha, is_plain):
    guest = site.new_guest()
    disk = alpha.alloc(guest)
    path = attachment_of(site, disk).link if is_plain else alpha.path(disk)
    site.place(guest, "alpha", config=f"scsi0: {path},size=4M\nunused0: repl:{disk}\n")
    assert alpha.call("is_volume_in_use", alpha.config, disk, alpha.name) == [str(path)]


def test_a_copy_to_a_templates_path_fails(site, alpha):
    template = alpha.make_base(alpha.alloc(site.new_guest()))
    alpha.activate(template)
    assert not copy_succeeds(site, alpha.path(template))
