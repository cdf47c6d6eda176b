"""The disks and the network interface of a node that can get sick. Needs root."""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import subprocess
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from tests.support.daemon import MIB, Node
from tests.support.failing_disk import FailingDisk
from tests.support.lab_machine import Switch
from tests.support.own_filesystem import OwnFilesystem
from tests.support.services import configure

#: Room for all snapshots of a round, beyond the 256 MiB that they leave free under `state_dir`.
FILESYSTEM_BYTES = 640 * MIB
INTERFACE, PORT = "torture0", "torture0-port"


@dataclass
class Hardware:
    """`backing` is an ext4 on a loop device on `device`. `state` is on a disk of its own.

    The daemon stays on loopback with its peer and the voters. Only the `ip` in its PATH runs in a
    network namespace of the node's own, which has the interface for the floating address.
    """

    device: FailingDisk
    backing: OwnFilesystem
    state: OwnFilesystem
    ip: Path

    @classmethod
    def install(cls, node: Node, mounts: contextlib.ExitStack) -> Hardware:
        """Give a node that does not run yet its disks, and a floating address as its service."""
        device = mounts.enter_context(FailingDisk.make(node.folder / "device"))
        backing = OwnFilesystem.make(node.folder / "disk", FILESYSTEM_BYTES, device.mount / "image")
        state = OwnFilesystem.make(node.state_dir, FILESYSTEM_BYTES)
        ip = _ip_of_a_new_network(node.folder / "bin", mounts)
        hardware = cls(device, mounts.enter_context(backing), mounts.enter_context(state), ip)
        # Without ARP the daemon opens no socket on the interface, which it could not see.
        hardware._run_ip(f"link add {INTERFACE} up arp off type veth peer name {PORT}")
        hardware.plug()
        node.disk_folder = hardware.backing.mount
        if node.name == "alpha":
            # So the faults of either disk reach the snapshots of one node.
            option = f'snapshot_dir = "{node.disk_folder}"'
            node.volumes = tuple(
                replace(each, options=(*each.options, option)) for each in node.volumes
            )
        path = f"{ip.parent}:{os.environ['PATH']}"
        node.popen = partial(subprocess.Popen, env=os.environ | {"PATH": path})
        configure(node, f"ip:10.0.0.9/24 dev {INTERFACE}")
        return hardware

    def plug(self) -> None:
        self._run_ip(f"link set {PORT} up")

    def unplug(self) -> None:
        """Take the interface's carrier away. It stays up, and keeps its addresses."""
        self._run_ip(f"link set {PORT} down")

    @property
    def is_reachable(self) -> bool:
        """Whether the interface has both its carrier and the floating address."""
        shown = self._run_ip(f"-4 address show dev {INTERFACE}")
        return "LOWER_UP" in shown and "inet " in shown

    def _run_ip(self, line: str) -> str:
        return subprocess.check_output([self.ip, *line.split()], text=True)


def _ip_of_a_new_network(folder: Path, mounts: contextlib.ExitStack) -> Path:
    network = Switch(networks=0)
    mounts.callback(network.end)
    folder.mkdir()
    ip = folder / "ip"
    ip.write_text(f'#!/bin/sh\nexec {shlex.join(network.inside(shutil.which("ip")))} "$@"\n')
    ip.chmod(0o755)
    return ip
