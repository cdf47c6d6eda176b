"""Under real libvirt, a guest has its volumes exactly while it runs.

The guests are paused, and have nothing to boot. The tests share one cluster.
"""

import re
from concurrent.futures import ThreadPoolExecutor
from xml.etree import ElementTree

import pytest

from repl.config.kinds import PEER_PORT
from tests.e2e.readme_blocks import MACHINES, NODES
from tests.e2e.recipes.hypervisors import Hypervisors, add_disk, example_domain
from tests.support.daemon import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

RECIPE = "docs/recipes/virtual-machine.md"
VOLUMES = ("vm", "extra")
START = "virsh start guest --paused"
MIGRATE = "virsh migrate --live --persistent guest qemu+ssh://{}/system"
TAKE_OVER = "replctl guest take-over guest --confirm guest"
#: A second hook, which holds the first incoming migration up while /run/held exists.
HOLDING_HOOK = "/etc/libvirt/hooks/qemu.d/hold-up"
HOLD_UP = """#!/bin/sh
[ "$2" = migrate ] && mkdir /run/held 2>/dev/null || exit 0
while [ -e /run/held ]; do sleep 0.1; done
"""
REMOVE_GUESTS = """
for each in $(virsh list --uuid); do virsh destroy $each; done
for each in $(virsh list --all --uuid); do virsh undefine --managed-save $each; done
"""


@pytest.fixture(scope="module")
def shared_hosts():
    with Hypervisors.make(libvirt=True, three_nodes=True) as hosts:
        for volume in VOLUMES:
            hosts.site.run("alpha", f"replctl create {volume} 16MiB --nodes alpha,beta")
        hosts.site.wait_ready()
        yield hosts


@pytest.fixture
def hosts(shared_hosts):
    """The cluster without guests. Their end must leave no device and no hold."""
    yield shared_hosts
    for name in MACHINES:
        shared_hosts.output(name, REMOVE_GUESTS)
    for name in MACHINES:
        assert shared_hosts.devices(name) == []
    for volume in VOLUMES:
        assert shared_hosts.holders(volume) == []


def domain_with_two_disks():
    domain = example_domain()
    add_disk(domain, "extra", "vdb")
    return domain


def define(hosts, name, domain):
    (hosts.site.machines[name].folder / "domain.xml").write_bytes(ElementTree.tostring(domain))
    hosts.output(name, "virsh define domain.xml")


def test_guest_migrates_there_and_back_with_all_its_disks(hosts):
    define(hosts, "alpha", domain_with_two_disks())
    hosts.output("alpha", START)
    for source, destination in (NODES, NODES[::-1]):
        hosts.output(source, MIGRATE.format(destination))
        assert [hosts.holders(volume) for volume in VOLUMES] == [[destination], [destination]]
        assert hosts.devices(source) == []
        # QEMU 7.2 cannot migrate a guest that has not run since its last migration.
        hosts.output(destination, "virsh resume guest && virsh suspend guest")


@pytest.mark.parametrize("options", ["", "--p2p", "--p2p --tunnelled", "--dname other"])
def test_each_kind_of_migration_reaches_a_node_without_a_replica(hosts, options):
    domain = example_domain()
    domain.find("name").text = ".it's $(a) guest.xml"
    define(hosts, "alpha", domain)
    uuid = hosts.output("alpha", "virsh list --all --uuid")
    hosts.output("alpha", f"virsh start --paused {uuid}")
    hosts.output("alpha", f"virsh migrate --live {options} {uuid} qemu+ssh://witness/system")
    assert hosts.holders("vm") == ["witness"]


def start_on_alpha_and_define_on_beta(hosts):
    define(hosts, "alpha", example_domain())
    hosts.output("alpha", "virsh dumpxml guest | ssh beta virsh define /dev/stdin")
    hosts.output("alpha", START)


def start_on_alpha_and_take_over_on_beta(hosts):
    """Leave a fenced copy on alpha, and the guest and its primary on beta."""
    hosts.make_primary("vm", "alpha")
    start_on_alpha_and_define_on_beta(hosts)
    hosts.output("beta", f"{TAKE_OVER} && {START}")
    wait_for(lambda: hosts.devices("alpha") == [], what="the old device fails")
    wait_for(lambda: hosts.status("vm")["node"] == "beta", what="the primary follows")
    hosts.site.wait_ready()


def test_fenced_copy_on_a_silent_node_cannot_migrate_to_a_third(hosts):
    start_on_alpha_and_take_over_on_beta(hosts)
    # libvirt and QEMU still get through.
    hosts.site.machines["alpha"].drop_arriving([f"iifname eth0 tcp dport {PEER_PORT}"])
    try:
        refusal = hosts.refusal("alpha", MIGRATE.format("witness"))
    finally:
        hosts.mend()
        hosts.site.wait_ready()
    assert "is not migrating it" in refusal
    assert (hosts.holders("vm"), hosts.devices("witness")) == (["beta"], [])


def test_fenced_copy_on_a_silent_node_cannot_migrate_while_the_real_guest_does(hosts):
    start_on_alpha_and_take_over_on_beta(hosts)
    hosts.output("witness", f"printf %s '{HOLD_UP}' | install /dev/stdin {HOLDING_HOOK}")
    hosts.site.machines["alpha"].drop_arriving([f"iifname eth0 tcp dport {PEER_PORT}"])
    with ThreadPoolExecutor(1) as pool:
        try:
            real = pool.submit(hosts.output, "beta", MIGRATE.format("witness"))
            wait_for(lambda: hosts.output("witness", "ls -d /run/held"), what="beta's copy leaves")
            refusal = hosts.refusal("alpha", MIGRATE.format("witness"))
        finally:
            hosts.output("witness", f"rm -rf {HOLDING_HOOK} /run/held")
            hosts.mend()
            hosts.site.wait_ready()
    assert "[HOLD_LOST]" in refusal
    real.result()
    assert hosts.holders("vm") == ["witness"]


def test_new_copy_migrates_while_the_fenced_one_is_left(hosts):
    start_on_alpha_and_define_on_beta(hosts)
    hosts.output("beta", f"{TAKE_OVER} && {START}")
    hosts.output("beta", MIGRATE.format("witness"))
    assert hosts.holders("vm") == ["witness"]


def test_fenced_copy_cannot_migrate_after_its_node_has_taken_the_disks_back(hosts):
    start_on_alpha_and_define_on_beta(hosts)
    hosts.output("beta", TAKE_OVER)
    wait_for(lambda: hosts.devices("alpha") == [], what="the old device fails")
    hosts.output("alpha", f"{TAKE_OVER} && replctl attach vm --hold")
    assert "[HOLD_LOST]" in hosts.refusal("alpha", "replctl guest renew-token guest")
    assert "[HOLD_LOST]" in hosts.refusal("alpha", MIGRATE.format("witness"))


def test_the_command_in_the_refusal_takes_all_disks_over(hosts):
    for name in NODES:
        define(hosts, name, domain_with_two_disks())
    hosts.output("alpha", START)
    refusal = hosts.refusal("beta", START)
    assert "[VOLUME_HELD]" in refusal
    assert [hosts.holders(volume) for volume in VOLUMES] == [["alpha"], ["alpha"]]
    command = re.search(r"replctl guest take-over \S+", refusal)[0]
    assert "[NOT_CONFIRMED]" in hosts.refusal("beta", command)
    hosts.output("beta", f"{command} --confirm guest")
    hosts.output("beta", START)
    assert [hosts.holders(volume) for volume in VOLUMES] == [["beta"], ["beta"]]


@pytest.mark.parametrize("is_defined", [False, True], ids=["new", "defined"])
def test_start_after_an_offline_migration_does_not_join_the_running_guest(hosts, is_defined):
    define(hosts, "alpha", example_domain())
    if is_defined:
        hosts.output("alpha", "virsh dumpxml guest | ssh beta virsh define /dev/stdin")
    hosts.output("alpha", START)
    hosts.output("alpha", "virsh migrate --offline --persistent guest qemu+ssh://beta/system")
    assert "[VOLUME_HELD]" in hosts.refusal("beta", START)
    assert hosts.holders("vm") == ["alpha"]


def test_start_after_a_migration_that_failed_early_does_not_join_the_running_guest(hosts):
    define(hosts, "alpha", example_domain())
    hosts.output("alpha", "virsh dumpxml guest | ssh beta virsh define /dev/stdin")
    hosts.output("alpha", START)
    another_hook = "/etc/libvirt/hooks/qemu.d/veto"
    hosts.output("beta", f"install /usr/bin/false {another_hook}")
    hosts.refusal("alpha", MIGRATE.format("beta"))
    hosts.output("beta", f"rm {another_hook}")
    assert hosts.output("beta", "ls /run/repl/arriving")
    assert "[VOLUME_HELD]" in hosts.refusal("beta", START)


def test_disk_that_is_refused_releases_the_disks_before_it(hosts):
    define(hosts, "alpha", domain_with_two_disks())
    hosts.output("alpha", "mkdir -p /srv/extra; replctl attach extra --hold")
    hosts.output("alpha", "replctl mount extra /srv/extra --mkfs ext4")
    assert "[DEVICE_IN_USE]" in hosts.refusal("alpha", START)
    assert (hosts.devices("alpha"), hosts.holders("vm")) == (["extra"], [])
    hosts.output("alpha", "replctl umount /srv/extra && replctl detach extra")


def test_qemu_that_fails_to_start_releases_the_disks(hosts):
    domain = example_domain()
    domain.find("devices/disk/driver").set("type", "qcow2")
    define(hosts, "alpha", domain)
    assert "qcow2" in hosts.refusal("alpha", START)
    assert (hosts.devices("alpha"), hosts.holders("vm")) == ([], [])


def test_second_guest_with_the_same_volume_is_refused_and_leaves_the_first_its_device(hosts):
    define(hosts, "alpha", example_domain())
    twin = example_domain()
    twin.find("name").text = "-twin's $(name)"
    define(hosts, "alpha", twin)
    hosts.output("alpha", START)
    start_twin = "virsh start --paused $(virsh list --inactive --uuid)"
    assert "[DEVICE_IN_USE]" in hosts.refusal("alpha", start_twin)
    assert (hosts.devices("alpha"), hosts.holders("vm")) == (["vm"], ["alpha"])


def test_managed_save_releases_the_disk_and_the_restore_attaches_it(hosts):
    define(hosts, "alpha", example_domain())
    hosts.output("alpha", f"{START} && virsh managedsave guest")
    assert hosts.holders("vm") == []
    hosts.output("beta", "replctl attach vm --hold")
    assert "[VOLUME_HELD]" in hosts.refusal("alpha", START)
    hosts.output("beta", "replctl detach vm")
    hosts.output("alpha", START)
    assert hosts.holders("vm") == ["alpha"]


def test_restored_guest_migrates(hosts):
    define(hosts, "alpha", example_domain())
    hosts.output("alpha", "virsh start guest && virsh managedsave guest && virsh start guest")
    hosts.output("alpha", MIGRATE.format("beta"))
    assert hosts.holders("vm") == ["beta"]


def test_guest_outlives_a_restart_of_libvirt(hosts):
    define(hosts, "alpha", example_domain())
    hosts.output("alpha", START)
    before = hosts.status("vm")["holder"]
    hosts.follow(RECIPE, "Prepare each node")
    hosts.output("alpha", "virsh qemu-monitor-command guest --hmp info block")
    assert hosts.status("vm")["holder"] == before


def test_guest_that_ends_while_libvirt_is_down_is_released_when_it_returns(hosts):
    define(hosts, "alpha", example_domain())
    hosts.output("alpha", START)
    hosts.site.run("alpha", "systemctl stop libvirtd; kill -9 $(cat /run/libvirt/qemu/guest.pid)")
    hosts.site.run("alpha", "systemctl start libvirtd")
    wait_for(lambda: hosts.holders("vm") == [], what="the volume is released")


def test_hot_plugged_disk_migrates_and_is_released(hosts):
    define(hosts, "alpha", example_domain())
    hosts.output("alpha", START)
    hosts.follow(RECIPE, "Add a disk to a running guest")
    hosts.output("alpha", MIGRATE.format("beta"))
    assert (hosts.holders("data"), hosts.devices("alpha")) == (["beta"], [])


def test_unplugged_disk_is_released_when_the_guest_stops(hosts):
    domain = example_domain()
    # Unlike a PCI device, a SCSI disk is unplugged without the guest's consent.
    add_disk(domain, "extra", "sda", bus="scsi")
    ElementTree.SubElement(domain.find("devices"), "controller", type="scsi", model="virtio-scsi")
    define(hosts, "alpha", domain)
    hosts.output("alpha", f"{START} && virsh detach-disk guest sda")
    assert "extra" not in hosts.output("alpha", "virsh domblklist guest")
    hosts.output("alpha", "virsh destroy guest")
    assert hosts.holders("extra") == []
