"""A task that is suspended or stalls while its disk is deleted, and another one gets the name."""

import contextlib
import json
import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from tests.e2e.proxmox.scene import (
    import_disk,
    lose_etcd,
    opened,
    paused_at,
    read,
    refusal,
    running_site,
    write,
)
from tests.support.daemon import MIB, wait_for
from tests.support.listing import ctl, wait_healthy

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
def fifo(tmp_path):
    os.mkfifo(tmp_path / "fifo")
    return tmp_path / "fifo"


@pytest.fixture
def guest(site):
    return site.new_guest()


@pytest.fixture
def suspended(fifo):
    """Suspend a method before a request for the time of a block. Yield the task's future."""

    @contextlib.contextmanager
    def suspend(storage, before, *call, **options):
        options |= {"pauses_before": before, "pauses_at": [str(fifo)]}
        with ThreadPoolExecutor(1) as thread:
            task = thread.submit(storage.call, *call, **options)
            with paused_at(fifo):
                yield task

    return suspend


def new_disk(storage, guest, text):
    """Create an inactive disk with this text, and its snapshot `first`."""
    disk = storage.alloc(guest)
    write(storage.activate(disk), text)
    storage.deactivate(disk)
    storage.on_disk("volume_snapshot", disk, "first")
    return disk


def test_a_rollback_leaves_the_new_disk_alone(alpha, guest, suspended):
    disk = new_disk(alpha, guest, b"former")
    call = ("volume_snapshot_rollback", alpha.config, alpha.name, disk, "first")
    with suspended(alpha, "snapshot-rollback", *call) as task:
        alpha.free(disk)
        write(alpha.activate(new_disk(alpha, guest, b"new")), b"later")
        alpha.deactivate(disk)
    assert read(alpha.activate(disk)) == b"later"
    assert task.exception().code == "NO_SUCH_VOLUME"


def test_so_does_a_snapshots_deletion_that_has_begun_without_etcd(suspended):
    with running_site(2) as site, contextlib.ExitStack() as qemu:
        alpha = site.storage("alpha")
        guest = site.new_guest()
        disk = new_disk(alpha, guest, b"former")
        wait_healthy(site.nodes["alpha"], disk)
        qemu.enter_context(opened(alpha.activate(disk)))
        lose_etcd(site)
        call = ("volume_snapshot_delete", alpha.config, alpha.name, disk, "first")
        with suspended(alpha, "snapshot-delete", *call):
            qemu.close()
            site.nodes.voters.start()
            wait_healthy(site.nodes["alpha"], disk)
            alpha.free(disk)
            new_disk(alpha, guest, b"new")
        assert site.snapshots(disk) == ["first"]


@pytest.mark.parametrize("node", ["alpha", "beta", "gamma"])
@pytest.mark.parametrize(
    ("method", "replicas"), [("volume_snapshot", 3), ("volume_snapshot_delete", 2)]
)
def test_a_backup_deletes_no_snapshot_that_has_got_the_name_meanwhile(
    site, alpha, guest, suspended, node, method, replicas
):
    disk = replace(alpha, options=alpha.options | {"repl-replicas": replicas}).alloc(guest)
    wait_healthy(site.nodes["alpha"], disk)
    backup = replace(site.storage(node), caller="vzdump")
    backup.on_disk("volume_snapshot", disk, "vzdump")
    call = (method, backup.config, backup.name, disk, "vzdump")
    with suspended(backup, "snapshot-delete", *call):
        ctl(site.nodes["alpha"], "snapshot", "delete", disk, "vzdump")
        ctl(site.nodes["alpha"], "snapshot", "create", disk, "vzdump")
        operators = snapshot_ids(site, disk)
    assert snapshot_ids(site, disk) == operators


@pytest.mark.parametrize("replicas", [2, 3])
def test_each_node_tells_the_id_of_a_new_snapshot(site, alpha, guest, replicas):
    disk = replace(alpha, options=alpha.options | {"repl-replicas": replicas}).alloc(guest)
    wait_healthy(site.nodes["alpha"], disk)
    told = [ctl(node, "snapshot", "create", disk, node.name)["id"] for node in site.nodes.all]
    assert told == snapshot_ids(site, disk)


def snapshot_ids(site, disk):
    return [each["id"] for each in ctl(site.nodes["alpha"], "snapshot", "list", disk)["snapshots"]]


def test_an_import_whose_stream_breaks_does_not_delete_its_repetition(site, alpha, guest, fifo):
    beta = site.storage("beta")
    site.place(guest, "gamma", lock="migrate")
    disk = f"vm-{guest}-disk-0"
    header = MIB.to_bytes(8, "little")
    whole = fifo.with_name("whole")
    whole.write_bytes(header + b"imported".ljust(MIB, b"\0"))
    with ThreadPoolExecutor(1) as thread, fifo.open("r+b", buffering=0) as stalled:
        task = thread.submit(refusal, import_disk, alpha, fifo, disk)
        stalled.write(header)
        wait_for(lambda: alpha.path(disk).exists())
        site.storage("gamma").free(disk)
        import_disk(beta, whole, disk)
    task.result()
    assert read(beta.activate(disk)) == b"imported"


@contextlib.contextmanager
def cleaning_up_later(storage, guest, fifo):
    """Have a process create a disk before the block, and delete that name after it."""
    disk = f"vm-{guest}-disk-0"
    creation = ("alloc_image", guest, "raw", None, 4096)
    steps = [str(fifo), ["free_image", storage.name, storage.config, disk]]
    with ThreadPoolExecutor(1) as thread:
        task = thread.submit(storage.on_storage, *creation, then=steps)
        with paused_at(fifo):
            yield disk
        task.result()


def test_nor_does_the_cleanup_of_any_other_task(alpha, guest, fifo):
    with cleaning_up_later(alpha, guest, fifo) as disk:
        alpha.free(disk)
        alpha.alloc(guest)
    assert list(alpha.sizes(guest)) == [disk]


def test_a_later_request_to_pvedaemon_means_the_new_disk(alpha, guest, fifo):
    with cleaning_up_later(replace(alpha, process="priv"), guest, fifo) as disk:
        alpha.free(disk)
        alpha.alloc(guest)
    assert not alpha.sizes(guest)


def test_a_creation_that_has_outlasted_its_lock_deletes_no_other_disk(
    alpha, guest, suspended, tmp_path
):
    call = ("alloc_image", alpha.name, alpha.config, guest, "raw", None, 4096)
    with_expired_lock = replace(alpha, lock_folder=tmp_path)
    with suspended(with_expired_lock, "cluster/create", *call, times_out_after="cluster/create"):
        disk = new_disk(alpha, guest, b"new")
    assert read(alpha.activate(disk)) == b"new"


def erase(site, volume):
    ctl(site.nodes["alpha"], "delete", volume, "--purge", "--confirm", volume)


def test_a_linked_clone_is_not_made_of_the_new_disk(site, alpha, guest, suspended, tmp_path):
    disk = new_disk(alpha, guest, b"former")
    call = ("clone_image", alpha.config, alpha.name, disk, site.new_guest(), "first")
    with suspended(replace(alpha, lock_folder=tmp_path), "cluster/create", *call) as task:
        alpha.free(disk)
        new_disk(alpha, guest, b"new")
    assert task.exception().code == "NO_SUCH_VOLUME"


@pytest.fixture
def reassigned(site, alpha, guest):
    """A disk of another guest, whose volume has the name of the guest's next disk."""
    disk = new_disk(alpha, guest, b"reassigned")
    (volid,) = alpha.on_disk("rename_volume", disk, site.new_guest(), None)
    return volid.removeprefix(f"{alpha.name}:")


def test_a_task_does_not_get_the_snapshot_of_another_guests_disk(
    site, alpha, guest, reassigned, suspended
):
    call = ("map_volume", alpha.name, alpha.config, reassigned, "first")
    with suspended(alpha, "attach", *call) as task:
        erase(site, f"vm-{guest}-disk-0")
        new_disk(alpha, guest, b"another guest's")
    assert task.exception().code == "NO_SUCH_VOLUME"


def test_a_deleted_disks_path_does_not_lead_to_another_guests_disk(alpha, guest, reassigned):
    path = alpha.activate(reassigned)
    alpha.free(reassigned)
    alpha.activate(alpha.alloc(guest))
    assert not path.exists()


def monday_section(disk, state="", time_s=1700000000):
    """Return a guest's section `monday`. Without a state, Proxmox has completed that snapshot."""
    parent, last = ("", f"snapstate: {state}\n") if state else ("parent: monday\n", "")
    return f"{parent}\n[monday]\nscsi0: repl:{disk}\nsnaptime: {time_s}\n{last}"


@pytest.fixture
def unreached(site, alpha, guest):
    """A disk with an operator's snapshot `monday`. Proxmox's task for that name was killed."""
    disk = alpha.alloc(guest)
    ctl(site.nodes["alpha"], "snapshot", "create", disk, "monday")
    site.place(guest, "alpha", config=monday_section(disk, "prepare"))
    return disk


def test_the_removal_of_a_snapshot_that_was_never_taken_deletes_no_other(
    site, alpha, guest, unreached
):
    site.place(guest, "alpha", config=monday_section(unreached, "delete"))
    alpha.on_disk("volume_snapshot_delete", unreached, "monday")
    assert site.snapshots(unreached) == ["monday"]


def test_nor_does_its_clone_get_another(site, alpha, unreached):
    assert refusal(alpha.clone, unreached, site.new_guest(), "monday").code == "NO_SUCH_SNAPSHOT"


@pytest.fixture
def shared(site, alpha, guest):
    """A disk with a guest's snapshot `monday`. Another guest has begun one with that name."""
    disk = alpha.alloc(guest)
    site.place(guest, "alpha", config=monday_section(disk))
    alpha.on_disk("volume_snapshot", disk, "monday")
    other = site.new_guest()
    site.place(other, "alpha", config=monday_section(disk, "prepare", 1800000000))
    return disk, other


@pytest.mark.parametrize("is_restore", [False, True])
def test_a_guest_deletes_no_snapshot_of_another_that_shares_the_disk(
    site, alpha, shared, is_restore
):
    disk, other = shared
    config = "" if is_restore else monday_section(disk, "delete", 1800000000)
    site.place(other, "alpha", config=config)
    alpha.on_disk("volume_snapshot_delete", disk, "monday")
    assert site.snapshots(disk) == ["monday"]


def test_nor_does_it_take_one_in_place_of_a_lost_one_of_the_other(site, alpha, shared):
    disk, _ = shared
    ctl(site.nodes["alpha"], "snapshot", "delete", disk, "monday")
    assert refusal(alpha.on_disk, "volume_snapshot", disk, "monday").code == "SNAPSHOT_EXISTS"


@pytest.fixture(params=["qemu", "lxc"])
def shared_vzdump(request, site, alpha, guest):
    """Like `shared`, but a virtual machine has chosen the name of the containers' backups."""
    disk = alpha.alloc(guest)
    site.place(guest, "alpha", config=monday_section(disk).replace("monday", "vzdump"))
    alpha.on_disk("volume_snapshot", disk, "vzdump")
    other = site.new_guest()

    def set_others_state(state):
        config = monday_section(disk, state, 1800000000).replace("monday", "vzdump")
        site.place(other, "alpha", config=config, kind=request.param)

    return disk, set_others_state


def test_no_other_guest_deletes_a_virtual_machines_snapshot_vzdump(site, alpha, shared_vzdump):
    disk, set_others_state = shared_vzdump
    set_others_state("delete")
    alpha.on_disk("volume_snapshot_delete", disk, "vzdump")
    assert site.snapshots(disk) == ["vzdump"]


def test_nor_does_it_take_one_in_its_place(site, alpha, shared_vzdump):
    disk, set_others_state = shared_vzdump
    set_others_state("prepare")
    ctl(site.nodes["alpha"], "snapshot", "delete", disk, "vzdump")
    assert refusal(alpha.on_disk, "volume_snapshot", disk, "vzdump").code == "SNAPSHOT_EXISTS"


def test_a_backup_deletes_its_snapshot_although_another_leaves_the_disk_out(site, alpha, guest):
    disk = alpha.alloc(guest)
    backup = replace(alpha, caller="vzdump")
    config = f"parent: vzdump\n\n[vzdump]\nmp0: repl:{disk},mp=/srv"
    site.place(site.new_guest(), "alpha", config=f"{config}\n", kind="lxc")
    site.place(guest, "alpha", config=f"{config},backup=1\nsnapstate: prepare\n", kind="lxc")
    backup.on_disk("volume_snapshot", disk, "vzdump")
    site.place(guest, "alpha", config=f"{config},backup=1\nsnapstate: delete\n", kind="lxc")
    backup.on_disk("volume_snapshot_delete", disk, "vzdump")
    assert not site.snapshots(disk)


def test_a_restore_over_a_guest_deletes_no_snapshot_that_another_is_taking(site, alpha, guest):
    disk = alpha.alloc(guest)
    site.place(site.new_guest(), "alpha", config=monday_section(disk, "prepare"))
    alpha.on_disk("volume_snapshot", disk, "monday")
    alpha.on_disk("volume_snapshot_delete", disk, "monday")
    assert site.snapshots(disk) == ["monday"]


def test_a_snapshot_that_another_guest_has_only_begun_keeps_none(site, alpha, guest, shared):
    disk, _ = shared
    site.place(guest, "alpha", config=monday_section(disk, "delete"))
    alpha.on_disk("volume_snapshot_delete", disk, "monday")
    assert not site.snapshots(disk)


def test_a_backups_section_does_not_hide_the_record_of_a_virtual_machine(site, alpha, guest):
    disk = alpha.alloc(guest)
    site.place(site.new_guest(), "alpha", config=monday_section(disk).replace("monday", "vzdump"))
    alpha.on_disk("volume_snapshot", disk, "vzdump")
    ctl(site.nodes["alpha"], "snapshot", "delete", disk, "vzdump")
    ctl(site.nodes["alpha"], "snapshot", "create", disk, "vzdump")
    config = monday_section(disk, time_s=1800000000).replace("monday", "vzdump")
    site.place(guest, "alpha", config=config, kind="lxc")
    assert refusal(alpha.activate, disk, "vzdump").code == "NO_SUCH_SNAPSHOT"


def replace_monday(site, disk):
    """Put an operator's snapshot in the place of Proxmox's."""
    ctl(site.nodes["alpha"], "snapshot", "delete", disk, "monday")
    ctl(site.nodes["alpha"], "snapshot", "create", disk, "monday")


def test_nor_does_the_unfinished_section_of_a_guest_with_a_lower_id(site, alpha):
    other, guest = site.new_guest(), site.new_guest()
    disk = alpha.alloc(guest)
    site.place(guest, "alpha", config=monday_section(disk))
    alpha.on_disk("volume_snapshot", disk, "monday")
    replace_monday(site, disk)
    site.place(other, "alpha", config=monday_section(disk, "prepare", 1800000000))
    site.place(guest, "alpha", config="parent: monday\n" + monday_section(disk, "delete"))
    alpha.on_disk("volume_snapshot_delete", disk, "monday")
    assert site.snapshots(disk) == ["monday"]


def test_nor_does_a_section_that_appears_while_the_snapshot_is_taken(site, alpha, fifo):
    other, guest = site.new_guest(), site.new_guest()
    disk = alpha.alloc(guest)
    site.place(guest, "alpha", config=monday_section(disk, "prepare"))
    call = ("volume_snapshot", alpha.config, alpha.name, disk, "monday")
    pause = {"pauses_before": "snapshot-create", "pauses_at": [str(fifo)]}
    with ThreadPoolExecutor(1) as thread:
        task = thread.submit(alpha.call, *call, **pause)
        with paused_at(fifo) as news:
            site.place(other, "alpha", config=monday_section(disk, "prepare", 1800000000))
            json.dump(site.proxmox.guests, news)
        task.result()
    site.place(other, "alpha")
    site.place(guest, "alpha", config=monday_section(disk))
    replace_monday(site, disk)
    error = refusal(alpha.on_disk, "volume_snapshot_rollback", disk, "monday")
    assert error.code == "NO_SUCH_SNAPSHOT"
