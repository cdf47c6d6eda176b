"""A Linux guest on an NBD disk keeps every synced file through failovers and live migrations.

`pytest -s` shows the pauses that the guest saw.
"""

import contextlib
import filecmp
import os
import re
import shlex
import subprocess
from xml.etree import ElementTree

import pytest

from tests.e2e.emulated import MEMORY_MIB, EmulatedMachine
from tests.e2e.readme_blocks import NODES
from tests.e2e.recipes.cluster import EXAMPLES, EtcdCluster, PacemakerCluster
from tests.support.daemon import ROOT, wait_for
from tests.support.patience import PATIENCE

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

FILE_BYTES, REST_S = 8 << 10, 0.02
PROGRESS_FILES, PROGRESS_DEADLINE_S = 20, 120.0 * PATIENCE
#: The guest does no I/O in the background. That would reveal a dead connection, and so hide a lack
#: of keepalives.
MAKE_IMAGE = """
mkfs.ext4 -q -N 32768 -E lazy_itable_init=0 guest.raw 256M
debugfs -w -R 'set_super_value mount_opts commit=600,no_prefetch_block_bitmaps' guest.raw
qemu-img convert -O qcow2 guest.raw guest.qcow2
"""
#: If the size is a multiple of 256 KiB, the emulation of QEMU 7.2 misses some writes to memory
#: during a migration, and the guest's kernel may crash on the destination.
MIGRATABLE_MEMORY_KIB = MEMORY_MIB * 1024 - 8
BAD_NEWS = re.compile(r"I/O error|EXT4-fs (error|warning)")


def disk_arguments(recipe):
    """Return the arguments for QEMU that the recipe's page shows."""
    page = (ROOT / f"docs/recipes/{recipe}.md").read_text()
    (fence,) = re.findall(r"```sh\n(-.*?)```", page, re.DOTALL)
    return shlex.split(fence.replace("\\\n", ""))


def follow(cluster, recipe):
    """Follow the page, with an empty ext4 as the guest's image."""
    for name in NODES:
        cluster.site.run(name, MAKE_IMAGE)
    cluster.follow(recipe)


class Guest:
    """A guest that writes one file after another to its disk."""

    def __init__(self, cluster, recipe, machine):
        self._cluster, self._recipe, self._starts = cluster, recipe, 0
        self._qemu, self._running = self._start_qemu(machine)
        self._qemu.ask("write", "/proc/sys/vm/dirty_writeback_centisecs", "0")
        self._qemu.ask("mount", "/dev/vda", "/mnt", "ext4")
        self._qemu.ask("start_writing", "/mnt", FILE_BYTES, REST_S)

    def _start_qemu(self, machine, *options):
        self._starts += 1
        folder = self._cluster.site.folder / f"qemu{self._starts}"
        options = [*disk_arguments(self._recipe), "-m", f"{MIGRATABLE_MEMORY_KIB}k", *options]
        running = self._cluster.cleanups.enter_context(contextlib.ExitStack())
        qemu = running.enter_context(EmulatedMachine.boot(folder, options, popen=machine.popen))
        return qemu, running

    def _written(self):
        assert self._qemu.monitor("query-status")["running"], self._qemu.log_tail()
        synced, error = self._qemu.ask("written")
        assert not error
        return synced

    def _wait_progress(self):
        goal = self._written() + PROGRESS_FILES
        wait_for(lambda: self._written() >= goal, PROGRESS_DEADLINE_S, "the guest syncs more files")

    @contextlib.contextmanager
    def riding_through(self, event):
        """Require progress before and after the event, and print the longest pause."""
        self._wait_progress()
        self._qemu.ask("take_longest_pause")
        yield
        self._wait_progress()
        pause_s = self._qemu.ask("take_longest_pause")
        print(f"pause: {self._recipe}, {self._cluster.engine}, {event}: {pause_s:.2f} s")

    def migrate(self, machine):
        uri, source = f"tcp:{machine.address}:4444", self._qemu
        destination, running = self._start_qemu(machine, "-incoming", "defer")
        destination.monitor("migrate-incoming", uri=uri)
        before = self._written()
        source.monitor("migrate", uri=uri)
        wait_for(lambda: source.monitor("query-migrate")["status"] in ("completed", "failed"))
        result = source.monitor("query-migrate")
        assert result["status"] == "completed", result
        wait_for(lambda: destination.monitor("query-status")["running"])
        self._running.close()
        self._qemu, self._running = destination, running
        # The guest's clock stands still during the downtime, so its own pause leaves that out.
        print(f"downtime: {result['downtime']} ms, {self._written() - before} files meanwhile")

    def assert_nothing_is_lost(self):
        """Stop writing, and have the guest read every file from the disk."""
        assert not self._qemu.ask("stop_writing")[1]
        self._qemu.ask("unmount", "/mnt")
        self._qemu.ask("mount", "/dev/vda", "/mnt", "ext4")
        assert self._qemu.ask("damaged", "/mnt") == []
        self._qemu.ask("unmount", "/mnt")
        assert not BAD_NEWS.findall(self._qemu.ask("kernel_log"))


def assert_replicas_hold_one_clean_filesystem(cluster, volume):
    cluster.wait_ready()
    folders = [cluster.site.machines[name].folder / "srv/repl" for name in NODES]
    backings = [path for folder in folders for path in folder.glob(f"{volume}*.img")]
    assert filecmp.cmp(*backings, shallow=False)
    environment = {"PATH": f"{os.environ['PATH']}:/usr/sbin"}
    subprocess.run(["e2fsck", "-fn", backings[0]], check=True, env=environment)


def test_libvirts_domain_has_the_arguments_of_the_page():
    domain = ElementTree.parse(EXAMPLES / "nbd-virtual-machine/domain.xml")
    passed = [each.get("value") for each in domain.iterfind("{*}commandline/{*}arg")]
    assert passed == disk_arguments("nbd-virtual-machine")


@pytest.mark.parametrize(
    ("kind", "move"),
    [
        (EtcdCluster, "replctl switch vm --drop-clients --to"),
        (PacemakerCluster, "crm_resource --resource vm-clone --move --promoted --node"),
    ],
    ids=["etcd", "pacemaker"],
)
def test_guest_keeps_running_through_a_failover_of_its_disk(kind, move):
    with kind.make() as cluster:
        cluster.site.run("alpha", "ln -s c cluster")
        follow(cluster, "nbd-virtual-machine")
        guest = Guest(cluster, "nbd-virtual-machine", cluster.client)
        cluster.wait_ready()
        victim = cluster.serving("vm")
        with guest.riding_through("power cut"):
            # The node's kernel takes one more request. QEMU then has nothing to send again.
            victim.freeze()
            wait_for(lambda: is_client_silent(victim), what="a request waits in the node")
            cluster.power_off(victim)
        cluster.boot(victim)
        cluster.wait_ready()
        with guest.riding_through("switch"):
            cluster.site.run(victim.name, f"{move} {victim.name}")
            wait_for(lambda: cluster.serving("vm") is victim, what="the volume has moved")
        guest.assert_nothing_is_lost()
        assert_replicas_hold_one_clean_filesystem(cluster, "vm")


def is_client_silent(machine):
    """Return whether the machine's NBD client has sent nothing for longer than an ACK takes."""
    listed = machine.call("ss", "-Htni", "state", "established", "sport", "10809").stdout
    return any(int(silent_ms) > 250 for silent_ms in re.findall(r"lastrcv:(\d+)", listed))


def test_guest_migrates_between_the_nodes_and_rides_through_their_changes():
    with EtcdCluster.make() as cluster:
        follow(cluster, "nbd-live-migration")
        cluster.wait_ready()
        home = cluster.primary("guest")
        away = cluster.site.machines[NODES[home.name == NODES[0]]]
        guest = Guest(cluster, "nbd-live-migration", home)
        for event, machine in (("migration to the secondary", away), ("migration back", home)):
            with guest.riding_through(event):
                guest.migrate(machine)
            assert cluster.primary("guest") is home
        with guest.riding_through("switch"):
            cluster.site.run(home.name, f"replctl switch guest --to {away.name}")
        assert cluster.primary("guest") is away
        with guest.riding_through("restart of its daemon"):
            cluster.site.run(home.name, "systemctl restart repld")
        cluster.wait_ready()
        with guest.riding_through("power cut"):
            cluster.power_off(away)
        cluster.boot(away)
        guest.assert_nothing_is_lost()
        assert_replicas_hold_one_clean_filesystem(cluster, "guest")
