"""repl among a real host's storage tools: LUKS as in the recipe, and LVM beside hidden devices.

Both nodes run in one emulated machine. alpha is `repld.service`, and keeps everything on the
encrypted spare disk. beta uses the root filesystem, so it shows what a disk has without LUKS.
"""

import base64
import json
import mmap
import tempfile
from pathlib import Path

import pytest

from tests.e2e.readme_blocks import steps_in
from tests.e2e.systemd.test_init_system import add_daemon, for_each, journal_shown
from tests.e2e.systemd_machine import BUILD_DEADLINE_S, DEADLINE_S, SLOW_CLOCK, SystemdMachine
from tests.support import probes
from tests.support.attached import partition_table
from tests.support.daemon import MIB, ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(BUILD_DEADLINE_S + 3 * DEADLINE_S)]

PAGE = "docs/recipes/encryption.md"
ON_BETA = "replctl --socket /run/beta/repld.sock"
REPLICATED = ("plain", "vault")
#: A guest's disks, with their drivers. One has LVM in a partition, and one on the whole disk.
DRIVERS = {"parted": "kernel-nbd", "whole": "fuse"}
#: The name of a systemd unit could not have these characters.
SNAPSHOT = "whole@a+b"
#: On a busy host, an emulated daemon needs minutes to start.
PATIENT_UNIT = "[Service]\nTimeoutStartSec=infinity\nWatchdogSec=0\n"
#: Types the passphrase. An emulated processor would take minutes to derive a key in the usual way.
TYPIST = """
cryptsetup() {
    case $1 in luksFormat | luksAddKey)
        set -- "$@" --pbkdf pbkdf2 --pbkdf-force-iterations 1000
    esac
    echo "a passphrase" | command cryptsetup "$@"
}
"""
#: Waits for udev and for the activations that it has begun, and makes LVM forget what it has seen.
SETTLE = """
udevadm settle
while systemctl list-units --no-legend --state=activating,running 'lvm-activate-*' | grep -q .; do
    sleep 0.2
done
rm -f /run/lvm/pvs_online/* /run/lvm/vgs_online/*
"""


def config(name, peer, port, peer_port):
    is_alpha = name == "alpha"
    run = "/run/repl" if is_alpha else "/run/beta"
    state_dir = "/var/lib/repl" if is_alpha else "/var/beta/state"
    backings = "/srv/repl" if is_alpha else "/var/beta"
    text = f"""
[node]
name = "{name}"
state_dir = "{state_dir}"
control = "{run}/repld.sock"
listen = "127.0.0.1:{port}"
insecure = true
[nbd]
socket = "{run}/nbd.sock"
[peers.{peer}]
address = "127.0.0.1:{peer_port}"
[timeouts]
peer_timeout_s = 20
worker_timeout_s = 60
"""
    for volume in (*REPLICATED, *DRIVERS) if is_alpha else REPLICATED:
        text += f'[volumes.{volume}]\nsize = "32MiB"\nbacking = "{backings}/{volume}.img"\n'
        text += f"spin = false\npeers = {[peer] if volume in REPLICATED else []}\n"
    return text


def follow(guest, step):
    return guest.run(TYPIST + step.text)


@pytest.fixture(scope="module")
def folder():
    with tempfile.TemporaryDirectory(prefix="repl-") as name:
        yield Path(name)


@pytest.fixture(scope="module")
def machine(folder):
    if probes.no_systemd_guest():
        pytest.skip("only root on x86-64 can build the guest")
    with SystemdMachine.boot(folder, {"new": ROOT}, (), SLOW_CLOCK, 1024 * MIB) as guest:
        with journal_shown(guest):
            set_up(guest)
        yield guest


@pytest.fixture
def guest(machine):
    with journal_shown(machine):
        yield machine


def set_up(guest):
    """Encrypt alpha's disk, start both nodes, and make alpha the primary of the guest's disks."""
    guest.install("new")
    for step in steps_in(PAGE, "Encrypt a node's disk"):
        follow(guest, step)
    guest.write("/etc/repl/repld.toml", config("alpha", "beta", 7790, 7791))
    add_daemon(guest, "beta", config("beta", "alpha", 7791, 7790))
    for unit in ("repld", "beta"):
        guest.write(f"/etc/systemd/system/{unit}.service.d/patience.conf", PATIENT_UNIT)
    guest.run(
        """sed -i /^StateDirectory=/d /etc/systemd/system/beta.service
        mkdir /var/beta
        systemctl enable repld beta
        systemctl start repld beta"""
    )
    promote(guest, DRIVERS)


def promote(guest, volumes, replctl="replctl"):
    """Make a node the primary. It does not resume that role after a restart without clients."""
    for_each(guest, volumes, retried(f"{replctl} promote $v"))


def retried(command):
    return f"for attempt in $(seq 20); do {command} && exit; sleep 2; done; exit 1"


def attach(guest, name, *options):
    found = json.loads(guest.run(f"replctl --json attach {name} {' '.join(options)}"))
    assert not found["warnings"]
    return found["device"]


def make_volume_groups(guest):
    """Put a volume group on each of the guest's disks, and check that the host activates them."""
    parted = attach(guest, "parted", "--way", DRIVERS["parted"])
    whole = attach(guest, "whole", "--way", DRIVERS["whole"])
    table = base64.b64encode(partition_table(24 * MIB)).decode()
    guest.run(
        f"""echo {table} | base64 -d | dd of={parted} conv=fsync
        udevadm settle
        partx --update {parted}
        vgcreate parted {parted}p1
        vgcreate whole {whole}
        for group in parted whole; do lvcreate -n data -l 1 $group; done
        {SETTLE}
        vgchange -an
        {SETTLE}
        udevadm trigger --action=add {parted}p1
        udevadm trigger --action=change {whole}
        {SETTLE}"""
    )
    active = guest.run("dmsetup ls")
    guest.run(f"vgchange -an; {SETTLE}")
    for_each(guest, DRIVERS, "replctl detach $v")
    assert "parted-data" in active and "whole-data" in active


@pytest.fixture(scope="module")
def hidden(machine):
    """The devices of the guest's disks without partitions, and of a snapshot, by their names."""
    with journal_shown(machine):
        make_volume_groups(machine)
        machine.run(f"replctl snapshot create {SNAPSHOT}")
        devices = {
            volume: attach(machine, volume, "--no-partitions", "--way", driver)
            for volume, driver in DRIVERS.items()
        }
        return devices | {SNAPSHOT: attach(machine, SNAPSHOT, "--way", "kernel-nbd")}


def assert_left_alone(guest, hidden):
    devices = " ".join(hidden.values())
    guest.run(SETTLE)
    shown = guest.run(f"lsblk --noheadings --list --output PATH {devices}")
    assert sorted(shown.split()) == sorted(hidden.values())
    assert "ID_FS_TYPE" not in guest.run(f"udevadm info {devices}")


def test_udev_leaves_hidden_devices_alone(guest, hidden):
    assert_left_alone(guest, hidden)
    # udev would read the table again when a writer closes the device.
    guest.run(f": >>{hidden['parted']}")
    for action in ("add", "change"):
        guest.run(f"udevadm trigger --action={action} {' '.join(hidden.values())}")
    assert_left_alone(guest, hidden)


def test_lvms_commands_need_the_filter_only_for_a_whole_disk(guest, hidden):
    manual = (ROOT / "docs/operations/mounting.md").read_text().splitlines()
    (setting,) = [line for line in manual if line.startswith("global_filter")]
    groups = "vgs --noheadings -o vg_name 2>/dev/null"
    assert guest.run(groups).split() == ["whole"]
    guest.write("/etc/lvm/lvmlocal.conf", f"devices {{\n{setting}\n}}\n")
    try:
        assert guest.run(groups) == ""
        guest.run("pvscan --cache -aay; vgchange -ay")
        assert_left_alone(guest, hidden)
    finally:
        guest.run("rm /etc/lvm/lvmlocal.conf")


def test_devices_stay_hidden_through_a_restart_and_a_grow(guest, hidden):
    guest.run("systemctl restart repld")
    guest.run(retried("replctl volume grow parted 40MiB"))
    assert guest.run(f"blockdev --getsize64 {hidden['parted']}") == str(40 * MIB)
    assert_left_alone(guest, hidden)


def test_a_snapshots_kernel_device_is_read_only_and_takes_its_mark_along(guest, hidden):
    device = hidden.pop(SNAPSHOT)
    assert guest.run(f"blockdev --getro {device}") == "1"
    guest.run(
        f"""dd if={device} bs=4k count=1 iflag=direct | grep -q LABELONE
        replctl detach {SNAPSHOT}
        udevadm settle
        [ ! -e /dev/disk/by-id/repl-hidden-{Path(device).name} ]"""
    )


def test_a_volume_with_its_own_key_reaches_no_replica_in_clear_text(guest):
    promote(guest, ["vault"])
    writing, reading = steps_in(PAGE, "A key for one volume")
    follow(guest, writing)
    assert "for my eyes only" in follow(guest, reading)
    guest.run("replctl wait vault --for in-sync --timeout 300")
    assert guest.run("head -c 4 /var/beta/vault.img") == "LUKS"
    assert guest.attempt("grep -rq 'for my eyes only' /var/beta")[0] == 1


def write_text(guest, text, run="/run/repl"):
    guest.run(
        f"""yes {text} | head -c 64k >/run/text
        nbdcopy --flush /run/text 'nbd+unix:///plain?socket={run}/nbd.sock'"""
    )


def test_the_disk_has_no_clear_text_of_a_volume_or_its_snapshot(guest, folder):
    promote(guest, ["plain"])
    write_text(guest, "first-secret")
    guest.run("replctl snapshot create plain before")
    write_text(guest, "second-secret")
    guest.run(
        """sync
        grep -rq first-secret /var/lib/repl
        grep -q second-secret /srv/repl/plain.img"""
    )
    with (
        (folder / "spare.img").open("rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as disk,
    ):
        assert disk[:4] == b"LUKS"
        assert disk.find(b"-secret") == -1


def test_a_node_that_boots_locked_creates_nothing_and_catches_up_once_it_is_unlocked(guest):
    unlocking, adding_a_key = steps_in(PAGE, "A node boots with its disk locked")
    guest.run(
        f"""replctl wait plain --for in-sync --timeout 300
        replctl demote plain
        {ON_BETA} promote plain"""
    )
    guest.reboot()
    assert guest.attempt("systemctl is-active repld")[1] == "inactive"
    _status, said = guest.attempt("timeout 120 repld --config /etc/repl/repld.toml")
    assert "[STATE_DIR_NOT_MOUNTED]" in said
    assert guest.run("find /srv/repldisk /srv/repl /var/lib/repl -mindepth 1") == ""
    promote(guest, ["plain"], ON_BETA)
    write_text(guest, "missed-write", "/run/beta")

    follow(guest, unlocking)
    guest.run(
        """replctl wait plain --for in-sync --timeout 300
        grep -q missed-write /srv/repl/plain.img"""
    )

    follow(guest, adding_a_key)
    guest.run(
        """systemctl stop repld srv-repl.mount var-lib-repl.mount srv-repldisk.mount
        systemctl stop systemd-cryptsetup@repldisk
        [ ! -e /dev/mapper/repldisk ] || cryptsetup close repldisk
        udevadm settle
        systemctl start repld
        replctl wait plain --for in-sync --timeout 300"""
    )
