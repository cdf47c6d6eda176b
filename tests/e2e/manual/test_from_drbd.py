"""The commands of "Coming from DRBD", on disks that a real DRBD has written.

This machine's kernel need not have DRBD, so each node is two machines that share its disks. An
emulated one runs DRBD, and one made of namespaces runs `repld`.
"""

import contextlib
import json
import os
import re
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from repl.config.backing_content import DrbdMetadata, read_content
from tests.e2e.emulated import EmulatedMachine
from tests.e2e.guest_image import Additions
from tests.e2e.machines import ADDRESSES, Machine, two_machines
from tests.e2e.readme_blocks import NODES, steps_in
from tests.support.attached import dead_devices, loop_devices
from tests.support.daemon import MIB, ROOT, wait_for
from tests.support.lab_packages import PACKAGES
from tests.support.probes import no_network_namespaces
from tests.support.small_disk import loop_device_on

pytestmark = pytest.mark.slow

PAGE = ROOT / "docs/operations/from-drbd.md"
PAGE_BACKING, PAGE_SIZE = "/dev/vg0/r0", "10737053696"
#: A fence's first line says where it runs, and for which kind of metadata.
FENCE = re.compile(r"```sh\n# On (\w+)[^,\n]*(?:, with (\w+) metadata)?\n(.*?)```", re.DOTALL)
NEEDS_DRBD = re.compile(r"drbdadm|/dev/drbd")
#: Beta's disk is larger, so that its metadata lies elsewhere than alpha's.
DISK_BYTES = {"alpha": 32 * MIB, "beta": 34 * MIB}
FILES, FILE_BYTES = 20, MIB
DRBD_PROGRAMS = (
    "sbin/drbdadm sbin/drbdmeta sbin/drbdsetup lib/drbd/drbdadm-84 lib/drbd/drbdsetup-84"
)
GUEST = Additions(
    commands=("bash", "blockdev", "find", "grep", "head", "mkdir", "mount", "sha256sum", "umount"),
    programs={f"/{path}": PACKAGES / "usr" / path for path in DRBD_PROGRAMS.split()},
    kernel_modules=("drbd",),
)
DRBD_CONF = """
global {{ usage-count no; }}
resource r0 {{
    device /dev/drbd0;
    disk /dev/vda;
    meta-disk {meta_disk};
    net {{ protocol C; connect-int 2; ping-timeout 100; }}
    on alpha {{ address 10.0.0.1:7788; }}
    on beta {{ address 10.0.0.2:7788; }}
}}
"""
UNIT = f"""[Service]
Type=notify
ExecStart=env PYTHONPATH={ROOT} {sys.executable} -m repl.node.main --config /etc/repl/repld.toml
"""
PRELUDE = f"""export PYTHONPATH={ROOT}
systemctl() {{ python {ROOT}/tests/e2e/stand_ins.py systemctl "$@"; }}
"""


@dataclass
class Host:
    """One node: its backing, and its two machines."""

    name: str
    backing: str
    guest: EmulatedMachine
    machine: Machine
    output: Path

    def run_in_guest(self, script):
        return self.guest.ask("run", "bash", "-euo", "pipefail", "-c", script)

    def run_on_machine(self, script, status=0):
        self.output.write_text("")
        done = self.machine.run(PRELUDE + script.replace(PAGE_BACKING, self.backing), self.output)
        assert done.returncode == status, f"{self.name}: {script}\n{self.output.read_text()}"
        return self.output.read_text()

    def configure(self, size_bytes):
        (table,) = re.findall(r"```toml\n(.*?)```", PAGE.read_text(), re.DOTALL)
        table = table.replace(PAGE_BACKING, self.backing).replace(PAGE_SIZE, str(size_bytes))
        peer = "beta" if self.name == "alpha" else "alpha"
        self.machine.write_file("/etc/repl/conf.d/r0.toml", table.replace("beta", peer))

    def refusal(self):
        """Reload, and return the code with which the daemon refuses the adoption."""
        script = "replctl config reload >/dev/null 2>&1; replctl --json volume adopt r0"
        return json.loads(self.run_on_machine(script, status=5))["error"]["code"]

    def received_bytes(self):
        (link,) = json.loads(self.run_on_machine("ip -json -statistics link show eth0"))
        return link["stats64"]["rx"]["bytes"]

    def data(self, size_bytes):
        with open(self.backing, "rb") as device:
            return device.read(size_bytes)


@contextlib.contextmanager
def host(name, folder, machine, layout):
    options = []
    with contextlib.ExitStack() as stack:
        devices = []
        for index, size_bytes in enumerate((DISK_BYTES[name], MIB)):
            image = folder / f"{name}{index}.img"
            image.touch()
            os.truncate(image, size_bytes)
            devices.append(stack.enter_context(loop_device_on(image)))
            # QEMU neither locks nor caches the disk, since `repld` uses it in between.
            drive = "if=virtio,format=raw,cache=none,file.locking=off"
            options += ["-drive", f"file={devices[-1]},{drive}"]
        cable = (
            f"addr.type=unix,addr.path={folder}/cable,server={'on' if name == 'alpha' else 'off'}"
        )
        options += ["-netdev", f"stream,id=peer,{cable}", "-device"]
        options += [
            f"virtio-net-pci,netdev=peer,romfile=,mac=02:00:00:00:00:0{ADDRESSES[name][-1]}"
        ]
        guest = stack.enter_context(EmulatedMachine.boot(folder / name, options, GUEST))
        guest.ask("join_network", name, "eth1", ADDRESSES[name])
        meta_disk = "internal" if layout == "internal" else "/dev/vdb"
        guest.ask("write", "/etc/drbd.conf", DRBD_CONF.format(meta_disk=meta_disk))
        made = Host(name, devices[0], guest, machine, folder / "said.txt")
        made.run_in_guest("mkdir -p /srv/data /var/lock /var/lib/drbd /var/run/drbd")

        steps = steps_in("docs/operations/without-etcd.md", "Set up two nodes")
        (config,) = (step for step in steps if (step.kind, step.node) == ("file", name))
        machine.write_file(config.path, config.text.partition("[volumes.")[0])
        machine.write_file("/etc/systemd/system/repld.service", UNIT)
        made.run_on_machine("mkdir -p /srv/data /run/systemd/system /run/repl /var/lib/repl")
        try:
            made.run_on_machine("systemctl start repld")
            yield made
        finally:
            made.run_on_machine("replctl detach-all || true; systemctl stop repld")


@pytest.fixture
def hosts(short_folder, layout):
    if no_network_namespaces():
        pytest.skip("this machine allows no namespaces")
    others = loop_devices()
    with two_machines() as machines, contextlib.ExitStack() as stack:
        yield [stack.enter_context(host(n, short_folder, machines[n], layout)) for n in NODES]
    wait_for(lambda: not dead_devices(others), what="no loop device is left")


def follow(heading, hosts, layout):
    """Run the commands below the heading that starts with these words; return their output."""
    section = re.split(r"\n##+ ", PAGE.read_text().split(f"# {heading}")[1])[0]
    fences, said = FENCE.findall(section), ""
    assert len(fences) == section.count("```sh") > 0
    for where, only_for, script in fences:
        for each in hosts:
            if where in (each.name, "both") and only_for in ("", layout):
                run = each.run_in_guest if NEEDS_DRBD.search(script) else each.run_on_machine
                said += run(script) + "\n"
    return said


def fill_with_drbd(alpha, beta):
    """Replicate a filesystem that fills the device, and return the device's size."""
    for each in (alpha, beta):
        each.run_in_guest("drbdadm -- --force create-md r0; drbdadm up r0")
    alpha.run_in_guest(f"""
        drbdadm wait-connect r0
        drbdadm -- --clear-bitmap new-current-uuid r0
        drbdadm primary r0
        mkfs.ext4 -q -b 4096 /dev/drbd0
        mount /dev/drbd0 /srv/data
        for n in {{1..{FILES}}}; do head -c {FILE_BYTES} /dev/urandom > /srv/data/$n; done
    """)
    return int(alpha.run_in_guest("blockdev --getsize64 /dev/drbd0"))


@pytest.mark.timeout(900)  # two emulated machines, beside three other tests
@pytest.mark.parametrize("layout", ["internal", "external"])
def test_drbd_resource_becomes_a_volume_and_a_resource_again(hosts, layout):
    alpha, beta = hosts
    size_bytes = fill_with_drbd(alpha, beta)
    for each in hosts:
        each.configure(size_bytes)
    said = follow("1. Configure", hosts, layout)
    assert said.split()[0] == str(size_bytes) and "would refuse it" not in said
    follow("2. Stop", hosts, layout)
    written = alpha.data(DISK_BYTES["alpha"])

    wrong_sizes = [size_bytes - 4096, *([DISK_BYTES["alpha"]] if layout == "internal" else [])]
    for wrong_bytes in wrong_sizes:
        alpha.configure(wrong_bytes)
        assert str(size_bytes) in alpha.run_on_machine("replctl config check /etc/repl/repld.toml")
        assert alpha.refusal() == "ADOPT_SIZE"
    alpha.configure(size_bytes)
    beta.run_in_guest("drbdadm outdate r0")
    if layout == "internal":
        assert beta.refusal() == "ADOPT_STALE"

    follow("3. Adopt", hosts, layout)
    assert alpha.data(DISK_BYTES["alpha"]) == written
    follow("4. Erase", hosts, layout)
    assert alpha.data(size_bytes) == written[:size_bytes]
    follow("5. Mount", hosts, layout)
    alpha.run_on_machine(f"""cd /srv/data
        head -c {FILE_BYTES} /dev/urandom > later; sha256sum later >> SHA256SUMS; sync -f .
    """)
    follow("6. Add", hosts, layout)
    assert FILE_BYTES < beta.received_bytes() < FILES * FILE_BYTES / 4
    for each in hosts:
        assert "No valid meta data" in each.run_in_guest("! drbdadm dump-md r0 2>&1")

    verify = "(cd /srv/data; sha256sum --check SHA256SUMS | grep -c OK)"
    alpha.run_on_machine("replctl umount /srv/data --demote")
    beta.run_on_machine("replctl mount r0 /srv/data --promote")
    assert int(beta.run_on_machine(verify)) == FILES + 1
    beta.run_on_machine("replctl umount /srv/data --demote")
    alpha.run_on_machine("replctl mount r0 /srv/data --promote")

    follow("The way back", hosts, layout)
    assert int(alpha.run_in_guest(verify)) == FILES + 1
    # `new-current-uuid` returns before the peer has reported its new disk state.
    wait_for(lambda: alpha.run_in_guest("drbdadm dstate r0").strip() == "UpToDate/UpToDate")
    alpha.run_in_guest("umount /srv/data")
    assert alpha.data(size_bytes) == beta.data(size_bytes)
    if layout == "internal":
        beta.run_in_guest("drbdadm down r0")
        assert_version_9_metadata_is_understood(beta)


def assert_version_9_metadata_is_understood(host):
    """Have `drbdmeta` write version 9 for seven peers, and compare what we read with its dump."""
    drbdmeta = "drbdmeta --force 0 v09 /dev/vda internal"
    host.run_in_guest(f"drbdadm -- --force wipe-md r0; {drbdmeta} create-md 7")
    assert read_content(host.backing).drbd.disk_state == "Inconsistent"
    dump = host.run_in_guest(f"{drbdmeta} dump-md")
    start_bytes = int(re.search(r"bm_offset (\d+)", dump)[1])
    host.guest.ask("write", "/tmp/dump", dump.replace("la-size-sect 0;", "la-size-sect 60000;"))
    host.run_in_guest(f"{drbdmeta} restore-md /tmp/dump")
    for flags, state in (("1:0", "Outdated"), ("1:1", "UpToDate")):
        host.run_in_guest(f"{drbdmeta} --node-id 1 set-gi 10:0:0:0:{flags}")
        assert read_content(host.backing).drbd == DrbdMetadata(60000 * 512, start_bytes, state)
    host.run_on_machine(f"wipefs --all --force --types drbd {PAGE_BACKING}")
    assert read_content(host.backing).drbd is None
