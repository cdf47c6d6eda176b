"""How long `create` and `list` take, and how long a client waits in a move.

Three nodes with TLS and three voters run on loopback. A command is timed from the start of its
process to its end.
"""

from __future__ import annotations

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.operations.figure import Figure
from bench.operations.reload import _longest_wait_ms
from repl.api.client import Client
from repl.api.cluster_commands import ClusterCreate
from tests.support import libnbd
from tests.support.daemon import MIB, Node
from tests.support.listing import wait_all_up, wait_healthy
from tests.support.nodes import Nodes

ROUNDS = 5
MOVED_MIB = 256
VOLUMES = 100
CREATED_AT_ONCE = 10
LISTS = 15


def measure(directory: Path) -> list[Figure]:
    """Return the three figures. The first needs root, to mount."""
    with Nodes.make(3, tls=True, lease_s=3) as nodes:
        nodes.start()
        wait_all_up(nodes.all)
        created = [_create_s(nodes["alpha"], directory) for _ in range(ROUNDS * (not os.geteuid()))]
        paused, listed = _move_pauses_ms(nodes), _list_ms(nodes["alpha"])
    figures = [
        Figure("`replctl create` of 20 GiB, to a mounted ext4", created, "s", at_most=5),
        Figure(f"Longest request while {MOVED_MIB} MiB move", paused, "ms", at_most=500),
        Figure(f"`replctl list` with {VOLUMES} volumes", listed, "ms", at_most=300),
    ]
    return [figure for figure in figures if figure.samples]


def timed_s(node: Node, *arguments: str) -> float:
    """Return how long a `replctl` command takes."""
    begun_s = time.perf_counter()
    done = node.ctl(*arguments, deadline_s=300)
    assert not done.returncode, done.stderr
    return time.perf_counter() - begun_s


def _create_s(node: Node, directory: Path) -> float:
    mount = directory / "db"
    try:
        took_s = timed_s(node, "create", "db", "20GiB", f"--mount={mount}", "--mkfs=ext4")
        assert mount.is_mount()
    finally:
        node.ctl("delete", "db", "--confirm=db", deadline_s=300)
    return took_s


def _move_pauses_ms(nodes: Nodes) -> list[float]:
    alpha, leaving, to, samples = nodes["alpha"], "beta", "gamma", []
    timed_s(alpha, "create", "moved", f"{MOVED_MIB}MiB", "--nodes=alpha,beta")
    handle, data = libnbd.load().NBD(), os.urandom(MIB)
    handle.connect_uri(alpha.uri("moved"))
    for number in range(MOVED_MIB):
        handle.pwrite(data, number * MIB)
    handle.flush()
    with ThreadPoolExecutor(1) as thread:
        for _ in range(ROUNDS):
            done = threading.Event()
            longest = thread.submit(_longest_wait_ms, handle, done)
            try:
                timed_s(alpha, "move", "moved", f"--from={leaving}", f"--to={to}")
            finally:
                done.set()
            samples.append(longest.result())
            leaving, to = to, leaving
    handle.shutdown()
    return samples


def _list_ms(node: Node) -> list[float]:
    names = [f"v{number}" for number in range(1, VOLUMES)]
    for first in range(0, len(names), CREATED_AT_ONCE):
        for name in (batch := names[first : first + CREATED_AT_ONCE]):
            Client(str(node.control)).run(ClusterCreate(name=name, size_bytes=4 * MIB, wait_s=0))
        for name in batch:
            wait_healthy(node, name, 300)
    return [1000 * timed_s(node, "list") for _ in range(LISTS)]
