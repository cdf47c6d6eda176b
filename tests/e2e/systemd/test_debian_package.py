"""The Debian package on the emulated machine, which has nothing else of this project.

The package is built in a copy of that machine's root, and apt installs it.
"""

import json
import os
import re
import subprocess
import tempfile
from pathlib import Path

import pytest

from repl import __version__
from tests.e2e.readme_blocks import steps_of
from tests.e2e.systemd.test_init_system import (
    add_daemon,
    config,
    journal_shown,
    monitors,
    unit_property,
)
from tests.e2e.systemd_machine import (
    BUILD_DEADLINE_S,
    DEADLINE_S,
    SLOW_CLOCK,
    TIMEOUTS,
    SystemdMachine,
    build_packages,
)
from tests.support import probes
from tests.support.daemon import ROOT, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * BUILD_DEADLINE_S + 6 * DEADLINE_S)]

NEXT_VERSION = f"{__version__}.1"
BUILD = "interpreted" if os.environ.get("REPL_COMPILE") == "no" else "compiled"
APT = "DEBIAN_FRONTEND=noninteractive apt-get -q -y"
#: Appends one number after the other, and reports each that is durable. Any error ends it.
WRITER = """
import itertools, os, time
with open("/mnt/r0/numbers", "w") as file, open("/run/durable", "w") as durable:
    for number in itertools.count():
        print(number, file=file, flush=True)
        os.fsync(file.fileno())
        print(number, file=durable, flush=True)
        if os.path.exists("/run/enough"):
            break
        time.sleep(0.2)
"""
#: `ssh ADDRESS replctl cluster join -` for the guide's other two machines. Each gets a root of its
#: own in the guest, and transient units for the commands that `join` prints.
SSH = """#!/bin/sh -e
address=$1; shift
"$@" --root /var/$address --no-start >/dev/null
systemd-run -q sh /var/$address/etc/repl/voter/start.sh
config=/var/$address/etc/repl/repld.toml
[ ! -e $config ] || systemd-run -q repld --config $config
"""
BETA = "/var/127.0.0.2"
#: Prints each new primary in the data from which the web page draws itself.
PAGE_READER = """
import json, urllib.request
shown = None
for line in urllib.request.urlopen("http://127.0.0.1:9791/live"):
    for volume in json.loads(line).get("view", {}).get("volumes", ()):
        names = [each["node"] for each in volume["replicas"] if each["role"] == "primary"]
        if names and names != shown:
            print(*names, sep="+", flush=True)
            shown = names
"""


@pytest.fixture(scope="module")
def packages():
    if probes.no_systemd_guest():
        pytest.skip("only root on x86-64 can build the guest")
    return build_packages()


def test_package_names_its_builder_and_has_no_lintian_error(packages):
    (package,) = packages.glob("repl_*.deb")
    assert b"builder@" in subprocess.check_output(["dpkg-deb", "--field", package, "Maintainer"])
    subprocess.run(["lintian", "--allow-root", "--fail-on", "error", package], check=True)


def test_package_outlasts_an_upgrade_of_debians_default_python(packages):
    (package,) = packages.glob("repl_*.deb")
    depends = subprocess.check_output(["dpkg-deb", "--field", package, "Depends"], text=True)
    assert re.search(r"\bpython3\.\d+,", depends) and "<<" not in depends


def make_upgrade(packages, folder):
    """Repack the package as the next version, which saves a second compilation."""
    (package,) = packages.glob("repl_*.deb")
    tree, result = folder / "unpacked", folder / "upgrade"
    result.mkdir()
    subprocess.run(["dpkg-deb", "--raw-extract", package, tree], check=True)
    (module,) = tree.glob("usr/lib/repl/lib/*/site-packages/repl/__init__.py")
    for path in (module, tree / "DEBIAN/control"):
        path.write_text(path.read_text().replace(__version__, NEXT_VERSION))
    subprocess.run(["dpkg-deb", "-Znone", "--build", tree, result], check=True)
    return result


@pytest.fixture
def guest(packages, request):
    """A machine without Python libraries or a package index. The packages are in /root."""
    with tempfile.TemporaryDirectory(prefix="repl-") as name:
        files = (packages, make_upgrade(packages, Path(name)))
        options = getattr(request, "param", ())
        with SystemdMachine.boot(Path(name), {}, files, options) as machine, journal_shown(machine):
            machine.run("mv /usr/local/lib /var/unused; rm -r /var/lib/apt/lists/*")
            # The package triggers a new initramfs, which takes many minutes here and is not used.
            machine.write("/etc/initramfs-tools/update-initramfs.conf", "update_initramfs=no\n")
            machine.write("/etc/dpkg/dpkg.cfg.d/test", "force-unsafe-io\n")
            machine.deadline_s = 3 * DEADLINE_S  # for apt
            machine.fetch("packages")
            yield machine


def upgrade(guest):
    """Upgrade the package with the commands of the manual."""
    page = (ROOT / "docs/operations/upgrading.md").read_text()
    script = re.search(r"^## Upgrade a node\n.*?^```sh\n(.*?)^```", page, re.M | re.S)[1]
    guest.fetch("upgrade")
    guest.run("cd /root/upgrade\n" + script.replace("apt install", f"{APT} install"))


def assert_complete(guest):
    guest.run(
        """! python3 -c 'import click' 2>/dev/null || exit 1
        cd /usr/share
        ls man/man8/replctl.8.gz man/man8/repld.8.gz man/man5/repld.toml.5.gz
        ls zsh/vendor-completions/_replctl fish/vendor_completions.d/replctl.fish
        ls repl/monitoring/alerts.yml doc/repl/deploy/examples/alpha.toml
        ls doc/repl/html/index.html doc/repl/html/searchindex.js
        ls perl5/PVE/Storage/Custom/ReplPlugin.pm perl5/PVE/Storage/Custom/Repl/Daemon.pm
        grep -q 'LESSER GENERAL' doc/repl/copyright
        for agent in repl mount; do /usr/lib/ocf/resource.d/repl/$agent meta-data; done
        echo "<domain><name>a</name><uuid>$(cat /proc/sys/kernel/random/uuid)</uuid></domain>" |
            /etc/libvirt/hooks/qemu.d/repl a prepare begin -
        systemctl is-enabled repl-verify.timer
        systemctl start repl-verify.service
        touch /etc/udev/rules.d/63-repl-backings.rules
        DESTDIR=/tmp/initramfs verbose=n initramfs-tools/hooks/repl
        ls /tmp/initramfs/usr/lib/udev/rules.d/63-repl-hide.rules"""
    )
    for unit in ("repld", "repl-voter"):
        assert unit_property(guest, unit, "UnitFileState") == "disabled"
        assert unit_property(guest, unit, "ActiveState") == "inactive"


def test_upgrade_is_only_a_pause_and_a_purge_keeps_the_data(guest):
    def version():
        said = json.loads(guest.run("replctl --json version"))
        return said["repld"], said["build"]

    def durable():
        return int(guest.run("tail -n 1 /run/durable"))

    install = f"cd /root/packages; {APT} install $(ls ./*.deb | grep -v etcd)"
    guest.run(install)
    assert_complete(guest)
    guest.write("/etc/repl/repld.toml", config("alpha", "beta", 7790, 7791, ["r0"]))
    guest.write("/etc/repl/mounts/r0.env", "REPL_MOUNT_DIRECTORY=/mnt/r0\n")
    guest.write("/root/writer.py", WRITER)
    add_daemon(guest, "beta", config("beta", "alpha", 7791, 7790, ["r0"]))
    guest.run(
        """mkdir -p /srv/alpha /srv/beta /var/lib/repl/alpha /mnt/r0
        systemctl enable --now repld beta
        replctl wait r0 --for promotable --timeout 300
        replctl mount r0 /mnt/r0 --promote --mkfs ext4
        systemctl start repl-mount@r0
        systemd-run -q -u writer -p RemainAfterExit=yes python3 /root/writer.py"""
    )
    assert version() == (__version__, BUILD)
    assert "srv-alpha.mount" in guest.run("cat /run/systemd/generator/repld.service.d/*")
    offered = guest.run(
        """bash -c '. /usr/share/bash-completion/completions/replctl
        COMP_WORDS=(replctl promote ""); COMP_CWORD=2
        for try in 1 2 3; do [ "$COMPREPLY" ] || _replctl_completion replctl; done
        echo $COMPREPLY'"""
    )
    assert offered == "r0"
    wait_for(lambda: durable() > 0, DEADLINE_S)

    before = monitors(guest)
    upgrade(guest)
    assert version() == (NEXT_VERSION, BUILD)
    written = durable()
    wait_for(lambda: durable() > written + 10, DEADLINE_S, "the writer continues")
    assert monitors(guest) == before
    guest.run("touch /run/enough; replctl wait r0 --for in-sync --timeout 300")
    wait_for(lambda: unit_property(guest, "writer", "SubState") == "exited", DEADLINE_S)

    guest.run(f"{APT} purge repl; systemctl stop beta")
    assert unit_property(guest, "repld", "ActiveState") == "inactive"
    assert "/mnt/r0" not in guest.run("findmnt -rn -o TARGET").split()
    guest.run("test ! -e /usr/lib/repl")
    for node in ("alpha", "beta"):
        guest.run(f"debugfs -R 'cat numbers' /srv/{node}/r0.img | cmp - /run/durable")

    guest.run(
        f"""{install}
        systemctl start repld beta
        replctl wait r0 --for promotable --timeout 300
        replctl mount r0 /mnt/r0 --promote
        cmp /mnt/r0/numbers /run/durable"""
    )
    reply = json.loads(guest.run("cd /root; replctl --json report --timeout 200"))
    assert set(reply["missing"]) <= {"kernel.txt"}


def follow(guest, step):
    """Run a step of the guide. Only addresses, beta's root, the size and timeouts are changed."""
    script = step.text.replace("10.0.0.", "127.0.0.").replace("--timeout 60", "--timeout 300")
    script = re.sub(r"cluster init \S+", r"\g<0> --lease 20s", script)
    script = script.replace(" 1GiB", " 256MiB")  # both nodes share the guest's small disk
    script = script.replace("replctl create", "replctl create --timeout 900")
    if "replctl create" in script:  # the stand-in for ssh does not wait until beta runs
        wait_for(lambda: guest.run("replctl list | grep '^beta  *up .*iB'"), DEADLINE_S)
        for root in ("", BETA):
            guest.write(f"{root}/etc/repl/conf.d/timeouts.toml", TIMEOUTS)
            guest.run(f"replctl --socket {root}/run/repl/repld.sock config reload")
    if step.node == "beta":
        script = script.replace("/etc/repl", f"{BETA}/etc/repl")
        script = f"export REPL_SOCKET={BETA}/run/repl/repld.sock\n{script}"
    guest.run(f"export HOME=/root\n{script}")


def blockers_of_beta(guest):
    _, said = guest.attempt(f"replctl --socket {BETA}/run/repl/repld.sock --json failover status")
    volumes = json.loads(said).get("volumes", ())
    return {blocker["code"] for volume in volumes for blocker in volume["blockers"]}


@pytest.mark.parametrize("guest", [SLOW_CLOCK], ids=["slow-clock"], indirect=True)
def test_guide_leads_to_a_failover_that_the_web_page_shows(guest):
    def wait_shown(*primaries):
        wait_for(lambda: guest.run("cat /run/page").split() == list(primaries), DEADLINE_S)

    guest.run(f"cd /root/packages; {APT} install ./*.deb; systemctl disable --now etcd")
    guest.write("/usr/local/bin/ssh", SSH)
    guest.write("/root/page.py", PAGE_READER)
    guest.run("chmod +x /usr/local/bin/ssh")
    steps = steps_of((ROOT / "docs/getting-started.md").read_text())
    loss = [step.kind for step in steps].index("power-off")
    for step in steps[:loss]:
        follow(guest, step)
    assert guest.run("find /etc/systemd -type f -name 'repl*'") == ""

    # With failover paused, the upgraded primary keeps its role. Its voter is not restarted.
    voter = unit_property(guest, "repl-voter", "MainPID")
    guest.run("replctl failover pause")
    upgrade(guest)
    guest.run("replctl wait r0 --for services --timeout 300; replctl failover resume")
    assert unit_property(guest, "repl-voter", "MainPID") == voter

    # Both nodes have the same mount point here. So alpha's mount is in beta's way until the end.
    wait_for(lambda: blockers_of_beta(guest) == {"SERVICE_UNAVAILABLE"}, DEADLINE_S)
    guest.run("systemd-run -q -p StandardOutput=file:/run/page python3 /root/page.py")
    wait_shown("alpha")
    # The unmount frees the directory at once, and then waits for the stopped daemon.
    guest.run("systemctl kill --signal=STOP repld repl-voter; systemd-run -q umount -lc /srv/data")
    follow(guest, steps[loss + 1])
    wait_shown("alpha", "beta")
