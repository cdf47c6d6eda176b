"""What a pod's device costs: that of a holder ÷ a plain device on the primary.

Three nodes with TLS and three voters run on loopback. Each device has a volume of its own, on the
same two nodes and with the same primary. A holder acquires and attaches as the CSI driver does.
"""

from __future__ import annotations

import contextlib
import os
import statistics
from collections.abc import Iterable, Iterator
from pathlib import Path

import click

from bench import cells, fio, rounds
from bench.operations.figure import Figure
from bench.processes import ContenderBroke
from bench.runner import DISK_DEADLINE_S
from repl.api.client import Client
from repl.api.commands import Acquire
from tests.e2e.holder.scene import attaching_nodes
from tests.support.attached import traces_of
from tests.support.daemon import ROOT
from tests.support.listing import wait_all_up, wait_healthy
from tests.support.nodes import Nodes

SIZE_BYTES = cells.SIZES[cells.Stage.DISK]
ROUNDS, SAMPLE_S = cells.QUICK.rounds, cells.QUICK.runtime_s
PLAIN = "plain"
FAR = "far"
#: By volume: the node that holds it, that node in words, the must and the aim.
HOLDERS = {
    "near": ("alpha", "the primary's node", 0.9, 1.0),
    FAR: ("gamma", "a node without a replica", 0.5, 0.7),
}


def measure(_directory: Path) -> list[Figure]:
    """Return each holder's ratio in each row, and in its worst one. Raises ContenderBroke."""
    with attached((PLAIN, *HOLDERS), SIZE_BYTES) as (_nodes, devices):
        taken = {
            title: rounds.take(load, devices, SIZE_BYTES, ROUNDS, SAMPLE_S)
            for title, load in cells.DISK_LOADS.values()
        }
    figures = []
    for volume, (_node, words, must, aim) in HOLDERS.items():
        ratios = {
            title: [a.iops / b.iops for a, b in zip(its[volume], its[PLAIN], strict=True)]
            for title, its in taken.items()
        }
        name, worst = f"A holder on {words} ÷ plain", min(ratios.values(), key=statistics.median)
        figures += [Figure(f"{name}: {title}", each) for title, each in ratios.items()]
        figures.append(Figure(f"{name}: the worst row", worst, at_least=must, aim=aim))
    return figures


@contextlib.contextmanager
def attached(
    volumes: Iterable[str], size_bytes: int, root: Path = ROOT
) -> Iterator[tuple[Nodes, dict[str, str]]]:
    """Yield a cluster of the daemons in `root`, and the device of each of these volumes."""
    if os.geteuid() != 0:
        raise click.UsageError("the figures of holders need root, to attach devices")
    with attaching_nodes(3) as nodes:
        for node in nodes.all:
            node.root = root
        nodes.start()
        wait_all_up(nodes.all)
        yield nodes, {volume: _attach(nodes, volume, size_bytes) for volume in volumes}


def _attach(nodes: Nodes, volume: str, size_bytes: int) -> str:
    """Create and fill a volume whose primary is alpha, and return its device."""
    alpha, is_held = nodes["alpha"], volume in HOLDERS
    alpha.ctl_ok("create", volume, str(size_bytes), "--nodes=alpha,beta")
    if wait_healthy(alpha, volume)["primary"] != alpha.name:
        alpha.ctl_ok("switch", volume, "--to=alpha")
        wait_healthy(alpha, volume)
    fio.run(fio.fill_arguments(alpha.uri(volume), size_bytes), DISK_DEADLINE_S)
    node = nodes[HOLDERS[volume][0]] if is_held else alpha
    if is_held:
        Client(str(node.control)).run(Acquire(node=node.name), volume)
    device = node.ctl_ok("attach", volume, *["--keep-hold"] * is_held).strip()
    if bool(traces_of(node, volume).record.holder) != is_held:
        raise ContenderBroke(f"the device of {volume} is of the wrong kind")
    return device
