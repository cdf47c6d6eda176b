"""How long the Proxmox plugin takes to list 200 disks, relative to 10.

Two nodes with TLS and three voters run on loopback, and each disk is a real volume with two
replicas. Only the call of `list_images` is timed, without the start of Perl.
"""

from __future__ import annotations

import statistics
import time
from functools import partial
from pathlib import Path

from bench.operations.figure import Figure
from repl.api.client import Client
from repl.api.cluster_commands import ClusterCreate
from repl.messages.errors import ReplError
from tests.support.daemon import MIB, Node, wait_for
from tests.support.listing import wait_all_up, wait_healthy
from tests.support.nodes import Nodes
from tests.support.proxmox import Storage

FEW = 10
MANY = 200
CREATED_AT_ONCE = 10
ROUNDS = 7
CALLS = 50
#: An idle volume stops its timers after 10 s.
SETTLED_S = 15
DEADLINE_S = 300


def measure(_directory: Path) -> list[Figure]:
    """Return the times of both listings, their ratio, and the time of the storage's status."""
    with Nodes.make(2, tls=True, lease_s=3) as nodes:
        nodes.start()
        wait_all_up(nodes.all)
        alpha = nodes["alpha"]
        _create_disks(alpha, range(FEW))
        few_ms = _listing_ms(alpha, FEW)
        _create_disks(alpha, range(FEW, MANY))
        many_ms = _listing_ms(alpha, MANY)
        status_ms = _status_ms(alpha)
    ratios = [each / statistics.median(few_ms) for each in many_ms]
    return [
        Figure(f"The Proxmox plugin lists {FEW} disks", few_ms, "ms"),
        Figure(f"It lists {MANY} disks", many_ms, "ms"),
        Figure(f"{MANY} disks ÷ {FEW}", ratios, at_most=2),
        Figure(f"Its `status` with {MANY} disks", status_ms, "ms"),
    ]


def _create_disks(node: Node, numbers: range) -> None:
    names = [f"vm-{100 + number}-disk-0" for number in numbers]
    for first in range(0, len(names), CREATED_AT_ONCE):
        batch = names[first : first + CREATED_AT_ONCE]
        for name in batch:
            wait_for(partial(_begin_creation, node, name), DEADLINE_S)
        for name in batch:
            wait_healthy(node, name, DEADLINE_S)


def _begin_creation(node: Node, name: str) -> bool:
    """Return False if etcd or a node is too busy, as while workers start on the same machine."""
    request = ClusterCreate(name=name, size_bytes=4 * MIB, owner=f"proxmox/repl/{name}", wait_s=0)
    try:
        Client(str(node.control)).run(request)
    except ReplError as error:
        if error.code in ("CATALOGUE_UNAVAILABLE", "NO_PLACE", "ORDER_UNCERTAIN"):
            return False
        raise
    return True


def _listing_ms(node: Node, count: int) -> list[float]:
    """Return the median time of a call in each round."""
    time.sleep(SETTLED_S)
    storage = Storage(node.name, node.control)
    medians = []
    for _ in range(ROUNDS):
        answer = storage.answer("list_images", storage.name, storage.config, repetitions=CALLS)
        assert len(answer["results"][0]) == count
        medians.append(1000 * statistics.median(answer["seconds"]))
    return medians


def _status_ms(node: Node) -> list[float]:
    """Return the time of each call. Proxmox makes one every 10 s, on each node."""
    storage = Storage(node.name, node.control)
    answer = storage.answer("status", storage.name, storage.config, repetitions=ROUNDS)
    return [1000 * each for each in answer["seconds"]]
