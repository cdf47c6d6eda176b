"""The demonstration's two nodes and three etcd voters, and how all of them are taken down."""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import sys
from pathlib import Path

from nodes import ROOT, VOLUME, DemoFailed, DemoNode, wait_until

from repl.core.model.failover import LEASE_DEFAULT_S

sys.path.insert(0, str(ROOT))
from tests.support.daemon import PORTS
from tests.support.etcd import ETCD, Voters
from tests.support.immutable import make_removable

PR_SET_CHILD_SUBREAPER = 36
TAKE_DOWN_DEADLINE_S = 20.0
#: The voter that shares alpha's fate, as it would on alpha's machine.
ALPHAS_VOTER = 0


class Cluster:
    """Everything that runs in `folder`. Call `take_down` at the end, whatever has happened."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._voters = Voters(folder)
        self.nodes: list[DemoNode] = []
        #: Whether the nodes are configured to mount the volume.
        self.mounts = False
        # A daemon's mount commands and its device's monitor outlive it. As orphans they become
        # children of this process, so that `take_down` finds them.
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)

    @property
    def alpha(self) -> DemoNode:
        return self.nodes[0]

    @property
    def beta(self) -> DemoNode:
        return self.nodes[1]

    def start_voters(self) -> None:
        if not ETCD.exists():
            raise DemoFailed(f"{ETCD} is missing; `make demo` unpacks it")
        self._voters.start()

    def start_nodes(self, *, mounts: bool) -> None:
        """Start a new pair with an empty volume, in place of an earlier one. Wait until in sync."""
        for node in self.nodes:
            node.kill()
        self.mounts = mounts
        folder = self._folder if mounts else self._folder / "bare"
        names = ("alpha", "beta")
        self.nodes = [DemoNode(folder, name, PORTS.take(), PORTS.take()) for name in names]
        for node, peer in zip(self.nodes, reversed(self.nodes), strict=True):
            node.configure(peer, self._voters.options(LEASE_DEFAULT_S), mounts=mounts)
            node.start()
        for node in self.nodes:
            node.wait_answering()
        self.alpha.wait("in-sync")

    def why_no_mount(self) -> str:
        """Wait for alpha's first attempt to mount the empty volume.

        Return what stopped it, or nothing if only the filesystem is missing.
        """

        def blockers() -> list[dict[str, str]]:
            return list((self.alpha.volume().get("services") or {}).get("blockers", ()))

        first, *_ = wait_until(blockers, "alpha tries to mount the volume")
        return "" if first["code"] == "UNFORMATTED" else first["why"]

    def make_filesystem(self) -> None:
        """Format and mount the empty volume on alpha."""
        self.alpha.ctl("mount", VOLUME, str(self.alpha.mount_point), "--mkfs", "ext4")

    def kill_alpha(self) -> None:
        self._voters.kill(ALPHAS_VOTER)
        self.alpha.kill()

    def restart_alpha(self) -> None:
        self._voters.start(ALPHAS_VOTER)
        self.alpha.start()
        self.alpha.wait_answering()

    def take_down(self) -> list[str]:
        """End every process and remove every device. Return what is still there."""

        def is_down() -> bool:
            # Repeated, because a mount that was under way may attach a device afterwards.
            for node in self.nodes:
                node.kill()
            return not _children() and not any(node.is_attached for node in self.nodes)

        self._voters.kill()
        try:
            wait_until(is_down, "everything ends", TAKE_DOWN_DEADLINE_S)
        except DemoFailed:
            for pid in _children():
                os.kill(pid, signal.SIGKILL)
            with contextlib.suppress(DemoFailed):
                wait_until(is_down, "everything ends", TAKE_DOWN_DEADLINE_S)
        left = [f"process {pid}" for pid in _children()] + self._devices()
        if not left:
            make_removable(self._folder)
        return left

    def _devices(self) -> list[str]:
        mounts = Path("/proc/self/mounts").read_text().splitlines()
        left = [f"mount {line.split()[1]}" for line in mounts if self._folder.name in line]
        for backing in Path("/sys/block").glob("loop*/loop/backing_file"):
            with contextlib.suppress(OSError):
                if self._folder.name in backing.read_text():
                    left.append(f"/dev/{backing.parts[3]}")
        return left


def _children() -> list[int]:
    """Return the children of this process, zombies aside."""
    children = []
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            state, parent, *_ = (entry / "stat").read_text().rpartition(")")[2].split()
            if int(parent) == os.getpid() and state not in "ZX":
                children.append(int(entry.name))
    return children
