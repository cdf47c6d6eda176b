"""What 100 idle volumes cost a node, and how long they take to start and to fail over.

Two nodes and three voters run on loopback, with the default lease. One node is the primary of all.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench import accounting
from bench.operations.figure import Figure
from repl.api.client import Client
from repl.core.rest import ROUND_S
from tests.support.daemon import MIB, ROOT, Node, VolumeSpec, wait_for
from tests.support.etcd import Voters
from tests.support.pair import Pair

VOLUMES = 100
LEASE_S = 2
#: An idle volume rests after 10 s.
SETTLED_S = 20
#: A shorter time would catch or miss the tick in which the resting volumes run all their timers.
IDLE_S = ROUND_S
DEADLINE_S = 300
#: A status of all volumes takes processor time from them, so only the last one is polled.
PAUSE_S = 0.1


@dataclass(frozen=True)
class Costs:
    """What the volumes have cost. The lists have a value for each node."""

    idle_percents: list[float]
    idle_mib: list[float]
    start_s: float
    failover_s: float


def measure(_directory: Path) -> list[Figure]:
    """Return the four figures. The idle ones have a sample for each node."""
    costs = costs_of(ROOT)
    idle = f"{VOLUMES} idle volumes: share of a processor"
    return [
        Figure(idle, costs.idle_percents, "%", at_most=8, aim=2),
        Figure("Their memory (PSS)", costs.idle_mib, "MiB", at_most=1024, aim=512),
        Figure(
            "From both daemons' start until all could fail over", [costs.start_s], "s", at_most=30
        ),
        Figure("From a node's death until all are served", [costs.failover_s], "s", at_most=4.5),
    ]


def costs_of(root: Path) -> Costs:
    """Start the volumes with the daemons of a tree, leave them idle, and kill their primary."""
    specs = tuple(VolumeSpec(f"r{number}", 64 * MIB) for number in range(VOLUMES))
    with Voters.make() as voters, Pair.make(specs) as pair:
        for node in pair.nodes:
            node.root = root
            node.failover = voters.options(LEASE_S)
            node.write_config()
        began_s = time.monotonic()
        for node in pair.nodes:
            node.start(wait=False)
        start_s = _reached_s(pair.beta, _could_fail_over) - began_s
        for volume in pair.beta.status()["volumes"]:
            if volume["serving"]:
                pair.beta.ctl_ok("switch", volume["name"], "--to", "alpha")
        _reached_s(pair.beta, _could_fail_over)
        time.sleep(SETTLED_S)
        before = [accounting.cpu_s(node.groups) for node in pair.nodes]
        time.sleep(IDLE_S)
        after = [accounting.cpu_s(node.groups) for node in pair.nodes]
        percents = [100 * (new - old) / IDLE_S for old, new in zip(before, after, strict=True)]
        memory = [_pss_mib(node) for node in pair.nodes]
        began_s = time.monotonic()
        pair.alpha.begin_kill()
        failover_s = _reached_s(pair.beta, lambda volume: volume["serving"]) - began_s
    return Costs(percents, memory, start_s, failover_s)


def _could_fail_over(volume: dict[str, Any]) -> bool:
    failover = volume.get("failover")
    return bool(failover and not failover["blockers"] and volume["export"]["primary"])


def _pss_mib(node: Node) -> float:
    return sum(map(accounting.pss_bytes, accounting.members(node.groups))) / MIB


def _reached_s(node: Node, condition: Callable[[Any], bool]) -> float:
    """Return the time of the first status in which all volumes meet the condition."""
    client, deadline_s = Client(str(node.control)), time.monotonic() + DEADLINE_S
    wait_for(node.control.exists)
    while lacking := [each["name"] for each in node.status()["volumes"] if not condition(each)]:
        while not condition(client.volume(lacking[-1], DEADLINE_S)):
            assert time.monotonic() < deadline_s, client.volume(lacking[-1])
            time.sleep(PAUSE_S)
    return time.monotonic()
