"""What a resync and a saturating client leave to each other, for each `resync_priority`.

The peer misses the second part of the volume, and the client writes to the first. Each round is one
resync, which is paused between the samples. A sample lasts for a fixed number of the resync's
bytes, so that the resync outlasts all of them on a disk of any speed.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from bench import fio
from bench.operations.figure import Figure
from bench.processes import ContenderBroke, running
from bench.resync import set_priority
from bench.scale.pairs import start_serving, two_nodes, until
from repl.api.client import Client
from repl.api.commands import Connect, Disconnect, ResyncPause, ResyncResume
from repl.core.resync.pace import UNPACED_BYTES
from tests.support.daemon import Node, VolumeSpec
from tests.support.pair import is_in_sync

CLIENT_BYTES = 1 << 30
MISSED_BYTES = 2 << 30
SAMPLE_BYTES = 256 << 20
ROUNDS = 3
ALONE_S = 2.0
SAMPLE_S_MAX = 60.0
POLL_S = 0.1
WORKLOADS = {
    "4 KiB writes, depth 32": fio.Workload("randwrite", 4096, 32),
    "commits": fio.Workload("randwrite", 4096, 1, flush_every=1),
}
#: For each priority, the least that the resync and the client must keep of their own rates.
TARGETS = {"balanced": (0.35, 0.5), "redundancy": (0.7, None)}


@dataclass(frozen=True)
class Counts:
    """The bytes that the resync has sent and that clients have written, at one time."""

    at_s: float
    resync_bytes: int
    client_bytes: int


@dataclass(frozen=True)
class Rates:
    """The bytes per second of both."""

    resync: float
    client: float


def measure(directory: Path) -> list[Figure]:
    """Return the resync's and the client's share of their own rates, and the idle rate."""
    volumes = (VolumeSpec("r0", CLIENT_BYTES + MISSED_BYTES),)
    with two_nodes(directory, volumes) as pair:
        start_serving(pair, volumes)
        fio.run(fio.fill_arguments(pair.alpha.uri(), CLIENT_BYTES + MISSED_BYTES))
        rounds = [_round(pair.alpha, directory) for _ in range(ROUNDS)]
    return [
        replace(figures[0], samples=[each.samples[0] for each in figures])
        for figures in zip(*rounds, strict=True)
    ]


def _round(node: Node, directory: Path) -> list[Figure]:
    """Measure each figure once. The volume is in sync before and afterwards."""
    control = Client(str(node.control))
    os.sync()
    alone = {}
    for name, workload in WORKLOADS.items():
        with _client(node, workload, directory):
            first = counts_of(node)
            time.sleep(ALONE_S)
            alone[name] = rates_between(first, counts_of(node)).client

    begin_resync(node, CLIENT_BYTES, MISSED_BYTES)
    idle_before = let_copy(node, SAMPLE_BYTES).resync
    beside = {}
    for priority in TARGETS:
        set_priority(node, priority)
        for name, workload in WORKLOADS.items():
            with _client(node, workload, directory):
                beside[priority, name] = let_copy(node, SAMPLE_BYTES)
    time.sleep(1.0)  # until the budget has noticed that the client has left
    idle = (idle_before + let_copy(node, SAMPLE_BYTES).resync) / 2
    control.run(ResyncResume(), "r0")
    until(node, is_in_sync, pause_s=POLL_S)

    figures = [Figure("A resync without clients", [idle / 1e6], "MB/s")]
    for (priority, name), rates in beside.items():
        resync_least, client_least = TARGETS[priority]
        resync_name = f"`{priority}`, {name}: the resync ÷ its idle rate"
        client_name = f"`{priority}`, {name}: the client ÷ no resync"
        figures.append(Figure(resync_name, [rates.resync / idle], at_least=resync_least))
        figures.append(Figure(client_name, [rates.client / alone[name]], at_least=client_least))
    return figures


def begin_resync(node: Node, offset: int, length: int) -> None:
    """Let the peer miss a range. Leave its resync paused, past the part that is never paced."""
    control = Client(str(node.control))
    control.run(Disconnect(), "r0")
    fio.run([*fio.fill_arguments(node.uri(), length), f"--offset={offset}"])
    os.sync()
    control.run(ResyncPause(), "r0")
    control.run(Connect(), "r0")
    until(node, lambda volume: volume["peers"][0]["resync"], pause_s=POLL_S)
    let_copy(node, UNPACED_BYTES)


@contextmanager
def _client(node: Node, workload: fio.Workload, directory: Path) -> Iterator[None]:
    """Run a client throughout the block. It has reached its steady rate when the block begins."""
    before = counts_of(node).client_bytes
    command = fio.arguments(workload, node.uri(), CLIENT_BYTES, 2 * SAMPLE_S_MAX)
    with running(command, directory / "fio.log", lambda: counts_of(node).client_bytes > before):
        time.sleep(fio.RAMP_MS / 1000)
        yield


def let_copy(node: Node, count_bytes: int) -> Rates:
    """Let the paused resync send so many bytes. Raises ContenderBroke if it is too slow."""
    control = Client(str(node.control))
    control.run(ResyncResume(), "r0")
    first = last = counts_of(node)
    while last.resync_bytes - first.resync_bytes < count_bytes:
        if last.at_s - first.at_s > SAMPLE_S_MAX:
            raise ContenderBroke(f"a sample of the resync did not end in {SAMPLE_S_MAX:g} s")
        time.sleep(POLL_S)
        last = counts_of(node)
    control.run(ResyncPause(), "r0")
    return rates_between(first, last)


def counts_of(node: Node) -> Counts:
    volume = Client(str(node.control)).volume("r0")
    sent_bytes = volume["peers"][0]["resync_sent_bytes_total"]
    return Counts(time.monotonic(), sent_bytes, volume["nbd"]["bytes_written"])


def rates_between(first: Counts, last: Counts) -> Rates:
    took_s = last.at_s - first.at_s
    resync = (last.resync_bytes - first.resync_bytes) / took_s
    return Rates(resync, (last.client_bytes - first.client_bytes) / took_s)
