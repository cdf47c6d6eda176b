"""`cluster join` under a real systemd: the units' sandboxes, a failover and a reboot.

The cluster is on the guest's loopback. alpha is the guest itself. beta has a root of its own, and
runs as transient units. The witness stays off, so every majority needs alpha's sandboxed voter.
"""

import json
import tempfile
from pathlib import Path

import pytest

from tests.e2e.systemd_machine import (
    BUILD_DEADLINE_S,
    DEADLINE_S,
    SLOW_CLOCK,
    SPARE_DISK,
    TIMEOUTS,
    SystemdMachine,
)
from tests.support import probes
from tests.support.daemon import ROOT, wait_for
from tests.support.etcd import ETCD

pytestmark = [pytest.mark.slow, pytest.mark.timeout(BUILD_DEADLINE_S + 3 * DEADLINE_S)]

ON_BETA = "replctl --socket /var/beta/run/repl/repld.sock"
START_OTHERS = """
systemd-run --unit=beta-voter sh /var/beta/etc/repl/voter/start.sh
systemd-run --unit=beta repld --config /var/beta/etc/repl/repld.toml
"""


@pytest.fixture
def guest():
    """A machine with the code and etcd, and without units."""
    if probes.no_systemd_guest():
        pytest.skip("only root on x86-64 can build the guest")
    with (
        tempfile.TemporaryDirectory(prefix="repl-") as name,
        SystemdMachine.boot(Path(name), {"new": ROOT}, (), SLOW_CLOCK) as machine,
    ):
        machine.install("new")
        with Path(name, "spare.img").open("r+b") as spare:
            size_bytes = spare.write(ETCD.read_bytes())
        machine.run(
            f"""dd if={SPARE_DISK} of=/usr/bin/etcd iflag=direct bs=1M
            truncate --size {size_bytes} /usr/bin/etcd
            chmod 755 /usr/bin/etcd
            rm /etc/systemd/system/repl* /etc/systemd/system-generators/repl-generator
            systemctl daemon-reload"""
        )
        yield machine
        print(machine.attempt("journalctl --no-pager -n 200; systemctl status 'repl*'")[1])


def wait_ready(guest):
    def is_ready():
        for replctl in ("replctl", ON_BETA):
            status, output = guest.attempt(f"{replctl} --json status")
            assert status == 0, output
            failover = json.loads(output)["volumes"][0].get("failover")
            assert failover and failover["armed"], failover
            assert {each["code"] for each in failover["blockers"]} <= {"VOTER_DOWN"}, failover
        return True

    wait_for(is_ready, DEADLINE_S, "a failover would work")


def test_joined_machine_mounts_votes_and_comes_back_after_a_reboot(guest):
    for root in ("", "/var/beta"):
        guest.write(f"{root}/etc/repl/conf.d/timeouts.toml", TIMEOUTS)
    guest.run(
        f"""cd /root
        replctl cluster init c alpha=127.0.0.1 beta=127.0.0.2 witness=127.0.0.3 --lease 20s \\
            --volume r0=64MiB --mount r0=/srv/data
        replctl cluster join c/beta.tgz --root /var/beta
        replctl cluster join c/alpha.tgz
        systemctl is-enabled repld repl-voter
        {START_OTHERS}"""
    )
    guest.run(
        """replctl wait r0 --for primary --timeout 300
        replctl mount r0 /srv/data --mkfs ext4
        echo kept >/srv/data/file
        sync /srv/data/file"""
    )
    wait_ready(guest)

    guest.run(
        f"""systemctl kill --signal=STOP repld
        {ON_BETA} wait r0 --for services --timeout 300
        grep kept /var/beta/srv/data/file
        systemctl kill --signal=CONT repld"""
    )

    guest.reboot()
    guest.run(START_OTHERS)
    wait_ready(guest)
    guest.run("systemctl is-active repld; systemctl is-active repl-voter")
    guest.run("replctl switch r0 --to alpha; grep kept /srv/data/file")
