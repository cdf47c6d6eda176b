"""QEMU uses the hook's devices, also when a node dies during a migration.

The tests call the hook and write the status file as libvirt does. QEMU has the machine type `none`,
so there is no guest, and its monitor does the writing.
"""

import json
import shlex
import subprocess
from xml.etree import ElementTree

import pytest

from repl.libvirt.domain import with_token
from tests.e2e.readme_blocks import NODES
from tests.e2e.recipes.hypervisors import HOOK, Hypervisors, example_domain
from tests.libvirt.domains import UUID, status_xml
from tests.support.daemon import MIB, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

DEVICE = "/run/repl/devices/vm"
BLOCK_BYTES = 4096
PORT = 4444
PREPARE = f"{HOOK} guest prepare begin - <domain.xml"
PREPARE_MIGRATION = f"{HOOK} guest migrate begin - <sent.xml | {HOOK} guest prepare begin -"
RELEASE = f"{HOOK} guest release end - <domain.xml"
STATUS_FILE = "/run/libvirt/qemu/guest.xml"
BEGIN_MIGRATION = f"echo {shlex.quote(status_xml())} | install -D /dev/stdin {STATUS_FILE}"
TAKE_OVER = "replctl guest take-over guest --confirm guest"


class Qemu:
    """A QEMU on a node, with the volume's device as its disk. It ends with its machine."""

    def __init__(self, machine, *options):
        disk = f"driver=raw,node-name=vm,file.driver=host_device,file.filename={DEVICE}"
        command = ["qemu-system-x86_64", "-machine", "none", "-nodefaults", "-display", "none"]
        command += ["-qmp", "stdio", "-blockdev", f"{disk},cache.direct=on", *options]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self._process = machine.popen(command, **pipes)
        self.run("qmp_capabilities")

    def run(self, command, **arguments):
        request = json.dumps({"execute": command, "arguments": arguments})
        print(request, file=self._process.stdin, flush=True)
        for line in self._process.stdout:
            # qemu-io prints its results between the replies.
            if line.startswith(('{"return"', '{"error"')):
                reply = json.loads(line)
                assert "error" not in reply, reply
                return reply["return"]
        raise AssertionError("QEMU has exited")

    def write(self, offset, byte):
        """Fill a block with one byte. A failure shows only in the volume's content."""
        line = f'qemu-io vm "write -q -P {byte} {offset} {BLOCK_BYTES}"'
        assert self.run("human-monitor-command", **{"command-line": line}) == ""

    def end(self):
        self._process.kill()
        self._process.communicate()


@pytest.fixture
def hosts():
    with Hypervisors.make(libvirt=False) as hosts:
        domain = example_domain()
        ElementTree.SubElement(domain, "uuid").text = UUID
        for name in NODES:
            folder = hosts.site.machines[name].folder
            (folder / "domain.xml").write_bytes(ElementTree.tostring(domain))
        # The takeover asks `virsh dumpxml` for the guest's volumes. Other calls just succeed.
        virsh = hosts.site.folder / "sbin/virsh"
        virsh.write_text("#!/bin/sh\n[ $3 != dumpxml ] || cat domain.xml\n")
        virsh.chmod(0o755)
        hosts.site.run("alpha", "replctl create vm 16MiB")
        hosts.make_primary("vm", "alpha")
        yield hosts


def start(hosts, name):
    hosts.output(name, PREPARE)
    return Qemu(hosts.site.machines[name])


def send_xml(hosts, name):
    """Give a node the XML of the guest that runs on alpha."""
    token = hosts.output("alpha", "cat /run/repl/attached/vm/guest-token")
    folder = hosts.site.machines[name].folder
    (folder / "sent.xml").write_bytes(with_token((folder / "domain.xml").read_bytes(), token))


def await_migration(hosts, name):
    hosts.output("alpha", BEGIN_MIGRATION)
    send_xml(hosts, name)
    hosts.output(name, PREPARE_MIGRATION)
    machine = hosts.site.machines[name]
    return Qemu(machine, "-incoming", f"tcp:{machine.address}:{PORT}")


def stored_byte(hosts, offset):
    """Return the byte with which a block of the primary's replica is filled."""
    with hosts.backing(hosts.status("vm")["node"], "vm").open("rb") as backing:
        backing.seek(offset)
        (byte,) = set(backing.read(BLOCK_BYTES))
    return byte


def test_qemu_writes_before_and_after_a_migration_and_a_grow(hosts):
    source = start(hosts, "alpha")
    destination = await_migration(hosts, "beta")
    source.write(0, 1)
    source.run("migrate", uri=f"tcp:{hosts.site.machines['beta'].address}:{PORT}")
    wait_for(lambda: destination.run("query-status")["running"], what="the migration ends")
    source.end()
    hosts.output("alpha", RELEASE)
    assert hosts.holders("vm") == ["beta"]

    hosts.output("beta", "replctl volume grow vm 32MiB")
    wait_for(lambda: destination.run("block_resize", **{"node-name": "vm"}, size=32 * MIB) == {})
    destination.write(31 * MIB, 2)
    assert [stored_byte(hosts, offset) for offset in (0, 31 * MIB)] == [1, 2]
    destination.end()
    hosts.output("beta", RELEASE)
    assert (hosts.holders("vm"), hosts.devices("beta")) == ([], [])


def test_after_a_dead_source_the_guest_starts_only_with_a_takeover(hosts):
    source = start(hosts, "alpha")
    destination = await_migration(hosts, "beta")
    source.write(0, 1)
    hosts.site.power_off("alpha")
    assert hosts.holders("vm") == ["alpha", "beta"]
    destination.end()
    hosts.output("beta", RELEASE)
    assert "[VOLUME_HELD]" in hosts.refusal("beta", PREPARE)

    hosts.output("beta", TAKE_OVER)
    restarted = start(hosts, "beta")
    restarted.write(MIB, 2)
    assert [stored_byte(hosts, offset) for offset in (0, MIB)] == [1, 2]
    hosts.boot("alpha")
    hosts.site.wait_ready()
    assert "[VOLUME_HELD]" in hosts.refusal("alpha", PREPARE)


def test_takeover_on_the_source_drops_a_dead_destination_and_keeps_the_device(hosts):
    source = start(hosts, "alpha")
    await_migration(hosts, "beta")
    hosts.site.power_off("beta")
    source.write(0, 1)
    assert hosts.holders("vm") == ["alpha", "beta"]
    hosts.output("alpha", TAKE_OVER)
    assert hosts.holders("vm") == ["alpha"]
    source.write(MIB, 2)
    assert [stored_byte(hosts, offset) for offset in (0, MIB)] == [1, 2]


def test_rebooted_destination_cannot_start_the_guest_but_can_receive_it(hosts):
    source = start(hosts, "alpha")
    await_migration(hosts, "beta")
    hosts.site.power_off("beta")
    hosts.boot("beta")
    hosts.site.wait_ready()
    assert "[VOLUME_HELD]" in hosts.refusal("beta", PREPARE)
    await_migration(hosts, "beta")
    assert hosts.holders("vm") == ["alpha", "beta"]
    source.write(0, 1)
    assert stored_byte(hosts, 0) == 1


def test_destination_does_not_join_a_holder_that_sends_no_guest(hosts):
    hosts.output("alpha", PREPARE)
    send_xml(hosts, "beta")
    assert "[HOLD_LOST]" in hosts.refusal("beta", PREPARE_MIGRATION)
    assert hosts.holders("vm") == ["alpha"]
