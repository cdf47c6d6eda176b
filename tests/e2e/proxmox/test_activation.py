"""Which node the plugin lets write to a disk: at a start, in a migration, and after a failure."""

import hashlib
import os
import random
import re
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from repl.attach.registry import Folder
from tests.e2e.proxmox.scene import (
    at_once,
    end_hold,
    opened,
    paused_at,
    read,
    refusal,
    write,
    write_to,
)
from tests.support.daemon import MIB, wait_for

pytestmark = [pytest.mark.timeout(600)]


@pytest.fixture
def guest(site):
    return site.new_guest("alpha")


@pytest.fixture
def disk(site, alpha, guest):
    """A disk that is active on alpha, its guest's node."""
    name = alpha.alloc(guest)
    write(alpha.activate(name), b"by alpha")
    yield name
    site.proxmox.has_quorum = True


def test_a_live_migration_leaves_the_disk_to_its_target(site, alpha, guest, disk):
    beta = site.storage("beta")
    site.place(guest, "alpha", lock="migrate")
    with opened(alpha.path(disk)) as source:
        device = beta.activate(disk, migrated_from="alpha")
        write_to(source, b"during the migration")
    with opened(device) as target:
        site.place(guest, "beta")
        alpha.deactivate(disk)
        assert read(device) == b"during the migration"
        write_to(target, b"by beta")
    assert site.holders(disk) == ["beta"]


def test_a_clone_that_was_never_flushed_starts_whole_on_another_node(site, alpha, guest):
    disk = alpha.alloc(guest)
    image = site.nodes.folder / f"{disk}.raw"
    image.write_bytes(random.Random(guest).randbytes(4 * MIB))
    # As `qm clone --full` copies. An offline migration then only moves the configuration.
    copy = ["qemu-img", "convert", "-n", "-f", "raw", "-O", "raw", image, alpha.activate(disk)]
    subprocess.run(copy, check=True)
    site.place(guest, "beta")
    assert digest_of(site.storage("beta").activate(disk)) == digest_of(image)


def digest_of(path):
    return hashlib.sha256(path.read_bytes()).hexdigest()


@pytest.mark.slow
def test_a_guest_whose_qemu_never_flushes_the_disk_cannot_migrate(site, guest, disk):
    site.place(guest, "alpha", lock="migrate", config=f"scsi0: repl:{disk},cache=unsafe\n")
    error = refusal(site.storage("beta").activate, disk, migrated_from="alpha")
    assert "scsi0 has cache=unsafe" in str(error)
    assert site.holders(disk) == ["alpha"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "rest",
    [
        "cache=writeback",
        "cache=unsafe,ro=1",
        "size=4M\nscsi1: nfs:swap,cache=unsafe,size=4M",
        "size=4M\n[PENDING]\nscsi0: repl:{disk},cache=unsafe",
    ],
)
def test_a_guest_can_migrate_if_no_write_to_the_disk_stays_unflushed(site, guest, disk, rest):
    config = f"scsi0: repl:{disk},{rest.format(disk=disk)}\n"
    site.place(guest, "alpha", lock="migrate", config=config)
    site.storage("beta").activate(disk, migrated_from="alpha")
    assert site.holders(disk) == ["alpha", "beta"]


def test_a_guest_whose_hold_has_ended_cannot_migrate(site, alpha, guest, disk):
    site.place(guest, "alpha", lock="migrate", config=f"scsi0: repl:{disk},size=4M\n")
    with opened(alpha.path(disk)):
        end_hold(site, disk)
        error = refusal(site.storage("beta").activate, disk, migrated_from="alpha")
    assert error.code == "HOLD_LOST"
    assert site.holders(disk) == []


@pytest.mark.slow
@pytest.mark.parametrize("config", ["virtio1: file=repl:{disk}\n", "efidisk0: repl:{disk}", None])
def test_nor_can_a_guest_whose_disk_is_named_after_another(site, disk, config):
    user = site.new_guest("alpha")
    site.place(user, "alpha", lock="migrate", config=config and config.format(disk=disk))
    end_hold(site, disk)
    assert refusal(site.storage("beta").activate, disk, migrated_from="alpha").code == "HOLD_LOST"
    del site.proxmox.guests[user]


@pytest.mark.slow
def test_a_backup_gives_no_new_hold_to_a_guest_that_has_a_failed_device(site, alpha, disk):
    link = alpha.path(disk)
    with opened(link):
        end_hold(site, disk)
        wait_for(lambda: not Folder(site.nodes["alpha"].folder, disk).load(), what="it has failed")
        assert refusal(alpha.activate, disk).code == "DEVICE_IN_USE"
        assert site.holders(disk) == []
    assert read(alpha.activate(disk)) == b"by alpha"


@pytest.mark.slow
def test_only_a_guest_that_has_a_failed_device_cannot_save_its_memory(site, alpha, guest, disk):
    other = site.new_guest()
    site.place(guest, "alpha", config=f"scsi0: repl:{disk}\n")
    with opened(alpha.path(disk)):
        end_hold(site, disk)
        wait_for(lambda: not Folder(site.nodes["alpha"].folder, disk).load(), what="it has failed")
        error = refusal(alpha.alloc, guest, name=f"vm-{guest}-state-suspend-2027-01-04")
        alpha.alloc(other, name=f"vm-{other}-state-monday")
    assert error.code == "HOLD_LOST"


@pytest.mark.slow
def test_nor_can_it_hibernate_to_a_second_storage_of_this_type(site, alpha, guest, disk):
    second = replace(alpha, name="triple")
    site.place(guest, "alpha", config=f"scsi0: repl:{disk}\n")
    with opened(alpha.path(disk)):
        end_hold(site, disk)
        error = refusal(second.alloc, guest, name=f"vm-{guest}-state-suspend-2027-01-04")
    assert error.code == "HOLD_LOST"


@pytest.fixture
def saving_memory(site, guest, disk):
    """The guest has begun the snapshot `monday`, whose RAM is on another storage."""
    drive = f"scsi0: repl:{disk},size=4M\n"
    memory = f"vmstate: nfs:{guest}/vm-{guest}-state-monday.raw\n"
    site.place(guest, "alpha", lock="snapshot", config=f"{drive}\n[monday]\n{drive}{memory}")


@pytest.mark.slow
@pytest.mark.usefixtures("saving_memory")
def test_a_snapshot_can_have_its_memory_on_another_storage(site, alpha, disk):
    with opened(alpha.path(disk)):
        alpha.on_disk("volume_snapshot", disk, "monday")
    assert site.snapshots(disk) == ["monday"]


@pytest.mark.slow
@pytest.mark.usefixtures("saving_memory")
def test_a_lost_disk_gets_no_such_snapshot(site, alpha, disk):
    with opened(alpha.path(disk)):
        end_hold(site, disk)
        wait_for(lambda: not Folder(site.nodes["alpha"].folder, disk).load(), what="it has failed")
        assert refusal(alpha.on_disk, "volume_snapshot", disk, "monday").code == "HOLD_LOST"
    assert site.snapshots(disk) == []


@pytest.mark.slow
@pytest.mark.usefixtures("saving_memory")
def test_nor_does_it_before_its_device_has_noticed_the_loss(site, alpha, disk):
    monitor = Folder(site.nodes["alpha"].folder, disk).load().guardian
    with opened(alpha.path(disk)):
        monitor.signal(signal.SIGSTOP)
        try:
            end_hold(site, disk)
            error = refusal(alpha.on_disk, "volume_snapshot", disk, "monday")
        finally:
            monitor.signal(signal.SIGCONT)
    assert error.code == "HOLD_LOST"


@pytest.mark.slow
@pytest.mark.usefixtures("saving_memory")
def test_nor_does_one_that_is_lost_just_before_the_request(site, alpha, disk, tmp_path):
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    call = ("volume_snapshot", alpha.config, alpha.name, disk, "monday")
    with opened(alpha.path(disk)), ThreadPoolExecutor(1) as thread:
        pause = {"pauses_before": "snapshot-create", "pauses_at": [str(fifo)]}
        task = thread.submit(alpha.call, *call, **pause)
        with paused_at(fifo):
            site.nodes["alpha"].ctl_ok("detach", disk, "--force")
        assert refusal(task.result).code == "HOLD_LOST"
    assert site.snapshots(disk) == []


@pytest.mark.slow
@pytest.mark.usefixtures("saving_memory")
def test_a_lost_disk_still_gets_a_snapshot_without_memory(site, alpha, disk):
    with opened(alpha.path(disk)):
        end_hold(site, disk)
        alpha.on_disk("volume_snapshot", disk, "tuesday")
    assert site.snapshots(disk) == ["tuesday"]


@pytest.mark.slow
def test_a_live_migration_can_copy_a_local_disk_to_this_storage(site, guest):
    beta = site.storage("beta")
    disk = beta.alloc(guest)
    config = f"scsi0: local:{disk}\nscsi1: repl:{disk}0\n\n[monday]\nscsi0: repl:{disk}\n"
    site.place(guest, "alpha", lock="migrate", config=config)
    for _ in range(2):
        write(beta.activate(disk, migrated_from="alpha"), b"mirrored")
    assert site.holders(disk) == ["beta"]


def test_a_node_that_lacks_the_guest_is_refused_and_learns_the_holder(site, alpha, disk):
    error = refusal(site.storage("beta").activate, disk)
    assert error.code == "VOLUME_HELD"
    assert "alpha" in str(error)
    write(alpha.path(disk), b"still by alpha")


def test_a_recovered_guest_fences_its_former_node(site, alpha, guest, disk):
    with opened(alpha.path(disk)) as former:
        site.place(guest, "gamma")
        device = site.storage("gamma").activate(disk)
        with pytest.raises(OSError, match=r"Errno"):
            write_to(former, b"too late")
    assert read(device) == b"by alpha"


@pytest.mark.slow
def test_a_node_without_quorum_takes_no_disk(site, guest, disk):
    site.place(guest, "beta")
    site.proxmox.has_quorum = False
    assert refusal(site.storage("beta").activate, disk).code == "VOLUME_HELD"
    assert site.holders(disk) == ["alpha"]


@pytest.mark.slow
def test_a_migration_from_a_node_that_is_not_the_holder_is_refused(site, disk):
    error = refusal(site.storage("beta").activate, disk, migrated_from="gamma")
    assert error.code == "VOLUME_HELD"
    assert site.holders(disk) == ["alpha"]


@pytest.mark.slow
def test_a_cancelled_migration_leaves_the_source_writing(site, alpha, disk):
    beta = site.storage("beta")
    with opened(alpha.path(disk)) as source:
        beta.activate(disk, migrated_from="alpha")
        beta.deactivate(disk)
        write_to(source, b"after the cancellation")
    assert site.holders(disk) == ["alpha"]


@pytest.mark.slow
def test_repeated_activations_during_a_migration_keep_both_holds(site, alpha, guest, disk):
    site.place(guest, "alpha", lock="migrate")
    beta = site.storage("beta")
    with opened(alpha.path(disk)):
        for _ in range(2):
            beta.activate(disk, migrated_from="alpha")
            refusal(beta.activate, disk)
            refusal(alpha.activate, disk)
    assert site.holders(disk) == ["alpha", "beta"]


@pytest.mark.slow
def test_a_start_that_skips_a_failed_migrations_lock_fences_the_source(site, alpha, guest, disk):
    beta = site.storage("beta")
    with opened(alpha.path(disk)) as former:
        beta.activate(disk, migrated_from="alpha")
        site.place(guest, "beta", lock="migrate")
        device = beta.activate(disk)
        with pytest.raises(OSError, match=r"Errno"):
            write_to(former, b"too late")
    assert read(device) == b"by alpha"


@pytest.mark.slow
def test_it_does_so_even_if_a_program_has_the_targets_device_open(site, alpha, guest, disk):
    beta = replace(site.storage("beta"), caller="start")
    with opened(alpha.path(disk)) as former, opened(beta.activate(disk, migrated_from="alpha")):
        read(beta.path(disk))
        write_to(former, b"the last write")
        site.place(guest, "beta", lock="migrate")
        device = beta.activate(disk)
        with pytest.raises(OSError, match=r"Errno"):
            write_to(former, b"too late")
        assert read(device) == b"the last write"


@pytest.mark.slow
def test_the_start_of_a_guest_that_shares_a_migrating_disk_keeps_both_holds(site, alpha, disk):
    drive = f"scsi1: repl:{disk}\n"
    site.place(site.new_guest(), "alpha", lock="migrate", config=drive)
    site.place(site.new_guest(), "alpha", config=drive)
    with opened(alpha.path(disk)):
        site.storage("beta").activate(disk, migrated_from="alpha")
        refusal(replace(alpha, caller="start").activate, disk)
    assert site.holders(disk) == ["alpha", "beta"]


@pytest.mark.slow
def test_such_a_guest_does_not_start_while_its_former_qemu_can_write(site, alpha, disk):
    beta = replace(site.storage("beta"), caller="start")
    drive = f"scsi1: repl:{disk}\n"
    with opened(alpha.path(disk)), opened(beta.activate(disk, migrated_from="alpha")):
        site.place(site.new_guest(), "beta", lock="migrate", config=drive)
        site.place(site.new_guest(), "beta", config=drive)
        assert refusal(beta.activate, disk).code == "VOLUME_HELD"


@pytest.mark.slow
def test_nor_is_the_disk_plugged_into_a_running_guest(site, alpha, guest, disk):
    beta = site.storage("beta")
    drive = f"scsi1: repl:{disk}\n"
    with opened(alpha.path(disk)), opened(beta.activate(disk, migrated_from="alpha")):
        site.place(guest, "beta", lock="migrate", config=drive)
        site.place(site.new_guest(), "beta", config=f"[PENDING]\n{drive}")
        assert refusal(beta.activate, disk).code == "VOLUME_HELD"


@pytest.mark.slow
def test_nor_does_a_container_that_shares_the_disk_start(site, alpha, guest, disk):
    beta = replace(site.storage("beta"), caller="lxc")
    with opened(alpha.path(disk)), opened(beta.activate(disk, migrated_from="alpha")):
        site.place(guest, "beta", lock="migrate", config=f"scsi1: repl:{disk}\n")
        site.place(site.new_guest(), "beta", config=f"mp0: repl:{disk},mp=/srv\n", kind="lxc")
        assert refusal(beta.activate, disk).code == "VOLUME_HELD"


@pytest.mark.slow
def test_a_container_on_a_migrations_target_cannot_mount_the_disk(site, alpha, guest, disk):
    # Proxmox writes a container's configuration only after the hot-plug.
    beta = replace(site.storage("beta"), caller="lxc")
    site.place(guest, "alpha", lock="migrate", config=f"scsi1: repl:{disk}\n")
    with opened(alpha.path(disk)):
        device = beta.activate(disk, migrated_from="alpha")
        assert refusal(beta.on_storage, "map_volume", disk).code == "VOLUME_HELD"
    assert device.exists()


@pytest.mark.slow
def test_a_backup_after_a_failed_migration_fences_the_target_but_not_the_guest(site, alpha, disk):
    with opened(alpha.path(disk)) as source:
        site.storage("beta").activate(disk, migrated_from="alpha")
        alpha.activate(disk)
        write_to(source, b"during the backup")
    assert site.holders(disk) == ["alpha"]


@pytest.mark.slow
def test_the_manuals_command_lets_a_guest_migrate_again_after_its_target_died(site, alpha, disk):
    gamma = site.storage("gamma")
    with opened(alpha.path(disk)) as source:
        site.storage("beta").activate(disk, migrated_from="alpha")
        assert refusal(gamma.activate, disk, migrated_from="alpha").code == "VOLUME_HELD"
        options = ("--no-partitions", "--hold", "--take-over", "--confirm", disk)
        site.nodes["alpha"].ctl_ok("attach", disk, *options)
        write_to(source, b"undisturbed")
        assert read(gamma.activate(disk, migrated_from="alpha")) == b"undisturbed"


@pytest.mark.slow
@pytest.mark.parametrize("losses", [1, 2])
def test_but_not_one_that_has_a_failed_device(site, alpha, disk, losses):
    folder = Folder(site.nodes["alpha"].folder, disk)
    options = ("--no-partitions", "--hold", "--take-over", "--confirm", disk)
    with opened(alpha.path(disk)):
        for _ in range(losses):
            end_hold(site, disk)
            wait_for(lambda: not folder.load(), what="the device has failed")
            site.nodes["alpha"].ctl_ok("attach", disk, *options)
        error = refusal(site.storage("gamma").activate, disk, migrated_from="alpha")
    assert error.code == "HOLD_LOST"


@pytest.mark.slow
def test_nor_if_the_target_has_not_seen_the_new_hold(site, alpha, guest, disk, tmp_path):
    site.place(guest, "alpha", lock="migrate", config=f"scsi0: repl:{disk}\n")
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    # Any request follows the target's reading of the holds.
    pause = {"migrated_from": "alpha", "pauses_at": [str(fifo)]}
    activate = (site.storage("gamma").on_storage, "activate_volume", disk, None, {})
    options = ("--no-partitions", "--hold", "--take-over", "--confirm", disk)
    with opened(alpha.path(disk)), ThreadPoolExecutor(1) as thread:
        end_hold(site, disk)
        wait_for(lambda: not Folder(site.nodes["alpha"].folder, disk).load(), what="it has failed")
        task = thread.submit(refusal, *activate, **pause)
        with paused_at(fifo):
            site.nodes["alpha"].ctl_ok("attach", disk, *options)
        assert task.result().code == "HOLD_LOST"


@pytest.mark.slow
@pytest.mark.parametrize("node", ["beta", "gamma"])
def test_a_guest_that_is_recovered_amid_a_migration_has_the_last_write(
    site, alpha, guest, disk, node
):
    read(site.storage("beta").activate(disk, migrated_from="alpha"))
    write(alpha.path(disk), b"the last write")
    site.place(guest, node)
    assert read(site.storage(node).activate(disk)) == b"the last write"
    assert site.holders(disk) == [node]


@pytest.mark.slow
@pytest.mark.parametrize(("runs_on", "starts_on"), [("alpha", "beta"), ("beta", "alpha")])
def test_a_start_gets_no_old_data_from_a_device_that_has_stayed_open_since_a_migration(
    site, guest, disk, runs_on, starts_on
):
    writer, reader = site.storage(runs_on), site.storage(starts_on)
    site.storage("beta").activate(disk, migrated_from="alpha")
    with opened(reader.path(disk)):  # as by the host's LVM
        read(reader.path(disk))
        write(writer.path(disk), b"the last write")
        writer.deactivate(disk)
        site.place(guest, starts_on)
        assert read(reader.activate(disk)) == b"the last write"


@pytest.mark.slow
def test_a_guest_that_returns_to_a_fenced_node_gets_a_working_device(site, alpha, guest, disk):
    site.place(guest, "beta")
    write(site.storage("beta").activate(disk), b"by beta")
    site.place(guest, "alpha")
    assert read(alpha.activate(disk)) == b"by beta"


@pytest.mark.slow
def test_deactivating_an_open_disk_is_refused(site, alpha, disk):
    with opened(alpha.path(disk)) as guest:
        assert refusal(alpha.deactivate, disk).code == "DEVICE_IN_USE"
        write_to(guest, b"afterwards")


@pytest.mark.slow
def test_deactivating_on_another_node_changes_nothing(site, disk):
    site.storage("beta").deactivate(disk)
    assert site.holders(disk) == ["alpha"]


@pytest.mark.slow
def test_another_node_cannot_free_or_roll_back_a_running_guests_disk(site, alpha, disk):
    beta = site.storage("beta")
    alpha.on_disk("volume_snapshot", disk, "before")
    assert refusal(beta.free, disk).code == "VOLUME_HELD"
    assert refusal(beta.on_disk, "volume_snapshot_rollback", disk, "before").code == "VOLUME_HELD"
    assert site.holders(disk) == ["alpha"]


@pytest.mark.slow
def test_the_guests_node_frees_a_disk_that_a_former_node_still_holds(site, guest, disk):
    site.place(guest, "beta")
    site.storage("beta").free(disk)
    assert site.storage("beta").sizes(guest) == {}


@pytest.mark.slow
def test_parallel_clones_of_a_stopped_guest_all_activate_its_disk(site, alpha):
    disk = alpha.alloc(site.new_guest())
    assert len(set(at_once(lambda _clone: alpha.activate(disk), [1, 2, 3, 4]))) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "config"),
    [
        ("qemu", "scsi1: repl:{disk},size=4M\n"),
        ("qemu", "cores: 1\n\n[PENDING]\nscsi1: repl:{disk}\n\n[monday]\ncores: 2\n"),
        ("lxc", "mp0: repl:{disk},mp=/srv\n"),
    ],
)
def test_a_recovered_guest_takes_a_disk_that_is_named_after_another(site, disk, kind, config):
    user = site.new_guest()
    site.place(user, "beta", config=config.format(disk=disk), kind=kind)
    assert read(site.storage("beta").activate(disk)) == b"by alpha"


@pytest.mark.slow
def test_the_guest_in_a_disks_name_cannot_take_it_from_the_guest_that_uses_it(site, guest, disk):
    site.place(site.new_guest(), "alpha", config=f"scsi1: repl:{disk}\n")
    site.place(guest, "beta", config=f"unused0: repl:{disk}\n")
    assert refusal(site.storage("beta").free, disk).code == "VOLUME_HELD"
    assert site.holders(disk) == ["alpha"]


@pytest.mark.slow
def test_a_migration_keeps_both_holds_of_a_disk_that_is_named_after_another(site, alpha, disk):
    site.place(site.new_guest(), "alpha", lock="migrate", config=f"scsi1: repl:{disk}\n")
    with opened(alpha.path(disk)):
        site.storage("beta").activate(disk, migrated_from="alpha")
        refusal(alpha.activate, disk)
    assert site.holders(disk) == ["alpha", "beta"]


@pytest.mark.slow
def test_a_disk_that_the_kubernetes_driver_has_unplugged_can_go_to_another_node(site, alpha, guest):
    # Proxmox does not deactivate an unplugged disk, and activates it before a configuration has it.
    disk = alpha.alloc(guest, 4096, f"vm-{guest}-pvc-data")
    write(alpha.activate(disk), b"by alpha")
    assert read(site.storage("beta").activate(disk)) == b"by alpha"


@pytest.mark.slow
def test_the_advice_for_a_dead_holder_works_on_the_node_that_was_refused(site, disk):
    beta = site.storage("beta")
    advice = str(refusal(beta.activate, disk)).partition("is dead")[2]
    for command in re.findall(r"replctl ([^&\[]+)", advice):
        site.nodes["beta"].ctl_ok(*command.split())
    assert read(beta.activate(disk)) == b"by alpha"


@pytest.mark.slow
def test_a_rollback_that_could_not_take_the_disk_is_refused_beforehand(site, alpha, disk):
    alpha.on_disk("volume_snapshot", disk, "before")
    error = refusal(site.storage("beta").on_disk, "volume_rollback_is_possible", disk, "before")
    assert error.code == "VOLUME_HELD"
