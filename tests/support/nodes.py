"""Any number of real `repld` with a `[cluster]` table, on loopback, with a real etcd.

with Nodes.make(3, tls=True) as nodes:
    nodes.start()
    alpha, beta, gamma = nodes
    nodes.voters.wipe()
"""

from __future__ import annotations

import contextlib
import json
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from repl.config import disk_marks
from tests.support.certificates import make_certificates
from tests.support.daemon import Node, VolumeSpec
from tests.support.etcd import Voters
from tests.support.immutable import make_removable

NAMES = ("alpha", "beta", "gamma", "delta", "epsilon", "zeta")


@dataclass
class ClusterNode(Node):
    """A node of a catalogue. After a change of its fields, call `write_config`."""

    #: Further lines of the `[cluster]` table. None leaves the table out.
    cluster: tuple[str, ...] | None = ()
    #: The ports of the nodes that its file names as peers, although it shares no volume with them.
    known: dict[str, int] = field(default_factory=dict)
    #: Its directories for backings beyond the first.
    more_disks: tuple[Path, ...] = ()
    #: Whether only its daemon sees what that mounts, as on a machine of its own. Needs root.
    hides_mounts: bool = False
    #: The hosts of `[node] addresses`, which must include 127.0.0.1.
    hosts: tuple[str, ...] = ()
    #: A process in whose mount namespace its daemon runs, or 0. Needs root.
    mounts_of_pid: int = 0

    @property
    def backings(self) -> Path:
        return self.disk_folder or self.folder / "backings"

    def repld_command(self) -> list[str]:
        enter = ["unshare", "--mount"] if self.hides_mounts else []
        if self.mounts_of_pid:
            enter = ["nsenter", f"--mount=/proc/{self.mounts_of_pid}/ns/mnt", f"--wd={self.root}"]
        return [*enter, *super().repld_command()]

    def config_text(self) -> str:
        lines = [super().config_text()]
        if self.cluster is not None and self.tls_folder is None:
            lines[0] = lines[0].replace("[node]\n", "[node]\ninsecure = true\n")
        if addresses := [f"{host}:{self.peer_port}" for host in self.hosts]:
            lines[0] = lines[0].replace("[node]\n", f"[node]\naddresses = {addresses}\n")
        for name, port in self.known.items():
            if self.peer is None or name != self.peer[0]:
                lines += [f"[peers.{name}]", f'address = "127.0.0.1:{port}"', ""]
        if self.cluster is not None:
            disks = [str(each) for each in (self.backings, *self.more_disks)]
            backings = json.dumps(disks if self.more_disks else disks[0])
            lines += ["[cluster]", f"backings = {backings}", *self.cluster, ""]
        return "\n".join(lines)

    def write_config(self, text: str | None = None) -> None:
        self.set_up_disks()
        super().write_config(text)

    def set_up_disks(self) -> None:
        """Make and mark the directories for backings, as `cluster join` does."""
        for disk in (self.backings, *self.more_disks):
            disk.mkdir(parents=True, exist_ok=True)
            if not (mark := disk / disk_marks.MARK_NAME).exists():
                mark.write_bytes(disk_marks.new_mark(self.name))

    def wipe(self) -> None:
        """Kill the daemon if it runs, and leave a blank machine with the same configuration."""
        if self.process is not None:
            self.kill()
        for folder in (self.state_dir, self.backings, *self.more_disks):
            shutil.rmtree(folder, ignore_errors=True)
        for volume in self.volumes:
            self.backing(volume.name).unlink(missing_ok=True)
        self.set_up_disks()


@dataclass
class Nodes:
    """The nodes, in the order of `NAMES`. They have no volume at first."""

    folder: Path
    voters: Voters
    all: tuple[ClusterNode, ...]

    @classmethod
    @contextlib.contextmanager
    def make(
        cls,
        count: int = 3,
        *,
        tls: bool = False,
        cluster: tuple[str, ...] = (),
        timeouts: dict[str, float] | None = None,
        lease_s: float = 0.5,
        voter_count: int = 3,
    ) -> Iterator[Nodes]:
        """Start etcd, and prepare nodes that do not run yet; clean everything up at the end.

        tls: between the nodes, and for NBD clients over TCP. cluster: lines for `[cluster]`.
        """
        with (
            tempfile.TemporaryDirectory(prefix="repl-nodes-") as name,
            Voters.make(voter_count) as voters,
        ):
            folder, names = Path(name), NAMES[:count]
            certificates = make_certificates(folder / "tls", *names) if tls else None
            made = tuple(
                ClusterNode(
                    each,
                    folder / each,
                    volumes=(),
                    timeouts=dict(timeouts or {}),
                    nbd_options=('tls = "required"',) if tls else (),
                    failover=voters.options(lease_s),
                    tls_folder=certificates,
                    cluster=cluster,
                )
                for each in names
            )
            for node in made:
                node.write_config()
            try:
                yield cls(folder, voters, made)
            except BaseException:
                for node in made:
                    print(node.log_tail(100))
                raise
            finally:
                survivors = [pid for node in made for pid in node.clean_up()]
                make_removable(folder)
                assert not survivors, f"processes that no SIGKILL ends: {survivors}"

    def __iter__(self) -> Iterator[ClusterNode]:
        return iter(self.all)

    def __getitem__(self, name: str) -> ClusterNode:
        return next(node for node in self.all if node.name == name)

    def introduce(self) -> None:
        """Name every node in the file of every other, as a catalogue would."""
        for node in self.all:
            node.known = {each.name: each.peer_port for each in self.all if each is not node}
            node.write_config()

    def share(self, one: ClusterNode, other: ClusterNode, *volumes: VolumeSpec) -> None:
        """Put volumes into the files of two nodes."""
        for node, peer in ((one, other), (other, one)):
            node.volumes, node.peer = volumes or (VolumeSpec(),), (peer.name, peer.peer_port)
            node.write_config()

    def start(self, *nodes: ClusterNode) -> None:
        """Start these nodes, or all that do not run, and wait until they answer."""
        chosen = nodes or [node for node in self.all if node.process is None]
        for node in chosen:
            node.start(wait=False)
        for node in chosen:
            node.wait_answering()
