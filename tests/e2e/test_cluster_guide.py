"""Run the guides for three machines, unchanged, with real etcd and real daemons in namespaces.

The packages count as installed. `tests/e2e/stand_ins.py` provides `systemctl` and `ssh`.
"""

import contextlib
import json
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.e2e import stand_ins
from tests.e2e.readme_blocks import CLUSTER_PAGES, MACHINES, NODES, steps_of
from tests.support.attached import dead_devices, loop_devices
from tests.support.cluster import install_programs
from tests.support.daemon import ROOT, wait_for
from tests.support.etcd import ETCD
from tests.support.lab_machine import LabMachine, Switch
from tests.support.probes import no_network_namespaces


class Site:
    """Three blank machines. `repld` and `replctl` are on a login's PATH, but not on systemd's."""

    def __init__(self, folder, stack):
        self.folder, self.output = folder, folder / "said.txt"
        self._path = f"{install_programs(folder / 'venv')}:{stand_ins.SYSTEMD_PATH}"
        self._stand_ins = [sys.executable, "-IS", shutil.copy(stand_ins.__file__, folder)]
        (folder / "sbin").mkdir()
        (folder / "sbin/etcd").symlink_to(ETCD)
        for name in ("systemctl", "ssh"):
            program = folder / "sbin" / name
            program.write_text(f'#!/bin/sh\nexec {shlex.join(self._stand_ins)} {name} "$@"\n')
            program.chmod(0o755)
        switch = Switch(1)
        stack.callback(switch.end)
        self.machines = {}
        for number, name in enumerate(MACHINES, 1):
            self.machines[name] = LabMachine(name, number, folder / name, switch)
            stack.callback(self.machines[name].end)
            self.boot(name)

    def boot(self, name):
        machine = self.machines[name]
        machine.boot()
        self.run(name, f"mount --bind {self.folder}/sbin /usr/local/sbin")
        command = [*self._stand_ins, "init", machine.address]
        with machine.popen(
            command, env={"PATH": self._path}, stdout=subprocess.PIPE
        ).stdout as said:
            assert said.readline() == b"up\n"

    def run(self, name, script, exit_status=0):
        machine = self.machines[name]
        with self.output.open("a") as said:
            said.write(f"\n--- on {name}\n{script}\n---\n")
        login = f"export PATH={self._path} HOME={machine.folder}; cd\n"
        assert machine.run(login + script, self.output).returncode == exit_status, script

    def wait_ready(self):
        """Wait until both nodes say that a failover would work."""
        for name in NODES:
            ask = (self.folder / "venv/replctl", "--json", "status")

            def is_ready(machine=self.machines[name], ask=ask):
                (volume,) = json.loads(machine.call(*ask).stdout)["volumes"]
                assert volume.get("failover") and not volume["failover"]["blockers"], volume
                return True

            wait_for(is_ready, what=f"{name} is ready for a failover")

    def power_off(self, name):
        self.wait_ready()
        self.machines[name].power_off()

    def reinstall(self, name):
        self.power_off(name)
        for part in ("etc", "srv", "var"):
            shutil.rmtree(self.machines[name].folder / part)
        self.boot(name)

    def follow(self, page):
        faults = {"power-off": self.power_off, "boot": self.boot, "reinstall": self.reinstall}
        for step in steps_of((ROOT / page).read_text()):
            if step.kind == "run":
                self.run(step.node, step.text, step.exit_status)
                if "cluster re" in step.text:
                    self.wait_renewed()
            else:
                faults[step.kind](step.node)

    def wait_renewed(self):
        """Wait until every voter is part of a majority, and the nodes can use them."""
        keys = self.machines["alpha"].folder / "cluster/voters"
        health = [ETCD.with_name("etcdctl"), "endpoint", "health", f"--cacert={keys}/ca.crt"]
        health += [f"--cert={keys}/alpha.crt", f"--key={keys}/alpha.key"]
        health += [f"--endpoints=https://{each.address}:7791" for each in self.machines.values()]
        wait_for(lambda: self.machines["alpha"].call(*health).returncode == 0, what="three voters")
        self.wait_ready()


@pytest.fixture
def site():
    if no_network_namespaces():
        pytest.skip("this machine allows no namespaces")
    others = loop_devices()
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="repl-")))
        yield Site(folder, stack)
        for log in sorted(folder.glob("*/var/log/*.log")):
            print(log, *log.read_text().splitlines()[-30:], sep="\n")
        print((folder / "said.txt").read_text())
    wait_for(lambda: not dead_devices(others), what="no loop device is left")


def test_readme_leads_to_a_mounted_volume_that_fails_over(site):
    site.follow("README.md")
    site.run("alpha", "mountpoint /srv/data; echo kept >/srv/data/file; sync /srv/data/file")
    site.power_off("alpha")
    site.run("beta", "replctl wait r0 --for services --timeout 60; mountpoint /srv/data")
    site.run("beta", "grep kept /srv/data/file; echo more >>/srv/data/file; sync /srv/data/file")


@pytest.mark.slow
def test_manual_leads_through_the_life_of_a_cluster(site):
    for page in CLUSTER_PAGES:
        site.follow(page)
    site.run("alpha", "grep 'written on beta' /srv/data/file; touch /srv/data/last; sync /srv/data")


@pytest.mark.slow
def test_join_refuses_another_machines_bundle_and_restarts_nothing_when_repeated(site):
    site.run("alpha", "replctl cluster init c alpha=10.0.0.1 beta=10.0.0.2 witness=10.0.0.3")
    site.run("alpha", "replctl cluster join c/beta.tgz", exit_status=5)
    assert "CLUSTER_WRONG_MACHINE" in site.output.read_text()
    site.run("alpha", "test ! -e /etc/repl; replctl cluster join --no-start c/alpha.tgz >commands")
    site.run("alpha", "replctl status", exit_status=3)
    site.run("alpha", "sh -e commands; replctl status; cat /run/systemd/system/*.service >pids")
    site.run("alpha", "replctl cluster join c/alpha.tgz")
    site.run("alpha", "cat /run/systemd/system/*.service | cmp - pids")


@pytest.mark.slow
def test_cluster_on_ipv6_fails_over_although_its_machines_send_from_other_addresses(site):
    for name, machine in site.machines.items():
        add = f"ip address add dev eth0 fd00::{machine.number}"
        # The kernel avoids a deprecated address as a source.
        site.run(name, f"{add}/64 nodad preferred_lft 0; {add}0/64 nodad")
    site.run(
        "alpha",
        """replctl cluster init c alpha=fd00::1 beta=fd00::2 w=fd00::3 --volume r0=4MiB
        replctl cluster join c/alpha.tgz
        ssh 10.0.0.2 replctl cluster join - <c/beta.tgz
        ssh 10.0.0.3 replctl cluster join - <c/w.tgz
        replctl wait r0 --for primary --timeout 60""",
    )
    site.power_off("alpha")
    site.run("beta", "replctl wait r0 --for primary --timeout 60")
