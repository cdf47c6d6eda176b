"""Proxmox deactivates a disk only once. The daemon completes a release that could not finish."""

import contextlib
import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from tests.e2e.holder.scene import DEADLINE_S
from tests.e2e.proxmox.scene import opened, paused_at, read, refusal, write, write_to
from tests.support.attached import frozen
from tests.support.daemon import wait_for
from tests.support.listing import wait_healthy

pytestmark = [pytest.mark.timeout(600)]


@pytest.fixture
def guest(site):
    return site.new_guest("alpha")


@pytest.fixture
def disk(site, alpha, guest):
    """A disk that is active on alpha, which is its primary and its guest's node."""
    name = alpha.alloc(guest)
    write(alpha.activate(name), b"by alpha")
    wait_healthy(site.nodes["alpha"], name)
    return name


@contextlib.contextmanager
def amid_a_switch(node, disk):
    """Leave the disk without a primary during the block."""
    node.ctl_ok("failover", "pause", disk)
    node.ctl_ok("demote", disk)
    wait_for(lambda: frozen(node, disk), DEADLINE_S, "the device is frozen")
    yield
    wait_for(lambda: node.ctl("promote", disk).returncode == 0, DEADLINE_S, "a primary")


def wait_holders(site, disk, *nodes):
    wait_for(lambda: site.holders(disk) == [*nodes], DEADLINE_S, f"only {nodes} hold the disk")


def pending_on(node):
    return [each["volume"] for each in node.status()["pending_releases"]]


def test_a_migration_that_ends_amid_a_switch_is_followed_by_another(site, alpha, guest, disk):
    site.storage("beta").activate(disk, migrated_from="alpha")
    site.place(guest, "beta")
    with amid_a_switch(site.nodes["alpha"], disk):
        alpha.deactivate(disk)
    wait_holders(site, disk, "beta")
    assert read(site.storage("gamma").activate(disk, migrated_from="beta")) == b"by alpha"


def test_a_cancelled_migrations_target_is_released_when_qemu_has_exited(site, disk):
    beta = site.storage("beta")
    with opened(beta.activate(disk, migrated_from="alpha")):
        assert refusal(beta.deactivate, disk).code == "DEVICE_IN_USE"
    wait_holders(site, disk, "alpha")


@pytest.mark.slow
def test_a_guest_that_starts_again_keeps_its_disk(site, alpha, disk):
    with opened(alpha.path(disk)):
        refusal(alpha.deactivate, disk)
        assert disk in pending_on(site.nodes["alpha"])
        alpha.activate(disk)
        assert disk not in pending_on(site.nodes["alpha"])


@pytest.mark.slow
def test_a_refused_deletion_leaves_no_release_pending(site, alpha, disk):
    with opened(alpha.path(disk)) as running:
        assert refusal(alpha.free, disk).code == "DEVICE_IN_USE"
        write_to(running, b"afterwards")
        assert disk not in pending_on(site.nodes["alpha"])


@pytest.fixture
def left_open(site, alpha, guest, disk):
    """The guest has migrated to beta, and written there. A program keeps alpha's device open."""
    with opened(alpha.path(disk)):
        read(alpha.path(disk))
        device = site.storage("beta").activate(disk, migrated_from="alpha")
        site.place(guest, "beta")
        refusal(alpha.deactivate, disk)
        write(device, b"by beta")
        yield


@pytest.mark.slow
@pytest.mark.usefixtures("left_open")
def test_an_import_does_not_read_the_cache_from_before_a_migration(site, alpha, guest, disk):
    site.storage("beta").deactivate(disk)
    site.place(guest, "alpha")
    assert read(replace(alpha, caller="import").path(disk)) == b"by beta"


@pytest.mark.slow
@pytest.mark.usefixtures("left_open")
def test_nor_does_it_read_that_while_the_guest_runs_on_the_other_node(alpha, disk):
    assert refusal(replace(alpha, caller="import").path, disk).code == "VOLUME_HELD"


@pytest.mark.slow
def test_nor_if_an_earlier_request_to_that_pvedaemon_has_created_the_disk(site, alpha, guest):
    pvedaemon = replace(alpha, caller="import", process="priv")
    beta = site.storage("beta")
    disk = f"vm-{guest}-disk-0"
    fifo = alpha.lock_folder / f"{disk}.fifo"
    os.mkfifo(fifo)
    steps = ["return", str(fifo), ["path", alpha.config, disk, alpha.name]]
    creation = ("alloc_image", guest, "raw", None, 4096)
    with ThreadPoolExecutor(1) as thread, contextlib.ExitStack() as program:
        requests = thread.submit(pvedaemon.on_storage, *creation, then=steps)
        with paused_at(fifo):
            program.enter_context(opened(alpha.activate(disk)))
            read(alpha.path(disk))
            write(beta.activate(disk, migrated_from="alpha"), b"by beta")
            refusal(alpha.deactivate, disk)
            beta.deactivate(disk)
        requests.result()
        assert read(alpha.path(disk)) == b"by beta"
