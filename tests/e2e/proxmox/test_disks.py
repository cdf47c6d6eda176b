"""Creating, listing, growing, renaming, copying and deleting disks through the plugin."""

import os
import struct
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from repl.attach.host import stack
from tests.e2e.proxmox.scene import import_disk, kept_busy, opened, read, refusal, stream, write
from tests.support.attached import own_mounts
from tests.support.daemon import MIB, wait_for
from tests.support.listing import ctl, kept_by, listed

pytestmark = [pytest.mark.timeout(600)]


def test_a_disk_keeps_its_data_from_its_creation_through_a_rollback_to_its_deletion(site, alpha):
    guest = site.new_guest()
    alpha.on_storage("activate_storage", {})
    disk = alpha.alloc(guest, 8192)
    assert alpha.sizes(guest) == {f"vm-{guest}-disk-0": 8 * MIB}
    write(alpha.activate(disk), b"before")
    alpha.on_disk("volume_snapshot", disk, "first")
    write(alpha.path(disk), b"after")
    alpha.on_disk("volume_rollback_is_possible", disk, "first")
    alpha.on_disk("volume_snapshot_rollback", disk, "first")
    assert read(alpha.activate(disk)) == b"before"
    alpha.free(disk)
    assert alpha.sizes(guest) == {}


@pytest.mark.slow
@pytest.mark.parametrize(("size_kib", "size_bytes"), [(528, MIB), (1025, MIB + 4096)])
def test_a_size_is_rounded_up_no_further_than_needed(site, alpha, size_kib, size_bytes):
    disk = alpha.alloc(site.new_guest(), size_kib)
    assert alpha.on_disk("volume_size_info", disk, 5)[:2] == [size_bytes, "raw"]


@pytest.mark.slow
def test_a_new_disk_has_a_replica_on_its_node(site):
    disk = site.storage("gamma").alloc(site.new_guest("gamma"))
    assert listed(site.nodes["gamma"], disk)["primary"] == "gamma"


@pytest.mark.slow
def test_a_storage_can_ask_for_three_replicas(site, alpha):
    triple = replace(alpha, name="triple", options={"shared": 1, "repl-replicas": 3})
    disk = triple.alloc(site.new_guest())
    assert len(listed(site.nodes["alpha"], disk)["nodes"]) == 3


@pytest.mark.slow
def test_a_name_that_exists_is_refused_and_its_disk_stays(site, alpha):
    guest = site.new_guest()
    disk = alpha.alloc(guest)
    assert refusal(alpha.alloc, guest, 4096, disk).code == "VOLUME_EXISTS"
    assert disk in alpha.sizes(guest)


@pytest.mark.slow
def test_a_disk_that_fits_nowhere_is_refused(site, alpha):
    assert refusal(alpha.alloc, site.new_guest(), 60 << 30).code == "NO_PLACE"


@pytest.mark.slow
def test_a_creation_that_proxmox_aborts_leaves_no_disk(site, alpha):
    guest = site.new_guest()
    error = refusal(alpha.on_storage, "alloc_image", guest, "raw", None, 4096, aborts_wait=True)
    assert "interrupted by signal" in str(error)
    assert alpha.sizes(guest) == {}


@pytest.mark.slow
def test_a_volume_without_the_label_is_never_listed_or_deleted(site, alpha):
    guest = site.new_guest()
    name = f"vm-{guest}-disk-0"
    ctl(site.nodes["alpha"], "create", name, "4MiB")
    assert alpha.sizes(guest) == {}
    alpha.free(name)
    assert listed(site.nodes["alpha"], name)


@pytest.mark.slow
def test_two_storages_keep_disks_of_one_name_apart(site, alpha):
    guest = site.new_guest()
    other = replace(alpha, name="other")
    disk = alpha.alloc(guest)
    assert other.alloc(guest) == disk
    write(other.activate(disk), b"moved")
    alpha.free(disk)
    assert read(other.path(disk)) == b"moved"


@pytest.mark.slow
def test_the_path_of_a_cloud_init_disk_is_known_before_it_exists(site, alpha):
    guest = site.new_guest()
    name = f"vm-{guest}-cloudinit"
    replace(alpha, name="other").alloc(guest, 4096, name)
    path = alpha.path(name)
    alpha.alloc(guest, 4096, name)
    assert alpha.activate(name) == path


@pytest.mark.slow
def test_a_renamed_disk_keeps_its_data_and_frees_its_name(site, alpha):
    guest = site.new_guest()
    heir = site.new_guest()
    disk = alpha.alloc(guest)
    write(alpha.activate(disk), b"handed over")
    assert alpha.on_disk("rename_volume", disk, heir, None) == [f"repl:vm-{heir}-disk-0"]
    assert alpha.alloc(guest) == disk
    assert read(alpha.activate(disk)) == b""
    alpha.free(disk)
    assert read(alpha.activate(f"vm-{heir}-disk-0")) == b"handed over"


@pytest.mark.slow
def test_a_rename_onto_another_disk_is_refused(site, alpha):
    guest = site.new_guest()
    first = alpha.alloc(guest)
    second = alpha.alloc(guest)
    assert refusal(alpha.on_disk, "rename_volume", first, guest, second).code == "VOLUME_EXISTS"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["state-suspend-2027-01-04", "fleece-0"])
def test_no_name_keeps_a_disk_from_being_undeleted(site, alpha, kind):
    guest = site.new_guest()
    disk = alpha.alloc(guest, 4096, f"vm-{guest}-{kind}")
    write(alpha.activate(disk), b"wanted")
    alpha.free(disk)
    ctl(site.nodes["alpha"], "undelete", disk)
    assert read(alpha.activate(disk)) == b"wanted"


@pytest.mark.slow
def test_only_the_fleecing_image_of_the_same_task_skips_the_wastebasket(site, alpha):
    guest = site.new_guest()
    names = [f"vm-{guest}-{kind}" for kind in ("fleece-0", "fleece-db", "state-first")]
    for name in names:
        alpha.on_storage("alloc_image", guest, "raw", name, 4096, frees_result=True)

    def kept():
        return {each["name"] for each in kept_by(site.nodes["alpha"])} & set(names)

    wait_for(lambda: kept() == set(names[1:]), what="only the other disks are kept")


@pytest.mark.slow
def test_the_status_counts_a_disk_once(site, alpha):
    used_before = alpha.on_storage("status", {})[2]
    alpha.alloc(site.new_guest(), 8192)
    total, free, used, is_active = alpha.on_storage("status", {})
    assert used == used_before + 8 * MIB
    assert is_active and free > 0 and total == used + free


@pytest.mark.slow
def test_a_node_with_another_name_in_proxmox_is_refused(alpha):
    misnamed = replace(alpha, node="pve1")
    assert refusal(misnamed.on_storage, "activate_storage", {}).code == "WRONG_NODE_NAME"


@pytest.mark.slow
@pytest.mark.parametrize("has_replica", [True, False])
def test_an_open_device_has_grown_when_the_resize_returns(site, alpha, has_replica):
    disk = alpha.alloc(site.new_guest())
    placed = listed(site.nodes["alpha"], disk)["nodes"]
    node = next(each.name for each in site.nodes if (each.name in placed) == has_replica)
    storage = site.storage(node)
    device = storage.activate(disk)
    with opened(device):
        storage.on_disk("volume_resize", disk, 8 * MIB + 1024, 1)
        assert stack.size_bytes(device.resolve()) == 8 * MIB + 4096
    assert storage.sizes()[disk] == 8 * MIB + 4096


@pytest.mark.slow
def test_a_containers_backup_mounts_its_snapshot_and_then_deletes_it(site, alpha, tmp_path):
    disk = alpha.alloc(site.new_guest(), 32 << 10)
    device = alpha.activate(disk)
    (tmp_path / "file").write_text("in the container")
    subprocess.run(["mkfs.ext4", "-q", "-d", tmp_path, device], check=True)
    alpha.on_disk("volume_snapshot", disk, "vzdump")
    (path,) = alpha.on_storage("map_volume", disk, "vzdump")
    folder = tmp_path / "mounted"
    folder.mkdir()
    subprocess.run(["mount", "-o", "ro,noload", path, folder], check=True)
    try:
        assert (folder / "file").read_text() == "in the container"
    finally:
        subprocess.run(["umount", folder], check=True)
    alpha.on_disk("volume_snapshot_delete", disk, "vzdump", 0)
    assert site.snapshots(disk) == []


@pytest.mark.slow
def test_a_containers_backup_that_is_killed_does_not_keep_its_snapshot(site, alpha, tmp_path):
    disk = alpha.alloc(site.new_guest(), 32 << 10)
    subprocess.run(["mkfs.ext4", "-q", alpha.activate(disk)], check=True)
    alpha.on_disk("volume_snapshot", disk, "vzdump")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as init, own_mounts():
        device = replace(alpha, host_pid=init.pid).activate(disk, "vzdump")
        subprocess.run(["mount", "-o", "ro,noload", device, tmp_path], check=True)
    alpha.on_disk("volume_snapshot_delete", disk, "vzdump", 0)
    assert site.snapshots(disk) == []


@pytest.mark.slow
def test_nor_does_the_backup_of_a_stopped_container_keep_its_disk(site, alpha, tmp_path):
    disk = alpha.alloc(site.new_guest(), 32 << 10)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as init, own_mounts():
        device = replace(alpha, host_pid=init.pid).activate(disk)
        subprocess.run(["mkfs.ext4", "-q", device], check=True)
        subprocess.run(["mount", device, tmp_path], check=True)
    alpha.deactivate(disk)
    assert site.holders(disk) == []


@pytest.mark.slow
@pytest.mark.parametrize("snapshot", [None, "monday"])
def test_a_late_deactivation_does_not_make_a_task_mount_another_disk(site, alpha, snapshot):
    disk, other = (alpha.alloc(site.new_guest()) for _ in range(2))
    write(alpha.activate(disk), b"the container's")
    alpha.on_disk("volume_snapshot", disk, "monday")
    overtaking = {"overtaken_by": "deactivate_volume", "overtakes_snapshot": True}
    (device,) = alpha.on_storage("map_volume", disk, snapshot, **overtaking)
    write(alpha.activate(other), b"another guest's")
    assert read(Path(device)) == b"the container's"


@pytest.mark.slow
def test_a_migration_deactivates_a_disk_that_a_running_task_has_once_mapped(site, alpha):
    guest = site.new_guest()
    disk = alpha.alloc(guest)
    site.place(guest, "alpha", lock="migrate")
    backup = replace(alpha, caller="vzdump")
    backup.on_storage("map_volume", disk, None, overtaken_by="deactivate_volume")
    assert site.holders(disk) == []


@pytest.mark.slow
def test_a_snapshot_that_a_clone_left_active_does_not_outlast_its_disks_device(site, alpha):
    disk = alpha.alloc(site.new_guest())
    alpha.on_disk("volume_snapshot", disk, "cloned")
    alpha.activate(disk, "cloned")
    alpha.deactivate(disk)
    site.storage("beta").on_disk("volume_snapshot_delete", disk, "cloned", 0)
    assert site.snapshots(disk) == []


@pytest.mark.slow
def test_a_snapshot_that_a_clone_left_active_can_be_deleted_after_an_offline_migration(site, alpha):
    guest = site.new_guest()
    disk = alpha.alloc(guest)
    alpha.on_disk("volume_snapshot", disk, "cloned")
    alpha.activate(disk, "cloned")
    site.place(guest, "beta")
    site.storage("beta").on_disk("volume_snapshot_delete", disk, "cloned", 0)
    assert site.snapshots(disk) == []


@pytest.mark.slow
def test_so_can_its_disk(site, alpha):
    guest = site.new_guest()
    disk = alpha.alloc(guest)
    alpha.on_disk("volume_snapshot", disk, "cloned")
    site.storage("gamma").activate(disk, "cloned")
    alpha.free(disk)
    assert alpha.sizes(guest) == {}


@pytest.mark.slow
def test_a_snapshot_that_another_node_reads_is_not_deleted(site, alpha):
    disk = alpha.alloc(site.new_guest())
    write(alpha.activate(disk), b"being copied")
    alpha.on_disk("volume_snapshot", disk, "cloned")
    with site.storage("beta").activate(disk, "cloned").open("rb") as reader:
        error = refusal(alpha.on_disk, "volume_snapshot_delete", disk, "cloned", 0)
        assert reader.read(12) == b"being copied"
    assert error.code == "SNAPSHOT_IN_USE"


@pytest.mark.slow
def test_the_deletion_of_a_snapshot_leaves_the_devices_of_other_snapshots(site, alpha):
    disk = alpha.alloc(site.new_guest())
    devices = {}
    for name in ("first", "second"):
        alpha.on_disk("volume_snapshot", disk, name)
        devices[name] = site.storage("beta").activate(disk, name)
    alpha.on_disk("volume_snapshot_delete", disk, "first", 0)
    assert [name for name, device in devices.items() if device.exists()] == ["second"]


@pytest.mark.slow
def test_a_rollback_whose_undo_would_not_fit_is_refused_while_the_guest_runs(site, alpha):
    disk = alpha.alloc(site.new_guest(), 8192)
    ctl(site.nodes["alpha"], "set", disk, "snapshot_size=10MiB")
    device = alpha.activate(disk)
    device.write_bytes(os.urandom(6 * MIB))
    alpha.on_disk("volume_snapshot", disk, "first")
    device.write_bytes(os.urandom(6 * MIB))
    with opened(device):
        error = refusal(alpha.on_disk, "volume_rollback_is_possible", disk, "first")
    assert error.code == "SNAPSHOT_FAILED"


@pytest.mark.slow
def test_a_rollback_is_possible_although_the_guest_keeps_writing(site, alpha):
    disk = alpha.alloc(site.new_guest())
    alpha.on_disk("volume_snapshot", disk, "first")
    with kept_busy(alpha.activate(disk)):
        assert alpha.on_disk("volume_rollback_is_possible", disk, "first") == [1]


@pytest.mark.slow
def test_a_disk_of_the_kubernetes_driver_has_a_name_of_its_own(site, alpha):
    name = "vm-9999-pvc-3f2c1a9e-7b64-4d0a-9c55-0e8d2b7f41aa"
    assert alpha.alloc(9999, 4096, name) == name
    assert alpha.sizes(9999) == {name: 4 * MIB}
    alpha.free(name)


@pytest.mark.slow
def test_disks_whose_names_are_too_long_for_a_volume_stay_apart(site, alpha):
    guest = site.new_guest()
    names = [f"vm-{guest}-{'x' * 80}-{end}" for end in "ab"]
    for name in names:
        write(alpha.activate(alpha.alloc(guest, 4096, name)), name.encode())
    assert [read(alpha.path(name)).decode() for name in names] == names


@pytest.mark.slow
def test_a_snapshot_that_is_gone_can_be_deleted_but_not_rolled_back_to(site, alpha):
    disk = alpha.alloc(site.new_guest())
    alpha.on_disk("volume_snapshot_delete", disk, "gone", 0)
    error = refusal(alpha.on_disk, "volume_rollback_is_possible", disk, "gone")
    assert error.code == "NO_SUCH_SNAPSHOT"


@pytest.mark.slow
def test_rollbacks_keep_only_the_newest_snapshot_of_the_former_data(site, alpha):
    disk = alpha.alloc(site.new_guest())
    alpha.on_disk("volume_snapshot", disk, "before-rollback-by-a-user")
    for text in (b"first", b"second"):
        write(alpha.activate(disk), text)
        alpha.on_disk("volume_snapshot_rollback", disk, "before-rollback-by-a-user")
    users, undo = site.snapshots(disk)
    assert users == "before-rollback-by-a-user"
    assert read(alpha.activate(disk, undo)) == b"second"


@pytest.mark.slow
def test_a_rollback_keeps_the_data_that_an_operators_rollback_has_replaced(site, alpha):
    disk = alpha.alloc(site.new_guest())
    alpha.on_disk("volume_snapshot", disk, "monday")
    write(alpha.activate(disk), b"tuesday")
    alpha.deactivate(disk)
    undo = ctl(site.nodes["alpha"], "snapshot", "rollback", disk, "monday", "--confirm", disk)[
        "undo"
    ]
    alpha.on_disk("volume_snapshot_rollback", disk, "monday")
    assert read(alpha.activate(disk, undo)) == b"tuesday"


@pytest.mark.slow
def test_a_rollback_keeps_the_data_that_a_restore_has_replaced(site, alpha, tmp_path):
    node = site.nodes["alpha"]
    store = str(tmp_path / "store")
    disk = alpha.alloc(site.new_guest())
    alpha.on_disk("volume_snapshot", disk, "monday")
    ctl(node, "backup", "init", store, "--no-key")
    ctl(node, "backup", "create", disk, store)
    write(alpha.activate(disk), b"in no backup")
    alpha.deactivate(disk)
    onto_disk = ("--volume", disk, "--confirm", disk)
    ctl(node, "backup", "restore", store, f"{disk}@latest", *onto_disk)
    alpha.on_disk("volume_snapshot_rollback", disk, "monday")
    (undo,) = [name for name in site.snapshots(disk) if name.startswith("before-restore-")]
    assert read(alpha.activate(disk, undo)) == b"in no backup"


@pytest.mark.slow
def test_an_export_is_imported_under_a_free_name_with_the_same_data(site, alpha, tmp_path):
    guest = site.new_guest()
    disk = alpha.alloc(guest)
    data = bytes(MIB) + os.urandom(MIB) + bytes(2 * MIB)
    alpha.activate(disk).write_bytes(data)
    alpha.deactivate(disk)
    file = tmp_path / "stream"
    alpha.on_disk("volume_export", stream(file, ">"), disk, "raw+size", None, None, 0)
    assert file.read_bytes() == struct.pack("<Q", len(data)) + data
    assert refusal(import_disk, alpha, file, disk).code == "VOLUME_EXISTS"
    assert import_disk(alpha, file, disk, may_rename=1) == f"repl:vm-{guest}-disk-1"
    # Neither has left a hold behind, which would refuse a node that lacks the guest.
    for each in (disk, f"vm-{guest}-disk-1"):
        assert site.storage("beta").activate(each).read_bytes() == data


@pytest.mark.slow
@pytest.mark.parametrize("data_bytes", [MIB - 1, MIB + 1])
def test_a_stream_of_the_wrong_length_leaves_no_disk(site, alpha, tmp_path, data_bytes):
    guest = site.new_guest()
    file = tmp_path / "stream"
    file.write_bytes(struct.pack("<Q", MIB) + b"x" * data_bytes)
    refusal(import_disk, alpha, file, f"vm-{guest}-disk-0")
    assert alpha.sizes(guest) == {}


@pytest.mark.slow
def test_a_backup_replaces_the_snapshot_that_an_earlier_one_has_left(site, alpha):
    disk = alpha.alloc(site.new_guest())
    backup = replace(alpha, caller="vzdump")
    for text in (b"monday", b"tuesday"):
        write(alpha.activate(disk), text)
        backup.on_disk("volume_snapshot", disk, "vzdump")
        assert read(alpha.activate(disk, "vzdump")) == text


@pytest.mark.slow
def test_but_not_an_operators_snapshot_with_that_name(site, alpha):
    disk = alpha.alloc(site.new_guest())
    backup = replace(alpha, caller="vzdump")
    backup.on_disk("volume_snapshot", disk, "vzdump")
    site.nodes["alpha"].ctl_ok("snapshot", "delete", disk, "vzdump")
    site.nodes["alpha"].ctl_ok("snapshot", "create", disk, "vzdump")
    assert refusal(backup.on_disk, "volume_snapshot", disk, "vzdump").code == "SNAPSHOT_EXISTS"


@pytest.mark.slow
def test_nor_does_the_removal_of_a_backups_snapshot_delete_the_operators(site, alpha):
    guest = site.new_guest()
    disk = alpha.alloc(guest)
    config = f"rootfs: repl:{disk}\n\n[vzdump]\nrootfs: repl:{disk}\nsnaptime: 1700000000\n"
    site.place(guest, "alpha", config=config, kind="lxc")
    backup = replace(alpha, caller="vzdump")
    backup.on_disk("volume_snapshot", disk, "vzdump")
    site.nodes["alpha"].ctl_ok("snapshot", "delete", disk, "vzdump")
    site.nodes["alpha"].ctl_ok("snapshot", "create", disk, "vzdump")
    backup.on_disk("volume_snapshot_delete", disk, "vzdump")
    assert site.snapshots(disk) == ["vzdump"]


@pytest.mark.slow
def test_nor_that_of_another_container_which_shares_the_disk(site, alpha):
    disk = alpha.alloc(site.new_guest())
    backup = replace(alpha, caller="vzdump")
    config = f"mp0: repl:{disk},mp=/srv\n\n[vzdump]\nmp0: repl:{disk},mp=/srv\n"
    site.place(site.new_guest(), "alpha", config=config, kind="lxc")
    backup.on_disk("volume_snapshot", disk, "vzdump")
    site.place(site.new_guest(), "alpha", config=config, kind="lxc")
    assert refusal(backup.on_disk, "volume_snapshot", disk, "vzdump").code == "SNAPSHOT_EXISTS"


@pytest.mark.slow
@pytest.mark.parametrize(("drive", "kept"), [("cores: 1", ["monday"]), ("scsi1: repl:{disk}", [])])
def test_an_unrecorded_snapshot_is_deleted_only_if_proxmoxs_has_the_disk(site, alpha, drive, kept):
    # A restore over a guest deletes each snapshot's name from all the disks that it keeps.
    guest = site.new_guest()
    disk = alpha.alloc(guest)
    config = f"parent: monday\nscsi1: repl:{disk}\n\n[monday]\n{drive.format(disk=disk)}\n"
    config += "snapstate: delete\n"
    site.place(guest, "alpha", config=config)
    site.nodes["alpha"].ctl_ok("snapshot", "create", disk, "monday")
    alpha.on_disk("volume_snapshot_delete", disk, "monday")
    assert site.snapshots(disk) == kept
