"""The plugin while a node or etcd is away, and beside a daemon of an older release."""

import contextlib
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from repl.attach.registry import Folder
from repl.node.worker.commands.call import KEPT_S
from tests.e2e.proxmox.scene import (
    end_hold,
    lose_etcd,
    opened,
    paused_at,
    read,
    refusal,
    running_site,
    write,
)
from tests.support.daemon import wait_for
from tests.support.listing import cluster_of, ctl, wait_healthy, wait_listed
from tests.support.nodes import Nodes
from tests.support.proxmox import Storage
from tests.support.released import RELEASE_0_4, RELEASE_0_5, released_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
def site():
    with running_site(2) as made:
        yield made


def test_a_guest_starts_on_the_survivor_while_its_disk_fails_over(site, alpha):
    guest = site.new_guest()
    disk = alpha.alloc(guest)
    write(alpha.activate(disk), b"before the crash")
    wait_healthy(site.nodes["beta"], disk)
    site.nodes["alpha"].kill()
    site.place(guest, "beta")
    assert read(site.storage("beta").activate(disk)) == b"before the crash"


def test_a_pair_creates_and_deletes_disks_while_one_node_is_down(site, alpha):
    site.nodes["beta"].kill()
    disk = alpha.alloc(site.new_guest())
    write(alpha.activate(disk), b"on one replica")
    alpha.free(disk)
    assert alpha.sizes() == {}


def test_a_suspended_task_does_not_roll_back_a_second_time(site, alpha):
    primary = site.nodes["alpha"]
    disk = alpha.alloc(site.new_guest())
    wait_healthy(primary, disk)
    alpha.on_disk("volume_snapshot", disk, "first")
    fifos = [str(alpha.lock_folder / f"{name}.fifo") for name in ("first", "second")]
    for fifo in fifos:
        os.mkfifo(fifo)
    call = ("volume_snapshot_rollback", alpha.config, alpha.name, disk, "first")
    with ThreadPoolExecutor(1) as thread:
        task = thread.submit(alpha.call, *call, pauses_before="snapshot-rollback", pauses_at=fifos)
        with paused_at(fifos[0]):
            # The rollback waits for this worker, and so outlasts its first request.
            worker = site.nodes["beta"].signal_worker(signal.SIGSTOP, disk)
        with paused_at(fifos[1]):
            os.kill(worker, signal.SIGCONT)
            wait_for(lambda: primary.events("ROLLBACK_FINISHED"))
            write(alpha.activate(disk), b"later")
            alpha.deactivate(disk)
            time.sleep(KEPT_S + 1)
        task.result()
    assert read(alpha.activate(disk)) == b"later"


@pytest.fixture
def missed(site, alpha):
    """A disk whose snapshot `monday` was replaced while beta was away. Now only beta runs."""
    guest = site.new_guest()
    disk = alpha.alloc(guest)
    wait_healthy(site.nodes["alpha"], disk)
    alpha.on_disk("volume_snapshot", disk, "monday")
    site.nodes["beta"].kill()
    alpha.on_disk("volume_snapshot_delete", disk, "monday")
    alpha.on_disk("volume_snapshot", disk, "monday")
    site.nodes["alpha"].kill()
    site.nodes.start(site.nodes["beta"])
    site.place(guest, "beta")
    return disk


def test_no_clone_gets_an_earlier_snapshot_from_a_node_that_has_missed_the_present_one(
    site, missed
):
    error = refusal(site.storage("beta").clone, missed, site.new_guest("beta"), "monday")
    assert error.code == "SNAPSHOT_NOT_HELD"


def test_nor_if_the_primary_has_died_since_the_activation(site, missed):
    call = ("clone_image", missed, site.new_guest("beta"), "monday")
    assert refusal(site.storage("beta").on_disk, *call).code == "SNAPSHOT_NOT_HELD"


def test_such_a_node_reports_no_deletion_of_the_present_snapshot(site, missed):
    error = refusal(site.storage("beta").on_disk, "volume_snapshot_delete", missed, "monday")
    assert error.code == "SNAPSHOT_NOT_HELD"


def test_an_earlier_snapshot_that_outlives_the_present_one_does_not_pass_for_it(site, missed):
    beta = site.storage("beta")
    wait_for(lambda: ctl(site.nodes["beta"], "promote", missed, "--lose-data", missed))
    calls = [
        ("volume_rollback_is_possible", missed, "monday"),
        ("volume_snapshot_rollback", missed, "monday"),
        ("clone_image", missed, site.new_guest("beta"), "monday"),
    ]
    errors = [refusal(beta.on_disk, *each) for each in calls]
    errors.append(refusal(beta.activate, missed, "monday"))
    assert {each.code for each in errors} == {"NO_SUCH_SNAPSHOT"}


def test_a_suspended_clone_gets_no_other_snapshot_with_that_name(site, alpha):
    disk = alpha.alloc(site.new_guest())
    alpha.on_disk("volume_snapshot", disk, "monday")
    fifo = str(alpha.lock_folder / "clone.fifo")
    os.mkfifo(fifo)
    call = ("clone_image", alpha.config, alpha.name, disk, site.new_guest(), "monday")
    with ThreadPoolExecutor(1) as thread:
        task = thread.submit(refusal, alpha.call, *call, pauses_before="create", pauses_at=[fifo])
        with paused_at(fifo):
            alpha.on_disk("volume_snapshot_delete", disk, "monday")
            alpha.on_disk("volume_snapshot", disk, "monday")
        assert "is not the one" in str(task.result())


@pytest.mark.parametrize("primary", ["alpha", "beta"])
def test_nor_does_a_suspended_rollback(site, alpha, primary):
    disk = site.storage(primary).alloc(site.new_guest())
    wait_healthy(site.nodes["alpha"], disk)
    site.nodes[primary].wait_primary(disk)
    alpha.on_disk("volume_snapshot", disk, "monday")
    fifo = str(alpha.lock_folder / "rollback.fifo")
    os.mkfifo(fifo)
    call = ("volume_snapshot_rollback", alpha.config, alpha.name, disk, "monday")
    pause = {"pauses_before": "snapshot-rollback", "pauses_at": [fifo]}
    with ThreadPoolExecutor(1) as thread:
        task = thread.submit(refusal, alpha.call, *call, **pause)
        with paused_at(fifo):
            alpha.on_disk("volume_snapshot_delete", disk, "monday")
            alpha.on_disk("volume_snapshot", disk, "monday")
        assert "is not the one" in str(task.result())


def test_without_etcd_disks_are_listed_and_deactivated_but_not_deleted(site, alpha):
    disk = alpha.alloc(site.new_guest())
    device = alpha.activate(disk)
    lose_etcd(site)
    assert refusal(alpha.free, disk).code == "CATALOGUE_UNAVAILABLE"
    assert list(alpha.sizes()) == [disk]
    alpha.deactivate(disk)
    assert not device.exists()


def test_without_etcd_a_running_guest_can_be_backed_up(site, alpha):
    disk = alpha.alloc(site.new_guest())
    device = alpha.activate(disk)
    write(device, b"running")
    wait_healthy(site.nodes["alpha"], disk)
    with opened(device):
        lose_etcd(site)
        assert alpha.activate(disk) == device
        # These are the further calls for a container.
        alpha.on_disk("volume_snapshot", disk, "vzdump")
        assert read(alpha.activate(disk, "vzdump")) == b"running"
        alpha.on_disk("volume_snapshot_delete", disk, "vzdump", 0)


def test_without_etcd_a_device_that_no_guest_has_open_is_no_evidence_of_its_label(site, alpha):
    disk = alpha.alloc(site.new_guest())
    alpha.activate(disk)
    lose_etcd(site)
    assert refusal(alpha.on_disk, "volume_snapshot", disk, "x").code == "CATALOGUE_UNAVAILABLE"


@contextlib.contextmanager
def starting_in_version_8(storage, disk):
    """Have a start ask for the disk's path before the block, and activate the disk after it."""
    fifo = storage.lock_folder / f"{disk}.fifo"
    os.mkfifo(fifo)
    steps = [str(fifo), ["activate_volume", storage.name, storage.config, disk]]
    with ThreadPoolExecutor(1) as thread:
        start = thread.submit(storage.call, "path", storage.config, disk, storage.name, then=steps)
        with fifo.open("w"):
            yield
        start.result()


def test_a_start_that_has_begun_without_etcd_goes_on_when_that_is_back(site, alpha):
    disk = alpha.alloc(site.new_guest())
    lose_etcd(site)
    with starting_in_version_8(alpha, disk):
        site.nodes.voters.start()
    assert site.holders(disk) == ["alpha"]


def test_such_a_start_fails_if_its_path_leads_to_a_disk_that_was_reassigned(site, alpha):
    beta = site.storage("beta")
    guest = site.new_guest()
    heir = site.new_guest()
    disk = beta.alloc(guest)
    wait_healthy(site.nodes["alpha"], disk)
    site.nodes["alpha"].kill()
    beta.on_disk("rename_volume", disk, heir, None)
    beta.alloc(guest)
    site.nodes.voters.kill()
    site.nodes.start(site.nodes["alpha"])

    def start():
        with starting_in_version_8(alpha, disk):
            site.nodes.voters.start()
            alpha.activate(f"vm-{heir}-disk-0")

    assert refusal(start).code == "CATALOGUE_UNAVAILABLE"


def test_without_etcd_pvesm_prints_no_path_of_a_disk_that_was_reassigned(site, alpha):
    beta = site.storage("beta")
    guest = site.new_guest()
    disk = alpha.alloc(guest)
    alpha.activate(disk)
    wait_healthy(site.nodes["alpha"], disk)
    site.nodes["alpha"].kill()
    heir = site.new_guest("beta")
    site.place(guest, "beta")
    beta.on_disk("rename_volume", disk, heir, None)
    beta.alloc(guest)
    wait_listed(site.nodes["beta"], disk, lambda each: each["primary"] == "beta")
    site.nodes.voters.kill()
    site.nodes.start(site.nodes["alpha"])
    refusal(replace(alpha, caller="pvesm").path, disk)


def test_without_etcd_pvesm_prints_the_path_of_a_running_guests_disk(site, alpha):
    disk = alpha.alloc(site.new_guest())
    device = alpha.activate(disk)
    with opened(device):
        lose_etcd(site)
        assert replace(alpha, caller="pvesm").path(disk) == device


def test_the_status_tells_that_etcd_is_away(site, alpha):
    lose_etcd(site)
    assert "etcd" in "".join(alpha.answer("status", "repl", alpha.config, {})["notes"])


@pytest.fixture
def degraded_disk(site, alpha):
    disk = alpha.alloc(site.new_guest())
    wait_healthy(site.nodes["alpha"], disk)
    site.nodes["beta"].kill()
    wait_listed(site.nodes["alpha"], disk, lambda each: each["level"] != "ok")
    wait_for(lambda: not all(each["up"] for each in cluster_of(site.nodes["alpha"])["nodes"]))
    return disk


def test_the_status_names_a_dead_peer_once_however_often_it_is_asked(alpha, degraded_disk):
    notes = alpha.answer("status", "repl", alpha.config, {}, repetitions=3)["notes"]
    assert len([each for each in notes if "beta" in each]) == 1


def test_the_start_of_a_guest_on_one_replica_ends_with_a_warning(alpha, degraded_disk):
    answer = alpha.answer("activate_volume", "repl", alpha.config, degraded_disk, None, {})
    (warning,) = answer["task_warnings"]
    assert degraded_disk in warning


def test_a_healthy_cluster_causes_no_warning(site, alpha):
    disk = alpha.alloc(site.new_guest())
    wait_healthy(site.nodes["alpha"], disk)
    assert not alpha.answer("activate_volume", "repl", alpha.config, disk, None, {})[
        "task_warnings"
    ]


def test_a_pair_makes_and_clones_a_template_while_one_node_is_down(site, alpha):
    site.nodes["beta"].kill()
    disk = alpha.alloc(site.new_guest())
    write(alpha.activate(disk), b"on one replica")
    clone = alpha.clone(alpha.make_base(disk), site.new_guest())
    assert read(alpha.activate(clone)) == b"on one replica"


def test_a_clone_whose_node_dies_fails_and_can_be_repeated(site, alpha):
    disk = alpha.alloc(site.new_guest())
    write(alpha.activate(disk), b"template")
    base = alpha.make_base(disk)
    guest = site.new_guest()
    site.nodes["beta"].signal_worker(signal.SIGSTOP, disk)
    with ThreadPoolExecutor(1) as thread:
        task = thread.submit(refusal, alpha.clone, base, guest)
        wait_for(lambda: alpha.sizes(guest))
        site.nodes["beta"].kill()
        assert task.result().code == "NODE_LAGS"
    assert alpha.sizes(guest) == {}
    assert read(alpha.activate(alpha.clone(base, guest))) == b"template"


@contextlib.contextmanager
def hanging_with_device(node, name):
    """Pause a node's daemon, and the monitor of one of its devices."""
    monitor = Folder(node.folder, name).load().guardian
    monitor.signal(signal.SIGSTOP)
    node.freeze()
    try:
        yield
    finally:
        monitor.signal(signal.SIGCONT)
        node.thaw()


def test_a_node_that_missed_the_rebuild_of_a_template_gets_its_new_data(site, alpha):
    beta = site.storage("beta")
    template = site.new_guest()
    volume = alpha.alloc(template)
    write(alpha.activate(volume), b"former template")
    base = alpha.make_base(volume)
    wait_healthy(site.nodes["alpha"], volume)
    beta.activate(base)
    with hanging_with_device(site.nodes["beta"], snapshot_device(site.nodes["beta"])):
        alpha.free(base)
        write(alpha.activate(alpha.alloc(template)), b"new template")
        alpha.make_base(volume)
    (clone,) = beta.on_disk("clone_image", base, site.new_guest("beta"), None)
    assert read(beta.activate(clone)) == b"new template"
    assert read(beta.activate(base)) == b"new template"
    wait_healthy(site.nodes["alpha"], volume)


def test_an_undeleted_template_gets_its_replica_on_a_node_that_missed_the_deletion(site, alpha):
    volume = alpha.alloc(site.new_guest())
    base = alpha.make_base(volume)
    wait_healthy(site.nodes["alpha"], volume)
    site.storage("beta").activate(base)
    with hanging_with_device(site.nodes["beta"], snapshot_device(site.nodes["beta"])):
        alpha.free(base)
    # It is refused until a replica is in the wastebasket.
    wait_for(lambda: site.nodes["alpha"].ctl("undelete", volume).returncode == 0)
    wait_healthy(site.nodes["alpha"], volume)


def snapshot_device(node):
    """Return VOL@SNAPSHOT for the only such device of a node."""
    (link,) = (node.control.parent / "devices").glob("*@*")
    return link.name


@pytest.fixture
def reused(site, alpha):
    """A disk with a snapshot. An open device keeps the former disk of its name on beta."""
    guest = site.new_guest()
    disk = alpha.alloc(guest)
    alpha.on_disk("volume_snapshot", disk, "monday")
    wait_healthy(site.nodes["alpha"], disk)
    with site.storage("beta").activate(disk, "monday").open("rb"):
        with hanging_with_device(site.nodes["beta"], f"{disk}@monday"):
            alpha.free(disk)
            alpha.alloc(guest)
            alpha.on_disk("volume_snapshot", disk, "tuesday")
        wait_for(lambda: "earlier volume" in site.nodes["alpha"].ctl("list").stdout)
        yield disk
    site.nodes["beta"].ctl("detach", f"{disk}@monday")
    wait_healthy(site.nodes["alpha"], disk)


def test_list_advises_to_detach_what_keeps_a_former_disk(site, reused):
    listed = site.nodes["alpha"].ctl("list").stdout
    assert "on beta, unmount or detach" in listed
    assert "--discard" not in listed


def test_a_node_that_keeps_a_former_disk_deletes_the_snapshot_of_the_new_one(site, reused):
    site.storage("beta").on_disk("volume_snapshot_delete", reused, "tuesday")
    assert "tuesday" not in site.nodes["alpha"].ctl_ok("snapshot", "list", reused)


def test_a_guest_starts_on_a_node_that_has_a_snapshot_device_of_its_former_disk(site, alpha):
    beta = site.storage("beta")
    guest = site.new_guest()
    disk = alpha.alloc(guest)
    alpha.on_disk("volume_snapshot", disk, "monday")
    wait_healthy(site.nodes["alpha"], disk)
    beta.activate(disk, "monday")
    with hanging_with_device(site.nodes["beta"], f"{disk}@monday"):
        alpha.free(disk)
        write(alpha.activate(alpha.alloc(guest)), b"new guest")
        alpha.deactivate(disk)
    site.place(guest, "beta")
    assert read(beta.activate(disk)) == b"new guest"


@pytest.fixture(scope="module")
def mixed_site():
    """The daemon of alpha runs release 0.5, as after an upgrade without its restart."""
    with running_site(2, alpha_tree=released_tree(RELEASE_0_5)) as made:
        yield made


@pytest.fixture
def failed(mixed_site):
    """A guest on alpha, and its disk, whose device was force-detached and is still open."""
    alpha = mixed_site.storage("alpha")
    guest = mixed_site.new_guest()
    disk = alpha.alloc(guest)
    mixed_site.place(guest, "alpha", config=f"scsi0: repl:{disk},cache=unsafe\n")
    with opened(alpha.activate(disk)):
        mixed_site.nodes["alpha"].ctl_ok("detach", disk, "--force", "--keep-hold")
        yield guest, disk


def test_release_0_5_takes_no_snapshot_that_lacks_what_qemu_never_flushes(mixed_site, failed):
    _, disk = failed
    error = refusal(mixed_site.storage("alpha").on_disk, "volume_snapshot", disk, "monday")
    assert error.code == "DAEMON_TOO_OLD"
    assert mixed_site.snapshots(disk) == []


def test_nor_does_it_save_the_memory_of_a_guest_that_has_a_failed_device(mixed_site, failed):
    guest, _ = failed
    error = refusal(mixed_site.storage("alpha").alloc, guest, name=f"vm-{guest}-state-monday")
    assert error.code == "DAEMON_TOO_OLD"


def test_nor_does_it_give_such_a_guest_a_new_hold(mixed_site, failed):
    _, disk = failed
    end_hold(mixed_site, disk)
    assert refusal(mixed_site.storage("alpha").activate, disk).code == "DAEMON_TOO_OLD"


def test_such_a_guest_cannot_migrate_from_release_0_5(mixed_site, failed):
    guest, disk = failed
    mixed_site.place(guest, "alpha", lock="migrate", config=f"scsi0: repl:{disk}\n")
    error = refusal(mixed_site.storage("beta").activate, disk, migrated_from="alpha")
    assert error.code == "HOLD_LOST"


def test_it_can_migrate_after_its_next_start(mixed_site):
    alpha = mixed_site.storage("alpha")
    guest = mixed_site.new_guest()
    disk = alpha.alloc(guest)
    alpha.activate(disk)
    mixed_site.nodes["alpha"].ctl_ok("detach", disk, "--force", "--keep-hold")
    write(alpha.activate(disk), b"restarted")
    mixed_site.place(guest, "alpha", lock="migrate", config=f"scsi0: repl:{disk}\n")
    assert read(mixed_site.storage("beta").activate(disk, migrated_from="alpha")) == b"restarted"


def test_a_daemon_of_release_0_4_is_named_as_too_old():
    with Nodes.make(1) as nodes:
        alpha = nodes["alpha"]
        alpha.root = released_tree(RELEASE_0_4)
        nodes.start()
        storage = Storage("alpha", alpha.control)
        assert refusal(storage.on_storage, "activate_storage", {}).code == "DAEMON_TOO_OLD"


@pytest.fixture
def without_backing(site, alpha):
    """Return a function that starts a guest on a node, and then takes alpha's replica away."""

    @contextlib.contextmanager
    def run_guest_on(node):
        guest = site.new_guest(node)
        disk = alpha.alloc(guest)
        site.place(guest, node, config=f"scsi0: repl:{disk}\n")
        daemon = site.nodes["alpha"]
        wait_healthy(daemon, disk)
        with opened(site.storage(node).activate(disk)):
            daemon.kill()
            (backing,) = daemon.backings.glob(f"{disk}.*")
            backing.unlink()
            daemon.start()
            site.nodes["beta"].wait_primary(disk)
            yield guest, disk

    return run_guest_on


def test_a_replica_that_cannot_be_opened_hides_no_other_nodes_hold(alpha, without_backing):
    with without_backing("beta") as (_, disk):
        assert refusal(alpha.make_base, disk).code == "VOLUME_HELD"


def test_nor_does_it_hide_the_hold_of_its_own_node(alpha, without_backing):
    with without_backing("alpha") as (guest, _):
        alpha.alloc(guest, name=f"vm-{guest}-state-monday")
