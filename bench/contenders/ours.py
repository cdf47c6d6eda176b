"""This project: a pair of `repld`, one `repld` alone, and the bare `python -m nbdserver FILE`."""

from __future__ import annotations

import contextlib
import enum
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from bench.contender import Contender, Kind, Place, Served
from bench.processes import ContenderBroke, accepts, running
from tests.support.daemon import PORTS, ROOT, DeadlineMissed, Node, VolumeSpec
from tests.support.pair import is_in_sync

VOLUME = "r0"
WRITEBACK = 'cache = "writeback"'
#: What stands for a commit where files lie in no repository, or git does not answer.
NO_COMMIT = "no commit"
#: A launcher for a daemon whose workers stay on the Python path.
NO_LANE = ("env", "REPL_LANE=off")


def commit_of(root: Path) -> str:
    """Return the commit of a checkout, with a `+` if its files differ from it, new ones too."""
    described = _git(root, "describe", "--always", "--exclude=*")
    changed = _git(root, "status", "--porcelain")
    return f"{described}{'+' if changed else ''}" if described else NO_COMMIT


def _git(root: Path, *arguments: str) -> str:
    command = ["git", "-C", str(root), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.stdout.strip()


class Tls(enum.Enum):
    """What is encrypted."""

    NOWHERE = enum.auto()
    PEERS = enum.auto()
    EVERYWHERE = enum.auto()


@dataclass
class LaunchedNode(Node):
    """A node whose daemon is executed by another command."""

    launcher: tuple[str, ...] = ()

    def repld_command(self) -> list[str]:
        return [*self.launcher, *super().repld_command()]


class Ours(Contender):
    """A program of this project, from this checkout or from another one."""

    kind = Kind.OURS

    def __init__(self, root: Path = ROOT) -> None:
        self._root = root

    def missing(self) -> str:
        return ""

    def version(self) -> str:
        return commit_of(self._root)


class Repl(Ours):
    """Two nodes that mirror, or one alone."""

    def __init__(
        self,
        key: str,
        title: str,
        *,
        replicated: bool,
        tls: Tls = Tls.NOWHERE,
        root: Path = ROOT,
        options: tuple[str, ...] = (),
        launcher: tuple[str, ...] = (),
    ) -> None:
        super().__init__(root)
        self.key = key
        self.title = title
        self.replicated = replicated
        self._tls = tls
        self._options = options
        self._launcher = launcher

    @contextlib.contextmanager
    def serve(self, place: Place) -> Iterator[Served]:
        options = {*self._options}
        # `bench.compare` also runs commits that have only the page cache, and no key for it.
        if place.is_cached and "writeback" in (self._root / "repl/config/settings.py").read_text():
            options.add(WRITEBACK)
        volumes = (VolumeSpec(VOLUME, place.size_bytes, tuple(options)),)
        names = ("alpha", "beta") if self.replicated else ("alpha",)
        nodes: list[Node] = [
            LaunchedNode(
                name, place.folder / name, volumes, root=self._root, launcher=self._launcher
            )
            for name in names
        ]
        metrics_port = PORTS.take()
        with contextlib.ExitStack() as stack:
            if self.replicated:
                alpha, beta = nodes
                # Either node dials, so beta gets a dead port and cannot bypass the link.
                beta.peer = ("alpha", PORTS.take())
                alpha.peer = ("beta", stack.enter_context(place.link(beta.peer_port)))
            if self._tls is not Tls.NOWHERE:
                give_certificates(nodes, place.folder / "tls")
            if self._tls is Tls.EVERYWHERE:
                encrypt_for_clients(nodes[0])
            for node in nodes:
                stack.callback(node.clean_up)
            with_metrics(nodes[0], metrics_port)
            self._start(nodes)
            groups = [node.groups[-1] for node in nodes]
            uri = nodes[0].uri(VOLUME)
            if self._tls is Tls.EVERYWHERE:
                # fio cannot be told where certificates are. The encryption is the same without.
                uri = f"nbds{uri.removeprefix('nbd')}&tls-verify-peer=false"
            yield Served(
                uri,
                (groups[0],),
                tuple(groups[1:]),
                tuple(node.backing(VOLUME) for node in nodes),
                tuple(nodes),
                metrics_port,
            )

    def _start(self, nodes: list[Node]) -> None:
        try:
            for node in nodes:
                node.start(wait=False)
            for node in nodes:
                node.wait_answering()
            if self.replicated:
                wait_in_sync(nodes)
            nodes[0].wait_volume(lambda v: v["promotable"]["ok"], "may be promoted", VOLUME)
            nodes[0].promote(VOLUME)
            if self.replicated:
                wait_in_sync(nodes)
        except (DeadlineMissed, RuntimeError, AssertionError) as error:
            raise ContenderBroke(str(error)) from error


class ThroughFuse(Repl):
    """A pair whose primary has attached the volume with the driver `fuse`."""

    def missing(self) -> str:
        return "" if os.geteuid() == 0 else "attaching a volume needs root"

    @contextlib.contextmanager
    def serve(self, place: Place) -> Iterator[Served]:
        with super().serve(place) as served:
            device = served.nodes[0].ctl_ok("attach", VOLUME, "--way=fuse").strip()
            try:
                yield replace(served, device=device)
            finally:
                served.nodes[0].ctl_ok("detach", VOLUME, "--force")


def give_certificates(nodes: list[Node], folder: Path) -> None:
    """Make an authority and a certificate for each node, and let the nodes use them."""
    nodes[0].ctl_ok("tls", "init", str(folder), *(node.name for node in nodes))
    for node in nodes:
        node.tls_folder = folder


def encrypt_for_clients(node: Node) -> None:
    """Have clients come by TLS, too; `give_certificates` came before."""
    node.nbd_options = ('tls = "required"', "tls_verify_clients = false")


def with_metrics(node: Node, port: int) -> None:
    """Write the node's configuration with a metrics listener."""
    lines = node.config_text().splitlines()
    lines.insert(lines.index("[node]") + 1, f'metrics = "127.0.0.1:{port}"')
    node.write_config("\n".join(lines))


def wait_in_sync(nodes: list[Node]) -> None:
    """Wait until both copies are whole and joined."""
    for node in nodes:
        node.wait_volume(is_in_sync, "is in sync", VOLUME)


class NbdServer(Ours):
    """`python -m nbdserver FILE`: what our NBD server costs without any replication."""

    key, title, replicated = "nbdserver", "nbdserver (ours, plain file)", False

    @contextlib.contextmanager
    def serve(self, place: Place) -> Iterator[Served]:
        backing, socket = place.backing("plain"), place.folder / "nbd.sock"
        command = [sys.executable, "-m", "nbdserver", str(backing), "--socket", str(socket)]
        uri = f"nbd+unix:///?socket={socket}"
        log = place.folder / "nbdserver.log"
        with running(command, log, lambda: accepts(socket), cwd=self._root) as group:
            yield Served(uri, (group,), (), (backing,))
