"""The shipped units under a real systemd and udev: shutdown, stop, restart, logout and upgrade.

Both nodes run in one emulated machine. alpha is `repld.service` and has three volumes:

    r0  replicated, mounted by hand through the kernel's nbd driver
    r1  replicated, mounted by repl-mount@r1.service
    r2  without a peer, mounted by hand through fuse

The guest's periodic writeback is off, so a file is only whole if an unmount or a sync wrote it.
"""

import itertools
import json
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.e2e.systemd_machine import (
    BUILD_DEADLINE_S,
    DEADLINE_S,
    SPARE_DISK,
    SPARE_DISK_BYTES,
    SystemdMachine,
)
from tests.support import probes
from tests.support.daemon import ROOT, wait_for
from tests.support.released import RELEASE_0_1, released_tree

pytestmark = [pytest.mark.slow, pytest.mark.timeout(BUILD_DEADLINE_S + 3 * DEADLINE_S)]

VOLUMES = ("r0", "r1", "r2")
REPLICATED = ("r0", "r1")
DROP_IN = "/run/systemd/system/repld.service.d/test.conf"
FILES = {
    "/etc/repl/mounts/r1.env": "REPL_MOUNT_DIRECTORY=/mnt/r1\n",
    "/etc/sysctl.d/test.conf": "vm.dirty_writeback_centisecs = 0\n",
    # With an empty list of exceptions, logind still spares root.
    "/etc/systemd/logind.conf.d/test.conf": (
        "[Login]\nKillUserProcesses=yes\nKillExcludeUsers=nobody\n"
    ),
    # alpha's backings are on a filesystem that the boot does not wait for.
    "/etc/fstab": "/var/late /srv/alpha none bind,nofail,x-systemd.requires=slow.service 0 0\n",
    "/etc/systemd/system/slow.service": (
        "[Unit]\nDefaultDependencies=no\nAfter=basic.target\n"
        "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=sleep 3\n"
    ),
}
numbers = itertools.count()


def config(name, peer, port, peer_port, volumes):
    run = "/run/repl" if name == "alpha" else f"/run/{name}"
    text = f"""
[node]
name = "{name}"
state_dir = "/var/lib/repl/{name}"
control = "{run}/repld.sock"
listen = "127.0.0.1:{port}"
insecure = true
[nbd]
socket = "{run}/nbd.sock"
[peers.{peer}]
address = "127.0.0.1:{peer_port}"
"""
    for volume in volumes:
        text += f'[volumes.{volume}]\nsize = "64MiB"\nbacking = "/srv/{name}/{volume}.img"\n'
        text += f"spin = false\npeers = {[peer] if volume in REPLICATED else []}\n"
    return text


def add_daemon(guest, name, text):
    """Install a second daemon, which outlasts alpha at shutdown as another machine would."""
    guest.write(f"/etc/repl/{name}.toml", text)
    guest.write(
        f"/etc/systemd/system/{name}.service",
        "[Unit]\nBefore=repld.service\n[Install]\nWantedBy=multi-user.target\n"
        f"[Service]\nType=notify\nRuntimeDirectory={name}\nStateDirectory=repl/{name}\n"
        f"ExecStart=repld --config /etc/repl/{name}.toml\n",
    )


def release_with_units(folder):
    """Return a source tree of release 0.1 that has its units too."""
    shutil.copytree(released_tree(), folder)
    (folder / "deploy/systemd").mkdir(parents=True, exist_ok=True)
    for name in ("repld.service", "repl-mount@.service", "repl-mounts.target"):
        path = f"deploy/systemd/{name}"
        shown = subprocess.check_output(["git", "show", f"{RELEASE_0_1}:{path}"], cwd=ROOT)
        (folder / path).write_bytes(shown)
    return folder


@pytest.fixture(scope="module")
def machine():
    if probes.no_systemd_guest():
        pytest.skip("only root on x86-64 can build the guest")
    with tempfile.TemporaryDirectory(prefix="repl-") as name:
        folder = Path(name)
        trees = {"new": ROOT, "old": release_with_units(folder / "release")}
        with SystemdMachine.boot(folder, trees) as guest:
            with journal_shown(guest):
                set_up(guest)
            yield guest


@pytest.fixture
def guest(machine):
    """The machine, with its daemons running."""
    with journal_shown(machine):
        machine.run("systemctl reset-failed; systemctl start repld")
        yield machine


def set_up(guest):
    """Install and start both nodes, and make the filesystems."""
    for path, text in FILES.items():
        guest.write(path, text)
    guest.write("/etc/repl/repld.toml", config("alpha", "beta", 7790, 7791, VOLUMES))
    add_daemon(guest, "beta", config("beta", "alpha", 7791, 7790, REPLICATED))
    guest.run(
        """mkdir -p /var/late /srv/alpha /srv/beta /var/lib/repl/alpha
        mkdir /mnt/r0 /mnt/r1 /mnt/r2
        head -c 5M /dev/urandom >/root/sample
        sysctl -q -p /etc/sysctl.d/test.conf"""
    )
    guest.install("new")
    guest.run(
        """systemctl restart systemd-logind srv-alpha.mount
        systemctl enable --no-reload repld beta
        systemctl start repld beta"""
    )
    for_each(
        guest,
        VOLUMES,
        f"""replctl wait $v --for promotable --timeout 300
        [ $v = r2 ] && way=fuse || way=kernel-nbd
        {in_login("replctl mount $v /mnt/$v --promote --mkfs ext4 --way $way")}
        [ $v != r1 ] || replctl umount /mnt/$v""",
    )


@contextmanager
def journal_shown(guest):
    """Print what was logged during the block; pytest shows it if the test fails."""
    began = guest.run("date +@%s")
    try:
        yield
    finally:
        print(guest.run(f"journalctl -q -o short-monotonic --since {began} | tail -n 300"))
        print(guest.attempt("ps -eo cputimes,etimes,args --sort=-cputimes | head -n 12")[1])
        print(guest.attempt("tail -n 30 /run/repl/attached/.logs/*")[1])


def for_each(guest, volumes, script):
    """Run a script for each volume `$v`, side by side."""
    guest.run(
        f"""for v in {" ".join(volumes)}; do ( {script} ) & jobs="$jobs $!"; done
        for job in $jobs; do wait $job || failed=yes; done
        [ -z "$failed" ]"""
    )


def in_login(command):
    """Return a command line that runs a command in a scope like that of a login."""
    return f"systemd-run -q --scope --slice=logins.slice -p SendSIGHUP=yes {command}"


def mount_all(guest, volumes=VOLUMES, login=in_login, fuse="fuse"):
    """Mount each volume in its way, unless it is mounted."""
    for_each(
        guest,
        volumes,
        f"""mountpoint -q /mnt/$v && exit
        replctl promote $v ||
            {{ replctl wait $v --for promotable --timeout 300; replctl promote $v; }}
        case $v in
        r0) {login("replctl mount r0 /mnt/r0 --way kernel-nbd")};;
        r1) systemctl start repl-mount@r1;;
        r2) {login(f"replctl mount r2 /mnt/r2 --way {fuse}")};;
        esac""",
    )


def write_unsynced(guest, volumes=VOLUMES):
    """Write 5 MiB to each filesystem without fsync; return the name of the file."""
    name = f"file-{next(numbers)}"
    for_each(guest, volumes, f"rm -f /mnt/$v/file-*; cp /root/sample /mnt/$v/{name}")
    return name


def assert_stored(guest, name, volumes=VOLUMES, clean=VOLUMES):
    """Every replica has the whole file, and the filesystems in `clean` need no recovery."""
    for volume in volumes:
        for node in ("alpha", "beta") if volume in REPLICATED else ("alpha",):
            image = f"/srv/{node}/{volume}.img"
            if volume in clean:
                assert "needs_recovery" not in guest.run(f"dumpe2fs -h {image}"), image
            guest.run(
                f"""cp {image} /tmp/image
                e2fsck -p -E journal_only /tmp/image
                debugfs -R 'cat {name}' /tmp/image | cmp - /root/sample"""
            )


def mounted(guest):
    points = guest.run("findmnt -rn -o TARGET").split()
    return [volume for volume in VOLUMES if f"/mnt/{volume}" in points]


def records(guest):
    found = guest.run("cat /run/repl/attached/*/record.json | tr -d '\\n' | sed 's/}{/},{/g'")
    return {record["volume"]: record for record in json.loads(f"[{found}]")}


def monitors(guest):
    return {volume: record["guardian"] for volume, record in records(guest).items()}


def unit_property(guest, unit, name):
    return guest.run(f"systemctl show --value -p {name} {unit}")


def assert_nothing_attached(guest):
    assert mounted(guest) == []
    assert guest.run("ls /run/repl/attached; losetup; cat /sys/block/nbd*/pid 2>&- || :") == ""


def assert_writable(guest):
    name = write_unsynced(guest)
    for_each(guest, VOLUMES, f"mountpoint -q /mnt/$v; sync -f /mnt/$v/{name}")
    assert_stored(guest, name, clean=())


def keep_busy(guest, volume):
    """Start a login that has its working directory in a volume, and a file open for writing."""
    user = in_login(f"sh -c 'cd /mnt/{volume}; exec sleep 3000 >open'")
    guest.run(f"rm -f /mnt/{volume}/open; {user} >/dev/null 2>&1 &")
    wait_for(lambda: not guest.attempt(f"test -e /mnt/{volume}/open")[0], DEADLINE_S)


def test_reboot_unmounts_first_and_waits_for_no_timeout(guest):
    mount_all(guest)
    keep_busy(guest, "r1")
    name = write_unsynced(guest)
    guest.reboot()
    assert_stored(guest, name)
    journal = guest.run("journalctl -q -b -1 -o cat _PID=1")
    assert "Reached target" in journal
    for trouble in ("timed out", "ordering cycle", "Failed with result", "Failed unmounting /mnt"):
        assert trouble not in journal
    # The daemon has waited for the late filesystem with its backings.
    late = unit_property(guest, "srv-alpha.mount", "ActiveEnterTimestampMonotonic")
    daemon = unit_property(guest, "repld", "ExecMainStartTimestampMonotonic")
    assert 0 < int(late) < int(daemon)


def test_reboot_stops_the_guests_of_proxmox_before_their_devices(guest):
    # Without an order, the monitor would have unmounted the volume long before this write.
    guest.write(
        "/etc/systemd/system/pve-guests.service",
        "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=true\nTimeoutStopSec=infinity\n"
        "ExecStop=sleep 20\nExecStop=cp /root/sample /mnt/r0/at-shutdown\n",
    )
    guest.run("systemctl daemon-reload; systemctl start pve-guests")
    mount_all(guest, ["r0"])
    guest.reboot()
    assert_stored(guest, "at-shutdown", ["r0"])


def test_stop_of_the_daemon_unmounts_first_and_syncs_what_is_busy(guest):
    mount_all(guest)
    guest.run(
        """systemd-run -q -u consumer -p Requires=repl-mount@r1.service \
            -p After=repl-mount@r1.service -p WorkingDirectory=/mnt/r1 \
            -p ExecStop='cp /root/sample /mnt/r1/last' sleep 3000"""
    )
    keep_busy(guest, "r2")
    name = write_unsynced(guest)
    guest.run("systemctl stop repld")
    assert mounted(guest) == []
    assert_stored(guest, name, clean=REPLICATED)
    assert_stored(guest, "last", ["r1"])
    for unit in ("repld", "repl-mount@r1", "consumer"):
        assert unit_property(guest, unit, "ActiveState") == "inactive", unit
    guest.run("systemctl stop logins.slice")
    assert_nothing_attached(guest)


def test_logout_and_habitual_signals_leave_the_mounts_working(guest):
    by_hand = ("r0", "r2")
    for_each(guest, by_hand, "! mountpoint -q /mnt/$v || replctl umount /mnt/$v")
    # logind kills what is left of these sessions, and the sleep shows when it has.
    mount_all(guest, login=lambda command: f"runuser -l root -c '{command} && {{ sleep 2999 & }}'")
    before = monitors(guest)
    wait_for(lambda: guest.attempt("pgrep -fx 'sleep 2999'")[0], DEADLINE_S)
    processes = [*before.values(), records(guest)["r2"]["program"]]
    for name in ("HUP", "USR1", "USR2"):
        guest.run(f"kill -s {name} " + " ".join(str(process["pid"]) for process in processes))
    daemon = unit_property(guest, "repld", "MainPID")
    guest.run("systemctl reload repld")
    assert_writable(guest)
    assert monitors(guest) == before
    assert unit_property(guest, "repld", "MainPID") == daemon


@pytest.mark.parametrize(
    "command",
    ["systemctl restart repld", "systemctl kill -s KILL repld"],
    ids=["restart", "crash"],
)
def test_daemon_that_is_slow_to_come_back_is_only_a_pause(guest, command):
    mount_all(guest)
    before, daemon = monitors(guest), unit_property(guest, "repld", "MainPID")
    guest.write(DROP_IN, "[Service]\nExecStartPre=sleep 8\n")
    guest.run("systemctl daemon-reload")
    name = write_unsynced(guest)
    try:
        guest.run(command)
        for_each(guest, VOLUMES, f"sync -f /mnt/$v/{name}")
    finally:
        guest.run(f"rm {DROP_IN}; systemctl daemon-reload")
    assert_stored(guest, name, clean=())
    assert_writable(guest)
    assert monitors(guest) == before
    assert unit_property(guest, "repld", "MainPID") not in (daemon, "0")
    assert unit_property(guest, "repl-mount@r1", "ActiveState") == "active"


def test_restart_that_fails_loses_nothing_written_before_and_leaves_nothing_hanging(guest):
    mount_all(guest)
    name = write_unsynced(guest)
    guest.run("echo mistake >>/etc/repl/repld.toml")
    try:
        assert guest.attempt("systemctl restart repld")[0]
    finally:
        guest.run("sed -i /^mistake/d /etc/repl/repld.toml")
    wait_for(lambda: not guest.run("ls /run/repl/attached"), DEADLINE_S)
    assert mounted(guest) == []
    assert_stored(guest, name, clean=())
    wait_for(lambda: unit_property(guest, "repl-mount@r1", "ActiveState") == "failed", DEADLINE_S)


SERVICES = """
[volumes.r3]
size = "64MiB"
backing = "/srv/alpha/r3.img"
spin = false
peers = []
start = [
    {service = "mount:/mnt/r3", stop_timeout_s = 200},
    "unit:app",
    "command:/root/hook '$HOME'",
    "ip:10.9.0.9/24",
]
"""
SERVICE_FILES = {
    # The order before the daemon would deadlock a plain `systemctl stop` from the daemon's stop.
    "/etc/systemd/system/app.service": (
        "[Unit]\nBefore=repld.service\n[Service]\nWorkingDirectory=/mnt/r3\n"
        "ExecStartPre=sh -c 'echo start app >>log'\nExecStart=sleep 3000\n"
        "ExecStop=sh -c 'echo stop app >>log'\n"
    ),
    "/etc/systemd/system/lan.service": (
        "[Unit]\nBefore=repld.service\n[Install]\nWantedBy=multi-user.target\n"
        "[Service]\nType=oneshot\nRemainAfterExit=yes\n"
        "ExecStart=ip link add lan0 type veth peer name lan1\n"
        "ExecStart=ip address add 10.9.0.1/24 dev lan0\n"
        "ExecStart=ip link set lan0 up\nExecStart=ip link set lan1 up\n"
    ),
    # /etc is read-only in the daemon's sandbox.
    "/root/hook": (
        "#!/bin/sh -e\n[ \"$1 $REPL_VOLUME\" = '$HOME r3' ]\ntouch /etc/hook-ran\n"
        'mountpoint -q /mnt/r3\necho "$2 hook" >>/mnt/r3/log\n'
    ),
}


@contextmanager
def volume_with_services(guest):
    """Give alpha the volume r3, which has no peer and one service of each kind."""
    for path, text in {**SERVICE_FILES, "/root/r3.toml": SERVICES}.items():
        guest.write(path, text)
    guest.run(
        """systemctl stop repld
        chmod +x /root/hook; mkdir -p /mnt/r3
        cp /etc/repl/repld.toml /root/repld.toml; cat /root/r3.toml >>/etc/repl/repld.toml
        systemctl daemon-reload; systemctl enable --now lan; systemctl start repld"""
    )
    try:
        yield
    finally:
        guest.run(
            """systemctl stop repld; cp /root/repld.toml /etc/repl/repld.toml
            systemctl disable lan; systemctl start repld"""
        )


def test_services_follow_a_stop_a_restart_and_a_reboot_of_the_daemon(guest):
    def has_address():
        return "10.9.0.9/24" in guest.run("ip -o address show dev lan0")

    def take_log():
        """Wait for the services, and return what they have written since the last call."""
        guest.run("replctl wait r3 --for services --timeout 300 || { replctl status; false; }")
        assert unit_property(guest, "app", "ActiveState") == "active"
        wait_for(has_address, DEADLINE_S)
        return guest.run("cat /mnt/r3/log; : >/mnt/r3/log").splitlines()

    starts, stops = ["start app", "start hook"], ["stop hook", "stop app"]
    with volume_with_services(guest):
        guest.run(
            """replctl wait r3 --for promotable --timeout 300
            replctl mount r3 /mnt/r3 --promote --mkfs ext4"""
        )
        assert take_log() == starts

        guest.run("systemctl stop repld")
        assert not has_address()
        assert unit_property(guest, "app", "ActiveState") == "inactive"
        assert "/mnt/r3" not in guest.run("findmnt -rn -o TARGET").split()
        assert "needs_recovery" not in guest.run("dumpe2fs -h /srv/alpha/r3.img")
        guest.run("systemctl start repld")
        assert take_log() == stops + starts

        guest.run("systemctl restart repld")
        assert take_log() == stops + starts

        # systemd stops the unit by itself now, but both stops still find the filesystem.
        guest.reboot()
        guest.run("systemctl start repld")
        log = take_log()
        assert (sorted(log[:2]), log[2:]) == (sorted(stops), starts)
        assert "timed out" not in guest.run("journalctl -q -b -1 -o cat _PID=1")
        assert "SERVICE_FAILED" not in guest.run("replctl --json events r3")


def test_mounts_of_the_last_release_are_unmounted_first_after_an_upgrade(guest):
    for_each(guest, REPLICATED, "replctl wait $v --for in-sync --timeout 300")
    guest.run("systemctl stop repld")
    guest.install("old")
    try:
        # Release 0.1 cannot read today's metadata, so this node gets new replicas.
        guest.run("rm /var/lib/repl/alpha/volumes/r2.meta; systemctl start repld")
        # It reports that it is ready before its workers have started.
        wait_for(lambda: not guest.attempt("replctl volume adopt r2")[0], DEADLINE_S)
        for_each(
            guest,
            REPLICATED,
            """replctl volume adopt $v --discard --confirm $v
            replctl wait $v --for in-sync --timeout 300""",
        )
        mount_all(guest, fuse="nbdfuse")
    finally:
        guest.install("new")
    name = write_unsynced(guest)
    # As at a shutdown: the end of its login kills the old monitor, and the kernel keeps the device.
    guest.run(f"kill -s HUP {monitors(guest)['r0']['pid']}")
    guest.run("systemctl stop repld")
    assert_stored(guest, name)
    assert_nothing_attached(guest)


def test_whole_disk_is_adopted_at_the_first_attempt_while_udev_watches_it(guest):
    text = config("gamma", "nobody", 7792, 7793, ())
    text += f'[volumes.disk]\nsize = {SPARE_DISK_BYTES}\nbacking = "{SPARE_DISK}"\npeers = []\n'
    add_daemon(guest, "gamma", text)
    guest.run(f"mkfs.ext4 -q -F {SPARE_DISK}; udevadm settle; systemctl start gamma")
    try:
        guest.run(
            """export REPL_SOCKET=/run/gamma/repld.sock
            until replctl --json events disk | grep -q WORKER_STARTED; do sleep 1; done
            replctl wait disk --for promotable --timeout 10 || :
            replctl volume adopt disk
            replctl promote disk"""
        )
    finally:
        guest.run("systemctl stop gamma")


def test_host_does_not_activate_a_volume_group_inside_a_marked_backing(guest):
    def is_activated_by_udev():
        guest.run(
            f"""vgchange -q -an inner
            rm -f /run/lvm/pvs_online/* /run/lvm/vgs_online/*
            udevadm trigger --settle --action=add {SPARE_DISK}
            while systemctl is-active -q lvm-activate-inner; do sleep 0.2; done"""
        )
        return "inner-data" in guest.run("dmsetup ls")

    rule = "/etc/udev/rules.d/63-repl-backings.rules"
    guest.run(f"wipefs -qa {SPARE_DISK}; vgcreate inner {SPARE_DISK}; lvcreate -n data -l 1 inner")
    try:
        assert is_activated_by_udev()
        guest.write(rule, f'KERNEL=="{Path(SPARE_DISK).name}", ENV{{REPL_BACKING}}="1"\n')
        guest.run("udevadm control --reload")
        assert not is_activated_by_udev()
    finally:
        guest.run(f"rm -f {rule}; udevadm control --reload; vgremove -f inner")
