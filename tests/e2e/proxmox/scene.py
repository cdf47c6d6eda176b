"""A cluster whose nodes each have the Proxmox storage `repl`, and direct I/O on its disks."""

from __future__ import annotations

import contextlib
import itertools
import mmap
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

import pytest

from repl.api.client import Client
from repl.api.commands import Release
from tests.e2e.holder.scene import attaching_nodes
from tests.support.cluster import install_programs
from tests.support.daemon import wait_for
from tests.support.listing import cluster_of, ctl, wait_all_up, wait_listed
from tests.support.nodes import Nodes
from tests.support.proxmox import PluginError, ProxmoxCluster, Storage

BLOCK_BYTES = 4096


@dataclass
class Site:
    """The nodes, and Proxmox's view of its guests."""

    nodes: Nodes
    proxmox: ProxmoxCluster = field(default_factory=ProxmoxCluster)
    _guest_ids: Iterator[int] = field(default_factory=lambda: itertools.count(100))

    def storage(self, node: str) -> Storage:
        folder = self.nodes.folder
        control = self.nodes[node].control
        return Storage(node, control, folder / "bin", self.proxmox, lock_folder=folder)

    def new_guest(self, node: str = "alpha") -> int:
        guest = next(self._guest_ids)
        self.place(guest, node)
        return guest

    def place(
        self, guest: int, node: str, lock: str = "", config: str | None = "", kind: str = "qemu"
    ) -> None:
        """Put a guest's configuration on a node. `config` is its text, or None if unreadable."""
        self.proxmox.guests[guest] = {"node": node, "lock": lock, "type": kind, "config": config}

    def run_as_qemu(self, guest: int) -> None:
        """Have Proxmox take the test's process for the QEMU of a guest that has been placed."""
        self.proxmox.guests[guest]["pid"] = str(os.getpid())

    def snapshots(self, volume: str) -> list[str]:
        found = ctl(self.nodes["alpha"], "snapshot", "list", volume)["snapshots"]
        return [each["name"] for each in found]

    def holders(self, volume: str) -> list[str]:
        """Return the nodes that hold a volume, by its primary's own status."""
        primary = wait_listed(self.nodes["alpha"], volume, lambda each: each["primary"])["primary"]
        status = self.nodes[primary].volume(volume)
        holds = (status["holder"], status.get("second_holder"))
        return [each["node"] for each in holds if each]


@contextlib.contextmanager
def running_site(count: int, alpha_tree: Path | None = None) -> Iterator[Site]:
    """`alpha_tree` is the code of alpha's daemon, if that runs another release."""
    with attaching_nodes(count) as nodes:
        if alpha_tree is not None:
            nodes["alpha"].root = alpha_tree
        install_programs(nodes.folder / "bin")
        nodes.start()
        wait_all_up(nodes.all)
        yield Site(nodes)


def end_hold(site: Site, disk: str) -> None:
    """End alpha's hold under its guest, as the power loss of a degraded primary does."""
    Client(str(site.nodes["alpha"].control)).run(Release(node="alpha"), disk)


def lose_etcd(site: Site) -> None:
    site.nodes.voters.kill()
    wait_for(lambda: cluster_of(site.nodes["alpha"])["stale"])


def paused_at(fifo: str | Path) -> IO[str]:
    """Wait until a task waits at this FIFO. It goes on when the returned file is closed."""

    def writer() -> int | None:
        with contextlib.suppress(OSError):
            return os.open(fifo, os.O_WRONLY | os.O_NONBLOCK)
        return None

    return os.fdopen(wait_for(writer, what="the task pauses"), "w")


def refusal(action: Callable[..., object], *arguments: object, **options: object) -> PluginError:
    with pytest.raises(PluginError) as raised:
        action(*arguments, **options)
    return raised.value


def at_once(action: Callable[[int], object], guests: list[int]) -> list[object]:
    """Run an action for all these guests in parallel, as Terraform does. Return the results."""
    with ThreadPoolExecutor(len(guests)) as pool:
        return list(pool.map(action, guests))


def stream(path: Path, mode: str) -> dict[str, str]:
    """Return the argument for which `call.pl` passes an open file."""
    return {"stream": str(path), "mode": mode}


def import_disk(storage: Storage, path: Path, disk: str, may_rename: int = 0) -> str:
    arguments = (stream(path, "<"), disk, "raw+size", None, None, 0, may_rename)
    return str(storage.on_disk("volume_import", *arguments)[0])


@contextlib.contextmanager
def opened(device: Path) -> Iterator[int]:
    """Keep a device open, as QEMU does."""
    descriptor = os.open(device, os.O_RDWR | os.O_DIRECT)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def write_to(descriptor: int, text: bytes) -> None:
    """Write the first block, past the page cache."""
    with mmap.mmap(-1, BLOCK_BYTES) as aligned:
        aligned.write(text)
        os.pwrite(descriptor, aligned, 0)


@contextlib.contextmanager
def kept_busy(device: Path, writers: int = 8) -> Iterator[None]:
    """Keep writes in flight, as a busy guest does."""
    is_over = threading.Event()

    def keep_writing(descriptor: int) -> None:
        while not is_over.is_set():
            write_to(descriptor, b"busy")

    with opened(device) as descriptor, ThreadPoolExecutor(writers) as pool:
        running = [pool.submit(keep_writing, descriptor) for _ in range(writers)]
        try:
            yield
        finally:
            is_over.set()
    for each in running:
        each.result()


def write(device: Path, text: bytes) -> None:
    with opened(device) as descriptor:
        write_to(descriptor, text)


def read(device: Path) -> bytes:
    """Return the text in the first block. It uses the page cache, as some guests' disks do."""
    with device.open("rb") as file:
        return file.read(BLOCK_BYTES).rstrip(b"\0")
