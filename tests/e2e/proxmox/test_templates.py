"""Templates and linked clones, with the calls that `qm` and `pct` make."""

import struct
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from tests.e2e.proxmox.scene import at_once, import_disk, opened, read, refusal, stream, write
from tests.support.daemon import MIB
from tests.support.listing import ctl, listed

pytestmark = [pytest.mark.timeout(600)]


@pytest.fixture
def template(site):
    return site.new_guest()


@pytest.fixture
def volume(alpha, template):
    """The disk that becomes a base. As after `qm create`, it is active and was not flushed."""
    disk = alpha.alloc(template)
    alpha.activate(disk).write_bytes(b"template")
    return disk


@pytest.fixture
def base(alpha, volume):
    return alpha.make_base(volume)


def test_a_linked_clone_outlives_its_template(site, alpha, template, base):
    guest = site.new_guest()
    assert alpha.sizes(template) == {f"base-{template}-disk-0": 4 * MIB}
    clone = alpha.clone(base, guest)
    alpha.free(base)
    assert alpha.sizes(template) == {}
    assert clone == f"vm-{guest}-disk-0"
    assert read(alpha.activate(clone)) == b"template"


@pytest.mark.slow
def test_a_clones_writes_do_not_reach_its_template(site, alpha, base):
    write(alpha.activate(alpha.clone(base, site.new_guest())), b"by the clone")
    assert read(alpha.activate(base)) == b"template"


@pytest.mark.slow
def test_ten_clones_at_once_all_succeed(site, alpha, base):
    guests = [site.new_guest() for _ in range(10)]
    clones = at_once(lambda guest: alpha.clone(base, guest), guests)
    for clone in clones:
        assert read(alpha.activate(clone)) == b"template"
        alpha.free(clone)


@pytest.mark.slow
def test_a_clone_waits_for_its_data_only_after_it_has_released_the_storages_lock(site, alpha, base):
    answer = alpha.answer("clone_image", alpha.config, "repl", base, site.new_guest(), None)
    assert [each.get("wait_s") for each in answer["locked"]] == [None, 0]
    assert not listed(site.nodes["alpha"], answer["results"][0])["is_creating"]


@pytest.mark.slow
def test_no_other_slow_step_has_the_storages_lock(alpha, template, volume):
    created = alpha.answer("alloc_image", "repl", alpha.config, template, "raw", None, 4096)
    freed = alpha.answer("free_image", "repl", alpha.config, created["results"][0])
    converted = alpha.answer("create_base", "repl", alpha.config, volume)
    assert [each["wait_s"] for each in created["locked"]] == [0]
    assert freed["locked"] == converted["locked"] == []


@pytest.mark.slow
def test_a_task_waits_longer_for_the_lock_than_another_may_keep_it(alpha, template):
    answer = alpha.answer("alloc_image", "repl", alpha.config, template, "raw", None, 4096)
    assert answer["lock_wait_s"] > 60


@pytest.mark.slow
def test_a_clone_that_is_stopped_leaves_no_disk(site, alpha, base):
    guest = site.new_guest()
    refusal(alpha.call, "clone_image", alpha.config, "repl", base, guest, None, aborts_wait=True)
    assert alpha.sizes(guest) == {}


@pytest.mark.slow
def test_the_deletion_of_a_template_waits_for_a_copy_that_no_task_waits_for(
    site, alpha, volume, base
):
    guest = site.new_guest()
    clone = f"vm-{guest}-disk-0"
    ctl(site.nodes["alpha"], "clone", volume, clone, "--background")
    alpha.free(base)
    ctl(site.nodes["alpha"], "set", clone, "--owner", f"proxmox/repl/{clone}")
    assert read(alpha.activate(clone)) == b"template"


@pytest.mark.slow
def test_a_template_is_read_only(alpha, base):
    with pytest.raises(OSError, match=r"Errno"):
        write(alpha.activate(base), b"changed")


@pytest.mark.slow
def test_all_nodes_can_read_a_template_and_one_can_still_delete_it(site, alpha, template, base):
    for node in site.nodes:
        assert read(site.storage(node.name).activate(base)) == b"template"
    alpha.free(base)
    assert alpha.sizes(template) == {}


@pytest.mark.slow
def test_a_clone_to_another_node_leaves_the_template_to_a_parallel_clone(alpha, base):
    device = alpha.activate(base)
    alpha.deactivate(base)
    assert read(device) == b"template"


@pytest.mark.slow
def test_a_new_disk_of_a_template_does_not_get_the_number_of_a_base(alpha, template, base):
    assert alpha.make_base(alpha.alloc(template)) == f"base-{template}-disk-1"


@pytest.mark.slow
def test_a_disk_that_is_open_does_not_become_a_base(alpha, template, volume):
    with opened(alpha.path(volume)):
        assert refusal(alpha.make_base, volume).code == "DEVICE_IN_USE"
    assert list(alpha.sizes(template)) == [volume]


@pytest.mark.slow
def test_clones_leave_one_device_and_only_temporary_snapshots(site, alpha, volume, base):
    for _ in range(2):
        alpha.clone(base, site.new_guest())
    assert all(name.startswith("temporary-export-") for name in site.snapshots(volume))
    assert len(devices_of(alpha, volume)) == 1


@pytest.mark.slow
def test_parallel_full_clones_all_read_the_template(site, alpha, base):
    guests = [site.new_guest() for _ in range(5)]
    assert at_once(lambda _guest: read(alpha.activate(base)), guests) == [b"template"] * 5


@pytest.mark.slow
def test_a_backup_in_version_8_can_start_a_template_with_a_disk_that_it_excludes(alpha, base):
    options = {"returns_path": True, "asks_path_first": True}
    (path,) = alpha.on_storage("activate_volume", base, None, {}, **options)
    assert read(Path(path)) == b"template"


def devices_of(storage, volume):
    return [each.resolve() for each in (storage.control.parent / "devices").glob(f"{volume}@*")]


@pytest.mark.slow
def test_a_device_that_a_containers_clone_is_about_to_mount_keeps_its_number(alpha, volume, base):
    (device,) = alpha.on_storage("map_volume", base, None, overtaken_by="activate_volume")
    assert Path(device) in devices_of(alpha, volume)


@pytest.mark.slow
def test_so_does_the_device_of_a_snapshot_while_its_container_stops(alpha, volume):
    alpha.on_disk("volume_snapshot", volume, "vzdump")
    (device,) = alpha.on_storage("map_volume", volume, "vzdump", overtaken_by="deactivate_volume")
    assert devices_of(alpha, volume) == [Path(device)]


@pytest.mark.slow
def test_such_a_device_does_not_stay_after_its_task_has_ended(alpha, volume, base):
    alpha.on_storage("map_volume", base, None)
    latest = alpha.activate(base)
    assert devices_of(alpha, volume) == [latest.resolve()]


@pytest.mark.slow
def test_a_template_that_was_changed_and_converted_again_has_its_new_data(
    site, alpha, volume, base
):
    site.storage("beta").activate(base)
    ctl(site.nodes["alpha"], "set", volume, "--owner", f"proxmox/repl/{volume}")
    write(alpha.activate(volume), b"updated")
    clone = alpha.clone(alpha.make_base(volume), site.new_guest())
    assert read(alpha.activate(clone)) == b"updated"


@pytest.mark.slow
def test_a_clone_has_as_many_replicas_as_its_storage_asks_for(site, alpha, base):
    triple = replace(alpha, options={"shared": 1, "repl-replicas": 3})
    clone = triple.clone(base, site.new_guest())
    assert len(listed(site.nodes["alpha"], clone)["nodes"]) == 3


@pytest.mark.slow
def test_a_snapshot_of_a_running_guest_has_linked_clones_too(site, alpha, volume):
    alpha.on_disk("volume_snapshot", volume, "monday")
    write(alpha.path(volume), b"tuesday")
    with opened(alpha.path(volume)):
        clone = alpha.clone(volume, site.new_guest(), "monday")
    assert read(alpha.activate(clone)) == b"template"


@pytest.mark.slow
def test_an_exported_base_is_imported_as_a_base(site, alpha, template, base, tmp_path):
    file = tmp_path / "stream"
    alpha.on_disk("volume_export", stream(file, ">"), base, "raw+size", None, None, 0)
    assert file.read_bytes().startswith(struct.pack("<Q", 4 * MIB) + b"template")
    assert refusal(import_disk, alpha, file, base).code == "VOLUME_EXISTS"
    assert import_disk(alpha, file, base, may_rename=1) == f"repl:base-{template}-disk-1"
    assert read(alpha.activate(f"base-{template}-disk-1")) == b"template"


@pytest.mark.slow
def test_the_clone_of_a_containers_template_can_be_mounted(site, alpha, template, tmp_path):
    disk = alpha.alloc(template, 32 << 10)
    (tmp_path / "file").write_text("in the template")
    subprocess.run(["mkfs.ext4", "-q", "-d", tmp_path, alpha.activate(disk)], check=True)
    clone = alpha.clone(alpha.make_base(disk), site.new_guest())
    (device,) = alpha.on_storage("map_volume", clone)
    folder = tmp_path / "mounted"
    folder.mkdir()
    subprocess.run(["mount", device, folder], check=True)
    try:
        assert (folder / "file").read_text() == "in the template"
    finally:
        subprocess.run(["umount", folder], check=True)


@pytest.fixture
def restored_base(site, alpha, volume, tmp_path):
    """A template that beta has read, and that has then got the data of an earlier backup."""
    node = site.nodes["alpha"]
    store = str(tmp_path / "store")
    write(alpha.path(volume), b"in the backup")
    ctl(node, "backup", "init", store, "--no-key")
    ctl(node, "backup", "create", volume, store)
    write(alpha.path(volume), b"before the restore")
    base = alpha.make_base(volume)
    site.storage("beta").activate(base)
    onto_volume = ("--volume", volume, "--confirm", volume)
    ctl(node, "backup", "restore", store, f"{volume}@latest", *onto_volume)
    return base


@pytest.mark.slow
def test_parallel_clones_of_a_restored_template_get_the_restored_data(site, alpha, restored_base):
    guests = [site.new_guest() for _ in range(3)]
    clones = at_once(lambda guest: alpha.clone(restored_base, guest), guests)
    assert [read(alpha.activate(each)) for each in clones] == [b"in the backup"] * 3


@pytest.mark.slow
def test_a_template_follows_the_undoing_of_its_restore(site, alpha, volume, restored_base):
    alpha.activate(restored_base)
    (undo,) = [name for name in site.snapshots(volume) if name.startswith("before-restore-")]
    ctl(site.nodes["alpha"], "snapshot", "rollback", volume, undo, "--confirm", volume)
    (clone,) = alpha.on_disk("clone_image", restored_base, site.new_guest(), None)
    assert read(alpha.activate(clone)) == b"before the restore"


@pytest.mark.slow
def test_a_task_that_skips_the_activation_does_not_get_the_data_from_before_a_restore(
    site, restored_base
):
    assert not site.storage("beta").path(restored_base).exists()


@pytest.mark.slow
def test_the_import_of_an_efi_disk_gets_the_restored_data_without_an_activation(
    site, restored_base
):
    beta = site.storage("beta")
    question = ("volume_has_feature", beta.config, "copy", "repl", restored_base, None)
    (path,) = beta.call(*question, returns_path=True)
    assert read(Path(path)) == b"in the backup"


@pytest.fixture
def restored_without_undo(site, volume, restored_base):
    """The restored template, without the snapshots that tell of its restore."""
    for name in site.snapshots(volume):
        if name.startswith(("before-restore-", "restored-")):
            ctl(site.nodes["alpha"], "snapshot", "delete", volume, name)
    return restored_base


@pytest.mark.slow
def test_a_linked_clone_gets_a_restore_that_has_left_no_trace(site, alpha, restored_without_undo):
    (clone,) = alpha.on_disk("clone_image", restored_without_undo, site.new_guest(), None)
    assert read(alpha.activate(clone)) == b"in the backup"


@pytest.mark.slow
def test_a_full_clone_gets_such_a_restore_while_an_earlier_one_reads_on(
    site, volume, restored_without_undo
):
    beta = site.storage("beta")
    with (beta.control.parent / "proxmox" / volume).open("rb") as earlier:
        assert read(beta.activate(restored_without_undo)) == b"in the backup"
        assert earlier.read(MIB).rstrip(b"\0") == b"before the restore"


@pytest.mark.slow
def test_a_clone_gets_what_an_operator_has_written_to_the_template(site, alpha, volume, base):
    alpha.activate(base)
    write(Path(ctl(site.nodes["alpha"], "attach", volume)["device"]), b"patched")
    ctl(site.nodes["alpha"], "detach", volume)
    assert read(alpha.activate(alpha.clone(base, site.new_guest()))) == b"patched"


@pytest.mark.slow
def test_a_users_snapshot_called_template_is_neither_deleted_nor_cloned(site, alpha, volume):
    alpha.on_disk("volume_snapshot", volume, "template")
    write(alpha.path(volume), b"newer")
    base = alpha.make_base(volume)
    assert read(alpha.activate(alpha.clone(base, site.new_guest()))) == b"newer"
    assert read(alpha.activate(base, "template")) == b"template"
