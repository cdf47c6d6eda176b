"""What a clone costs on XFS and on ext4: time, space, traffic, and the wait of the source's writer.

Two nodes and three voters run on loopback, each node with a filesystem of its own on a loop device.
A command is timed from the start of its process to its end, when the volume is writable and
redundant. Traffic is all that passes the machine's loopback device meanwhile. It needs root.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.operations.cluster import timed_s
from bench.operations.figure import Figure
from bench.operations.reload import _longest_wait_ms
from tests.support import libnbd
from tests.support.daemon import MIB, wait_for
from tests.support.listing import listed, wait_all_up
from tests.support.nodes import Nodes
from tests.support.own_filesystem import OwnFilesystem

ROUNDS = 5
DATA_BYTES = 4096 * MIB
#: It holds the promises of two sources and ten clones. Its file is sparse.
DISK_BYTES = 96 << 30
PIECES = 100_000
PIECE_STRIDE_BYTES = 64 << 10
CLONES_AT_ONCE = 10
#: Ten full copies of this much are made on ext4.
TEMPLATE_BYTES = 256 * MIB
_LOOPBACK_BYTES = Path("/sys/class/net/lo/statistics/tx_bytes")


def measure(directory: Path) -> list[Figure]:
    """Return the figures of both filesystems."""
    with _cluster(directory / "xfs", "xfs") as nodes:
        figures = _on_xfs(nodes)
        figures += _beside_writers(nodes, "XFS")
        figures.append(_all_at_once(nodes, "XFS", "source"))
    with _cluster(directory / "ext4", "ext4") as nodes:
        figures += _on_ext4(nodes)
        figures += _beside_writers(nodes, "ext4")
        _create(nodes, "template", TEMPLATE_BYTES, MIB, MIB)
        figures.append(_all_at_once(nodes, "ext4", "template"))
    return figures


@contextlib.contextmanager
def _cluster(directory: Path, kind: str) -> Iterator[Nodes]:
    """Yield two nodes with the volume `source`, which is full of data."""
    with contextlib.ExitStack() as stack:
        mounts = [directory / name for name in ("alpha", "beta")]
        for mount in mounts:
            stack.enter_context(OwnFilesystem.make(mount, DISK_BYTES, kind=kind))
            _bypass_cache(mount)
        nodes = stack.enter_context(Nodes.make(2, tls=True, lease_s=3))
        for node, mount in zip(nodes, mounts, strict=True):
            node.disk_folder = mount
            node.write_config()
        nodes.start()
        wait_all_up(nodes.all)
        _create(nodes, "source", DATA_BYTES, MIB, MIB)
        yield nodes


def _bypass_cache(mount: Path) -> None:
    """Make a loop device as slow as its disk. Otherwise the machine's memory would be measured."""
    find = ["findmnt", "--noheadings", "--output=SOURCE", str(mount)]
    device = subprocess.run(find, check=True, capture_output=True, text=True).stdout.strip()
    subprocess.run(["losetup", "--direct-io=on", device], check=True)


def _create(nodes: Nodes, name: str, size_bytes: int, piece_bytes: int, stride_bytes: int) -> None:
    alpha = nodes["alpha"]
    timed_s(alpha, "create", name, str(size_bytes))
    handle = libnbd.load().NBD()
    handle.connect_uri(alpha.uri(name))
    data = os.urandom(piece_bytes)
    for offset in range(0, size_bytes, stride_bytes):
        handle.pwrite(data, offset)
    handle.flush()
    handle.shutdown()


def _delete(nodes: Nodes, *names: str) -> None:
    for name in names:
        timed_s(nodes["alpha"], "delete", name, "--purge", f"--confirm={name}")
    _sync(nodes)


def _sync(nodes: Nodes) -> None:
    for node in nodes:
        subprocess.run(["sync", "--file-system", str(node.backings)], check=True)
        # Otherwise each round would leave its copies in the loop device's file.
        subprocess.run(["fstrim", str(node.disk_folder)], check=True)


def _free_bytes(nodes: Nodes) -> int:
    """Return the free space of the primary's disk, once XFS has freed what was deleted."""
    samples = [-1]

    def is_steady() -> bool:
        time.sleep(0.5)
        found = os.statvfs(nodes["alpha"].backings)
        samples.append(found.f_bavail * found.f_frsize)
        return samples[-1] == samples[-2]

    wait_for(is_steady, what="the free space stays the same")
    return samples[-1]


def _on_xfs(nodes: Nodes) -> list[Figure]:
    alpha = nodes["alpha"]
    blank_s = []
    clone_s = []
    shares = []
    for _ in range(ROUNDS):
        blank_s.append(timed_s(alpha, "create", "blank", str(DATA_BYTES)))
        _delete(nodes, "blank")
        free_bytes = _free_bytes(nodes)
        clone_s.append(timed_s(alpha, "clone", "source", "new"))
        shares.append(100 * (free_bytes - _free_bytes(nodes)) / DATA_BYTES)
        _delete(nodes, "new")
    return [
        _ratio("A clone of 4 GiB on XFS ÷ a blank volume", clone_s, blank_s),
        Figure("Its new space on one node ÷ its size", shares, "%", at_most=1),
    ]


def _on_ext4(nodes: Nodes) -> list[Figure]:
    cp_s = []
    clone_s = []
    shares = []
    for _ in range(ROUNDS):
        cp_s.append(_cp_s(nodes))
        sent_bytes = int(_LOOPBACK_BYTES.read_text())
        clone_s.append(timed_s(nodes["alpha"], "clone", "source", "new"))
        shares.append(100 * (int(_LOOPBACK_BYTES.read_text()) - sent_bytes) / DATA_BYTES)
        _delete(nodes, "new")
    return [
        _ratio("A clone of 4 GiB on ext4 ÷ `cp` and `sync` on both nodes", clone_s, cp_s),
        Figure("Its traffic ÷ its size", shares, "%", at_most=2),
    ]


def _cp_s(nodes: Nodes) -> float:
    """Return how long both nodes take to copy their backings at the same time."""
    backings = listed(nodes["alpha"], "source")["backings"].values()
    script = 'cp "$1" "$1.copy" && sync "$1.copy"'
    begun_s = time.perf_counter()
    copies = [subprocess.Popen(["sh", "-c", script, "cp", each]) for each in backings]
    statuses = [each.wait() for each in copies]
    took_s = time.perf_counter() - begun_s
    assert not any(statuses)
    for backing in backings:
        os.unlink(f"{backing}.copy")
        # A node's own backing is not in the cache either.
        subprocess.run(
            ["dd", f"if={backing}", "iflag=nocache", "count=0", "status=none"], check=True
        )
    _sync(nodes)
    return took_s


def _ratio(name: str, own_s: list[float], others_s: list[float]) -> Figure:
    ratios = [own / other for own, other in zip(own_s, others_s, strict=True)]
    note = f"{sorted(own_s)[ROUNDS // 2]:.2f} s ÷ {sorted(others_s)[ROUNDS // 2]:.2f} s"
    return Figure(name, ratios, at_most=2, note=note)


def _beside_writers(nodes: Nodes, kind: str) -> list[Figure]:
    _create(nodes, "scattered", PIECES * PIECE_STRIDE_BYTES, 4096, PIECE_STRIDE_BYTES)
    figures = [
        _beside_writer(nodes, "source", f"Longest write to the source during a clone on {kind}"),
        _beside_writer(nodes, "scattered", f"The same with {PIECES:,} scattered pieces"),
    ]
    _delete(nodes, "scattered")
    return figures


def _beside_writer(nodes: Nodes, source: str, name: str) -> Figure:
    handle = libnbd.load().NBD()
    handle.connect_uri(nodes["alpha"].uri(source))
    waits_ms = []
    clone_s = []
    with ThreadPoolExecutor(1) as thread:
        for _ in range(3):
            done = threading.Event()
            longest = thread.submit(_longest_wait_ms, handle, done)
            try:
                clone_s.append(timed_s(nodes["alpha"], "clone", source, "new"))
            finally:
                done.set()
            waits_ms.append(longest.result())
            _delete(nodes, "new")
    handle.shutdown()
    return Figure(name, waits_ms, "ms", at_most=300, note=f"{sorted(clone_s)[1]:.1f} s a clone")


def _all_at_once(nodes: Nodes, kind: str, source: str) -> Figure:
    names = [f"guest{number}" for number in range(CLONES_AT_ONCE)]

    def is_cloned(name: str) -> bool:
        return not nodes["alpha"].ctl("clone", source, name, deadline_s=300).returncode

    begun_s = time.perf_counter()
    with ThreadPoolExecutor(CLONES_AT_ONCE) as threads:
        count = sum(threads.map(is_cloned, names))
    note = f"{time.perf_counter() - begun_s:.1f} s for all"
    name = f"Of {CLONES_AT_ONCE} clones at once on {kind}, those that succeed"
    return Figure(name, [count], at_least=CLONES_AT_ONCE, note=note)
