"""Three blank machines in namespaces, on which a test types the commands of the manual.

The packages count as installed. `tests/e2e/stand_ins.py` provides `systemctl` and `ssh`.
"""

import contextlib
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from repl.api.client import Client
from repl.config.constants import CONTROL_DEFAULT
from repl.messages.errors import ReplError
from tests.e2e import stand_ins
from tests.e2e.readme_blocks import MACHINES, NODES, steps_in
from tests.support.attached import dead_devices, loop_devices
from tests.support.cluster import install_programs
from tests.support.daemon import CommandFailed, wait_for
from tests.support.etcd import ETCD
from tests.support.lab_machine import LabMachine, Switch
from tests.support.probes import no_network_namespaces


class Site:
    """Machines by name. `repld` and `replctl` are on a login's PATH, but not on systemd's."""

    def __init__(self, folder, switch, machines):
        self.switch, self.machines = switch, machines
        self.folder, self.output = folder, folder / "said.txt"
        self._path = f"{install_programs(folder / 'venv')}:{stand_ins.SYSTEMD_PATH}"
        self._stand_ins = [sys.executable, "-IS", shutil.copy(stand_ins.__file__, folder)]
        (folder / "sbin").mkdir()
        (folder / "sbin/etcd").symlink_to(ETCD)
        for name in ("systemctl", "ssh"):
            program = folder / "sbin" / name
            program.write_text(f'#!/bin/sh\nexec {shlex.join(self._stand_ins)} {name} "$@"\n')
            program.chmod(0o755)

    def boot(self, name):
        self.machines[name].boot()
        self.start_init(name)

    def start_init(self, name):
        """Start the enabled units and the server for `ssh` on a machine that has just booted."""
        machine = self.machines[name]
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

    def print_logs(self):
        for log in sorted(self.folder.glob("*/var/log/**/*.log")):
            print(log, *log.read_text(errors="replace").splitlines()[-30:], sep="\n")
        print(self.output.read_text())

    def client(self, name):
        return Client(f"/proc/{self.machines[name].pid}/root{CONTROL_DEFAULT}")

    def status(self, name):
        """Return a node's status. A `replctl` for each look would cost more than the daemons do."""
        try:
            return self.client(name).status()
        except ReplError as error:
            raise CommandFailed(f"{name} shows no status: {error}") from error

    def wait_ready(self):
        """Wait until both nodes say that a failover would work."""
        for name in NODES:

            def is_ready(name=name):
                volumes = self.status(name)["volumes"]
                for volume in volumes:
                    assert volume.get("failover") and not volume["failover"]["blockers"], volume
                return volumes

            wait_for(is_ready, what=f"{name} is ready for a failover")

    def wait_as_in_readme(self):
        """Wait until alpha has `r0` mounted, and a failover would work."""
        self.run("alpha", "replctl wait r0 --for services --timeout 60; mountpoint /srv/data")
        self.wait_ready()

    def power_off(self, name):
        self.wait_ready()
        self.machines[name].power_off()

    def reinstall(self, name):
        self.power_off(name)
        for part in ("etc", "srv", "var"):
            shutil.rmtree(self.machines[name].folder / part)
        self.boot(name)

    def follow(self, page, *headings):
        faults = {"power-off": self.power_off, "boot": self.boot, "reinstall": self.reinstall}
        for step in steps_in(page, *headings):
            if step.kind == "run":
                self.run(step.node, step.text, step.exit_status)
                if "cluster re" in step.text:
                    self.wait_renewed()
            elif step.kind == "file":
                self.machines[step.node].write_file(step.path, step.text)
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


@contextlib.contextmanager
def blank_site(*, packages=False, names=MACHINES, networks=1):
    """Yield a `Site` of blank machines, and print its logs at the end."""
    if no_network_namespaces():
        pytest.skip("this machine allows no namespaces")
    others = loop_devices()
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="repl-")))
        site = Site(folder, Switch(networks), {})
        stack.callback(site.switch.end)
        for number, name in enumerate(names, 1):
            machine = LabMachine(name, number, folder / name, site.switch, packages=packages)
            site.machines[name] = machine
            stack.callback(machine.end)
            site.boot(name)
        stack.callback(site.print_logs)
        yield site
    wait_for(lambda: not dead_devices(others), what="no loop device is left")


@contextlib.contextmanager
def readme_site():
    """Yield a `Site` with the README's cluster, from which the how-to pages continue."""
    with blank_site() as site:
        site.follow("README.md")
        site.wait_as_in_readme()
        yield site
