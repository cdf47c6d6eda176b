"""Machines that `replctl cluster` has set up: by default four data nodes, three of them voters.

    with ClusterLab.make() as lab:
        alpha, beta, gamma, delta = lab.nodes     # delta runs no voter
        alpha.ctl_ok("create", "r0", "16MiB")     # the volume of `lab.writing` and `lab.ledger`
        beta.kill(); beta.start()                 # the daemon
        lab.power_off(beta); lab.boot(beta)       # the machine
        lab.cut(alpha, beta); lab.mend()
        lab.wipe(beta); lab.reinstall(beta)

    with ClusterLab.make(second_network=True) as lab:
        lab.cut_network(REPLICATION); lab.mend()  # or MANAGEMENT, which etcd is on

`BaseLab` has the faults. Its methods that judge a pair of replicas do not apply.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from repl.cluster.setup import files
from repl.cluster.setup.description import REPLICATION_PORT
from tests.support.cluster import install_programs
from tests.support.daemon import ROOT
from tests.support.lab import BLOCK_BYTES, VOLUME, BaseLab, LabNode
from tests.support.lab_machine import MANAGEMENT, REPLICATION
from tests.support.ledger import Ledger
from tests.support.listing import wait_all_up
from tests.support.preloaded import CLI, DAEMON

NAMES = ("alpha", "beta", "gamma", "delta", "epsilon")
_REPLCTL = (sys.executable, "-m", CLI)


class InstalledNode(LabNode):
    """A node with the paths of an installation, as they appear from outside its machine."""

    @property
    def control(self) -> Path:
        return Path(f"/proc/{self.machine.pid}/root/run/repl/repld.sock")

    @property
    def nbd_socket(self) -> Path:
        return self.control.with_name("nbd.sock")

    @property
    def config_path(self) -> Path:
        return self.folder / files.CONFIGURATION

    @property
    def state_dir(self) -> Path:
        return self.folder / "var/lib/repl"

    @property
    def backings(self) -> Path:
        return self.folder / "srv/repl"

    def repld_command(self) -> list[str]:
        daemon = self.wrapper or (sys.executable, "-m", DAEMON)
        return [*daemon, "--config", f"/{files.CONFIGURATION}"]

    def with_programs(self, *command: object) -> list[str]:
        path = f"PATH={self.folder.parent / 'bin'}:{os.environ['PATH']}"
        return ["env", path, *map(str, command)]

    def ctl(self, *arguments: object, deadline_s: float = 120) -> subprocess.CompletedProcess[str]:
        # Only these commands look for other programs of an installation.
        replctl = self.with_programs("replctl") if "cluster" in arguments else _REPLCTL
        return self.machine.call(*replctl, *arguments, timeout=deadline_s)


class ClusterLab(BaseLab):
    """Where a method takes a machine, it also takes its node or its name."""

    peer_port = REPLICATION_PORT
    all: tuple[InstalledNode, ...]
    #: The processes of the voters, by their machines' names.
    voters: dict[str, subprocess.Popen[bytes]]

    @classmethod
    @contextlib.contextmanager
    def make(
        cls,
        *,
        lease_s: float = 1.0,
        cluster: Mapping[str, str] | None = None,
        can_step: bool = False,
        node_count: int = 4,
        voter_count: int = 3,
        root: Path = ROOT,
        second_network: bool = False,
        networks: Sequence[str] = (REPLICATION, MANAGEMENT),
        packages: bool = False,
    ) -> Iterator[ClusterLab]:
        """Yield a running cluster without volumes. `cluster` has texts for keys of `[cluster]`.

        can_step: the daemons are those of `tests.support.stepping`, with their nodes' folders.
        The first `voter_count` nodes are the voters. root: the checkout whose daemons run.
        second_network: the machines have two networks, and the cluster is set up on `networks`.
        packages: give the machines the servers of `lab_packages`.
        """
        names = NAMES[:node_count]
        with contextlib.ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="repl-lab-")))
            install_programs(folder / "bin")
            nodes = tuple(InstalledNode(n, folder / n, (VOLUME,), REPLICATION_PORT) for n in names)
            for node in nodes:
                node.root = root
            stepping = (sys.executable, "-m", "tests.support.stepping")
            for node in nodes if can_step else ():
                node.wrapper = (*stepping, str(node.folder))
            lab = cls(folder, *nodes[:2])
            lab.all, lab.voters, lab._keys = nodes, {}, dict(cluster or {})
            lab.ledger = Ledger(VOLUME.size_bytes // BLOCK_BYTES, seed=28)
            lab._build(stack, names, 2 if second_network else 1, packages)
            try:
                lab._install_all(lease_s, voter_count, networks if second_network else [MANAGEMENT])
                yield lab
            except BaseException:
                lab.print_logs()
                raise

    @property
    def nodes(self) -> tuple[InstalledNode, ...]:
        return self.all

    @property
    def directory(self) -> Path:
        """The cluster directory, which every machine sees."""
        return self.folder / "cluster"

    def node(self, who: object) -> InstalledNode:
        return self.all[NAMES.index(self.machine(who).name)]

    def argument(self, node: InstalledNode, networks: Sequence[str]) -> str:
        """Return NODE=IP,IP for the `cluster` commands."""
        return f"{node.name}=" + ",".join(f"{each}.{node.machine.number}" for each in networks)

    def _install_all(self, lease_s: float, voter_count: int, networks: Sequence[str]) -> None:
        for node in self.all:
            node.machine = self.machines[node.name]
            node.machine.boot()
        machines = [self.argument(node, networks) for node in self.all]
        first = [*machines[:2], self.argument(self.all[2], networks[-1:])]
        self.alpha.ctl_ok("cluster", "init", str(self.directory), *first, f"--lease={lease_s}s")
        for added in machines[2:]:
            self.alpha.ctl_ok("cluster", "add", added, f"--dir={self.directory}")
        if further_voters := [f"--voter={name}" for name in NAMES[3:voter_count]]:
            self.alpha.ctl_ok("cluster", "rebuild", *further_voters, f"--dir={self.directory}")
        for node in self.all:
            self._join(node)
        for node in self.all:
            self._on_booted(node.machine)
            node.start(wait=False)
        self.wait_listed()

    def _join(self, node: InstalledNode) -> None:
        node.ctl_ok("cluster", "join", "--no-start", str(self.directory / f"{node.name}.tgz"))
        keys = "".join(f'{key} = "{text}"\n' for key, text in self._keys.items())
        text = node.config_path.read_text()
        node.config_path.write_text(text.replace("\n[cluster]\n", f"\n[cluster]\n{keys}"))

    def _on_booted(self, machine: Any) -> None:
        machine.call("mkdir", "-p", "/run/repl", "/var/lib/repl")
        if (machine.folder / files.VOTER_SCRIPT).exists():
            self.start_voter(machine)

    def start_voter(self, who: object) -> None:
        machine = self.machine(who)
        with (machine.folder / "voter.log").open("ab") as log:
            self.voters[machine.name] = machine.popen(
                ["sh", f"/{files.VOTER_SCRIPT}"], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def kill_voter(self, who: object) -> None:
        process = self.voters.pop(self.machine(who).name)
        process.kill()
        process.wait()

    def wipe(self, who: object) -> None:
        """Cut the machine's power, and erase its disks."""
        machine = self.machine(who)
        if machine.is_on:
            self.power_off(machine)
        for part in ("etc", "srv", "var"):
            shutil.rmtree(machine.folder / part)

    def reinstall(self, who: object) -> None:
        """Boot a wiped machine, and give it a new bundle, as `cluster replace` prescribes."""
        node = self.node(who)
        node.machine.boot()
        node.ctl_ok("cluster", "replace", node.name, f"--dir={self.directory}")
        self._join(node)
        self._on_booted(node.machine)
        node.start()

    def wait_listed(self) -> None:
        """Wait until each daemon that runs lists all that run as up, and with room."""
        wait_all_up([node for node in self.all if node.process is not None])
