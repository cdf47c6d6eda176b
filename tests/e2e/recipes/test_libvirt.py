"""A Linux guest under libvirt keeps every synced file, and a former host can write nothing.

`pytest -s` shows the longest pause that the guest saw during each event.
"""

import contextlib
import filecmp
import os
import re
import shutil
import socket
from concurrent.futures import ThreadPoolExecutor
from xml.etree import ElementTree

import pytest
import xxhash

from tests.e2e import emulated, guest_image
from tests.e2e.readme_blocks import NODES
from tests.e2e.recipes.hypervisors import Hypervisors, example_domain
from tests.e2e.recipes.test_virtual_machine import (
    BAD_NEWS,
    FILE_BYTES,
    MAKE_IMAGE,
    MIGRATABLE_MEMORY_KIB,
    PROGRESS_DEADLINE_S,
    PROGRESS_FILES,
    REST_S,
)
from tests.support.daemon import MIB, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

RECIPE = "docs/recipes/virtual-machine.md"
MIGRATION = "docs/recipes/live-migration.md"
BOOT = "var/lib/libvirt/boot"
AGENT_SOCKET = "var/lib/libvirt/qemu/agent.sock"
LOGS = "var/log/libvirt/qemu"
SECTOR_BYTES = 512
GROWN_BYTES = 2048 * MIB
#: Starts QEMU with `MIGRATABLE_MEMORY_KIB`, which libvirt would round up to whole MiB.
EMULATOR = f"""#!/bin/bash
set -- "${{@/:{emulated.MEMORY_MIB * MIB}/:{MIGRATABLE_MEMORY_KIB * 1024}}}"
exec qemu-system-x86_64 "$@" -m {MIGRATABLE_MEMORY_KIB}k
"""
#: Without a source of random numbers, the guest's Python does not start.
PROCESSOR = """<cpu mode="custom" check="none">
    <model>qemu64</model>
    <feature policy="require" name="rdrand"/>
</cpu>"""
#: The agent of `tests/e2e/guest_agent.py` needs two serial ports and a network card.
AGENT_DEVICES = f"""<devices>
    <emulator>/{BOOT}/emulator</emulator>
    <serial type="file"><source path="/{LOGS}/console.log"/><target port="0"/></serial>
    <serial type="unix">
        <source mode="bind" path="/{AGENT_SOCKET}"/>
        <log file="/{LOGS}/agent.log" append="off"/>
        <target port="1"/>
    </serial>
    <interface type="user"><model type="virtio"/><rom enabled="no"/></interface>
    <controller type="usb" model="none"/>
    <memballoon model="none"/>
</devices>"""


def bootable_domain():
    """Return the recipe's domain with the kernel and the agent of the emulated machine."""
    domain = example_domain()
    domain.find("memory").text = str(emulated.MEMORY_MIB)
    domain.append(ElementTree.fromstring(PROCESSOR))
    system = domain.find("os")
    ElementTree.SubElement(system, "kernel").text = f"/{BOOT}/vmlinuz"
    ElementTree.SubElement(system, "initrd").text = f"/{BOOT}/initramfs"
    # On a busy machine, the kernel's check of its timer can fail.
    ElementTree.SubElement(system, "cmdline").text = f"no_timer_check {emulated.kernel_line()}"
    devices = domain.find("devices")
    devices.remove(devices.find("console"))
    devices.extend(ElementTree.fromstring(AGENT_DEVICES))
    return ElementTree.tostring(domain)


@pytest.fixture
def hosts():
    """Two hypervisors that know the guest. alpha is the primary of its disk."""
    with Hypervisors.make(libvirt=True) as hosts:
        alpha, beta = (hosts.site.machines[name].folder for name in NODES)
        linux = guest_image.DEFAULT_LINUX
        shutil.copy(guest_image.kernel(linux), alpha / BOOT)
        guest_image.build(alpha / BOOT / "initramfs", linux, guest_image.Additions(["dd"]))
        (alpha / BOOT / "emulator").write_text(EMULATOR)
        (alpha / BOOT / "emulator").chmod(0o755)
        shutil.copytree(alpha / BOOT, beta / BOOT, dirs_exist_ok=True)
        (alpha / "domain.xml").write_bytes(bootable_domain())
        hosts.site.run("alpha", MAKE_IMAGE)
        hosts.follow(RECIPE, "Create the disk")
        hosts.follow(RECIPE, "Define the guest")
        hosts.make_primary("vm", "alpha")
        yield hosts


@contextlib.contextmanager
def agent_on(hosts, name, *, is_booting):
    """Yield the channel to the agent of the guest on this node."""
    folder = hosts.site.machines[name].folder
    if is_booting:
        said = folder / LOGS / "agent.log"
        wait_for(lambda: '"up"}\n' in said.read_text(), emulated.BOOT_DEADLINE_S, "the guest boots")
    with socket.socket(socket.AF_UNIX) as channel:
        channel.connect(str(folder / AGENT_SOCKET))
        logs = (folder / LOGS / "console.log", folder / LOGS / "guest.log")
        yield emulated.AgentChannel(channel, *logs)


def start_writing(agent):
    agent.ask("mount", "/dev/vda", "/mnt", "ext4")
    agent.ask("start_writing", "/mnt", FILE_BYTES, REST_S)
    wait_progress(agent)
    agent.ask("take_longest_pause")


def synced_files(agent):
    synced, error = agent.ask("written")
    assert not error
    return synced


def wait_progress(agent):
    goal = synced_files(agent) + PROGRESS_FILES
    wait_for(lambda: synced_files(agent) >= goal, PROGRESS_DEADLINE_S, "the guest syncs more files")


def job_figure(hosts, name, label, options=""):
    """Return a number from libvirt's statistics of the guest's migration, or 0 if it has none."""
    shown = hosts.output(name, f"virsh domjobinfo guest {options}")
    found = re.search(rf"^{label}: +([\d.]+)", shown, re.MULTILINE)
    return float(found[1]) if found else 0.0


def cancel_a_migration(hosts):
    # At 1 MiB/s the migration cannot end before it is cancelled.
    speed = hosts.output("alpha", "virsh migrate-getspeed guest")
    hosts.output("alpha", "virsh migrate-setspeed guest 1")
    with ThreadPoolExecutor(1) as pool:
        migration = pool.submit(hosts.follow, MIGRATION, "Migrate")
        wait_for(
            lambda: migration.done() or job_figure(hosts, "alpha", "Memory processed"),
            PROGRESS_DEADLINE_S,
            "the memory is being copied",
        )
        holders = hosts.holders("vm")
        hosts.follow(MIGRATION, "Cancel a migration")
        assert isinstance(migration.exception(), AssertionError)
    assert holders == ["alpha", "beta"]
    hosts.output("alpha", f"virsh migrate-setspeed guest {speed}")


def assert_new_space_works(agent):
    size = "/sys/block/vda/size"
    wait_for(
        lambda: int(agent.ask("read", size)) * SECTOR_BYTES == GROWN_BYTES, what="a larger disk"
    )
    last = GROWN_BYTES // SECTOR_BYTES - 1
    text = "x" * SECTOR_BYTES
    agent.ask("write", "/tmp/sector", text)
    agent.ask("run", "dd", "if=/tmp/sector", "of=/dev/vda", f"seek={last}", "oflag=direct")
    assert agent.ask("run", "dd", "if=/dev/vda", f"skip={last}", "iflag=direct") == text


def assert_replicas_are_equal(hosts):
    hosts.site.wait_ready()
    assert filecmp.cmp(*(hosts.backing(name, "vm") for name in NODES), shallow=False)


def test_guest_writes_through_migrations_a_grow_and_a_failover(hosts, record_property):
    def note_pause(event, agent, downtime_s=0.0):
        wait_progress(agent)
        pause_s = agent.ask("take_longest_pause") + downtime_s
        record_property(f"pause_s, {event}", pause_s)
        print(f"pause: libvirt, {event}: {pause_s:.2f} s, at a load of {os.getloadavg()[0]:.1f}")

    hosts.follow(RECIPE, "Start the guest")
    with agent_on(hosts, "alpha", is_booting=True) as agent:
        start_writing(agent)
        cancel_a_migration(hosts)
        note_pause("cancelled migration", agent)
        assert (hosts.holders("vm"), hosts.devices("beta")) == (["alpha"], [])
    hosts.follow(MIGRATION, "Migrate")
    with agent_on(hosts, "beta", is_booting=False) as agent:
        # The guest's clock stands still during the downtime, so its own pause leaves that out.
        downtime_ms = job_figure(hosts, "beta", "Total downtime", "--completed")
        note_pause("migration", agent, downtime_ms / 1000)
        assert (hosts.holders("vm"), hosts.devices("alpha")) == (["beta"], [])

        hosts.follow(RECIPE, "Grow the disk")
        assert_new_space_works(agent)
        note_pause("grow", agent)

        # The primary follows the guest, unless an operator has put it elsewhere during the hold.
        hosts.make_primary("vm", "beta")
        hosts.make_primary("vm", "alpha")
        note_pause("two switches", agent)
        hosts.site.power_off("alpha")
        note_pause("power cut of the primary", agent)
        assert hosts.status("vm")["node"] == "beta"

        assert not agent.ask("stop_writing")[1]
        agent.ask("unmount", "/mnt")
        agent.ask("mount", "/dev/vda", "/mnt", "ext4")
        assert agent.ask("damaged", "/mnt") == []
        agent.ask("unmount", "/mnt")
        assert not BAD_NEWS.findall(agent.ask("kernel_log"))
    hosts.output("beta", "virsh destroy guest")
    assert hosts.holders("vm") == []
    hosts.site.boot("alpha")
    assert_replicas_are_equal(hosts)
    hosts.output("beta", f"e2fsck -fn {hosts.backing('beta', 'vm')}")


def digest_of(path):
    digest = xxhash.xxh3_128()
    with path.open("rb") as file:
        while chunk := file.read(MIB):
            digest.update(chunk)
    return digest.hexdigest()


def test_guest_on_a_host_that_was_cut_off_writes_nothing_after_the_takeover(hosts):
    def is_paused_by_its_disk():
        return hosts.output("alpha", "virsh domstate guest --reason") == "paused (I/O error)"

    hosts.follow(RECIPE, "Start the guest")
    with agent_on(hosts, "alpha", is_booting=True) as old:
        start_writing(old)
        hosts.site.wait_ready()
        hosts.cut_off("alpha")
        assert "replctl guest take-over guest" in hosts.refusal("beta", "virsh start guest")
        hosts.follow(RECIPE, "When a host fails")
        taken_over = digest_of(hosts.backing("beta", "vm"))
        # The old guest still runs, and waits for a write.
        synced = synced_files(old)

    hosts.mend()
    wait_for(is_paused_by_its_disk, PROGRESS_DEADLINE_S, "the old guest's write fails")
    hosts.output("alpha", "virsh resume guest")
    wait_for(is_paused_by_its_disk, PROGRESS_DEADLINE_S, "the repeated write fails")
    assert_replicas_are_equal(hosts)
    assert digest_of(hosts.backing("beta", "vm")) == taken_over

    hosts.output("alpha", "virsh destroy guest")
    assert (hosts.holders("vm"), hosts.devices("alpha")) == (["beta"], [])
    with agent_on(hosts, "beta", is_booting=True) as new:
        new.ask("mount", "/dev/vda", "/mnt", "ext4")
        assert new.ask("damaged_of_another", "/mnt", FILE_BYTES, synced) == []
    hosts.output("beta", "virsh destroy guest")
