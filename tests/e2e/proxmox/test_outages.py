"""The plugin while a node or etcd is away, and beside a daemon of an older release."""

import pytest

from tests.e2e.proxmox.scene import read, refusal, running_site, write
from tests.support.daemon import wait_for
from tests.support.listing import cluster_of, wait_healthy
from tests.support.nodes import Nodes
from tests.support.proxmox import Storage
from tests.support.released import RELEASE_0_4, released_tree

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


def test_without_etcd_disks_are_listed_and_deactivated_but_not_deleted(site, alpha):
    disk = alpha.alloc(site.new_guest())
    device = alpha.activate(disk)
    site.nodes.voters.kill()
    wait_for(lambda: cluster_of(site.nodes["alpha"])["stale"])
    assert refusal(alpha.free, disk).code == "CATALOGUE_UNAVAILABLE"
    assert list(alpha.sizes()) == [disk]
    alpha.deactivate(disk)
    assert not device.exists()


def test_a_daemon_of_release_0_4_is_named_as_too_old():
    with Nodes.make(1) as nodes:
        alpha = nodes["alpha"]
        alpha.root = released_tree(RELEASE_0_4)
        nodes.start()
        storage = Storage("alpha", alpha.control)
        assert refusal(storage.on_storage, "activate_storage", {}).code == "DAEMON_TOO_OLD"
