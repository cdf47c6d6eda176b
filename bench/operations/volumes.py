"""What 100 idle volumes cost a node, and how long they take to start and to fail over.

Two nodes and three voters run on loopback, with the default lease. One node is the primary of all.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench import accounting, fio
from bench.operations.figure import Figure
from repl.api.client import Client
from repl.core.rest import ROUND_S
from tests.support.daemon import MIB, ROOT, Node, VolumeSpec, listens, wait_for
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
#: A burst writes this much in requests of 1 MiB, all at once, and then reads it in the same way.
BURST_MIB = 16
#: What the idle volumes may cost after their bursts, divided by what they cost before.
AFTER_BURST_MAX = 1.1


@dataclass(frozen=True)
class IdleCosts:
    """The share of a processor and the memory of each node."""

    percents: list[float]
    mib: list[float]


@dataclass(frozen=True)
class Costs:
    """What the volumes have cost."""

    idle: IdleCosts
    #: Within a minute of the last burst, if there were any.
    after_bursts: IdleCosts | None
    start_s: float
    failover_s: float


def measure(_directory: Path) -> list[Figure]:
    """Return the figures. The idle ones have a sample for each node."""
    costs = costs_of(ROOT, has_bursts=True)
    after = costs.after_bursts
    assert after is not None
    growth = [new / old for old, new in zip(costs.idle.mib, after.mib, strict=True)]
    idle = f"{VOLUMES} idle volumes: share of a processor"
    return [
        Figure(idle, costs.idle.percents, "%", at_most=8, aim=2),
        Figure("Their memory (PSS)", costs.idle.mib, "MiB", at_most=1024, aim=512),
        Figure(
            "Idle again after a burst each: share of a processor", after.percents, "%", at_most=8
        ),
        Figure("Their memory then", after.mib, "MiB"),
        Figure("That memory ÷ before the bursts", growth, at_most=AFTER_BURST_MAX, aim=1),
        Figure(
            "From both daemons' start until all could fail over", [costs.start_s], "s", at_most=30
        ),
        Figure("From a node's death until all are served", [costs.failover_s], "s", at_most=4.5),
    ]


def costs_of(root: Path, *, has_bursts: bool = False) -> Costs:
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
        idle = _idle_costs(pair)
        after_bursts = None
        if has_bursts:
            for spec in specs:
                burst(pair.alpha.uri(spec.name))
            after_bursts = _idle_costs(pair)
        began_s = time.monotonic()
        pair.alpha.begin_kill()
        failover_s = _reached_s(pair.beta, lambda volume: volume["serving"]) - began_s
    return Costs(idle, after_bursts, start_s, failover_s)


def burst(uri: str) -> None:
    """Send a volume a burst of large writes, and one of large reads. Raises ContenderBroke."""
    for pattern in ("write", "read"):
        load = fio.Workload(pattern, MIB, BURST_MIB, count=BURST_MIB, ramp_ms=0)
        fio.run(fio.arguments(load, uri, 2 * BURST_MIB * MIB, 1))


def _idle_costs(pair: Pair) -> IdleCosts:
    time.sleep(SETTLED_S)
    before = [accounting.cpu_s(node.groups) for node in pair.nodes]
    time.sleep(IDLE_S)
    after = [accounting.cpu_s(node.groups) for node in pair.nodes]
    percents = [100 * (new - old) / IDLE_S for old, new in zip(before, after, strict=True)]
    return IdleCosts(percents, [_pss_mib(node) for node in pair.nodes])


def _could_fail_over(volume: dict[str, Any]) -> bool:
    failover = volume.get("failover")
    return bool(failover and not failover["blockers"] and volume["export"]["primary"])


def _pss_mib(node: Node) -> float:
    return sum(map(accounting.pss_bytes, accounting.members(node.groups))) / MIB


def _reached_s(node: Node, condition: Callable[[Any], bool]) -> float:
    """Return the time of the first status in which all volumes meet the condition."""
    client, deadline_s = Client(str(node.control)), time.monotonic() + DEADLINE_S
    wait_for(lambda: listens(node.control))
    while lacking := [each["name"] for each in node.status()["volumes"] if not condition(each)]:
        while not condition(client.volume(lacking[-1], DEADLINE_S)):
            assert time.monotonic() < deadline_s, client.volume(lacking[-1])
            time.sleep(PAUSE_S)
    return time.monotonic()
