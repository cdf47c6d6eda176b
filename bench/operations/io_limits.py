"""How closely `iops_limit` and `bandwidth_limit` hold.

fio saturates a volume of a pair. Each figure is fio's own rate, divided by the limit.
The limits change by a reload, without a restart.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import NamedTuple

from bench import fio
from bench.fio import MIB, Workload
from bench.operations.figure import Figure
from bench.scale.pairs import start_serving, two_nodes
from repl.api.client import Client
from repl.api.commands import Reload
from tests.support.daemon import Node, VolumeSpec

SIZE_BYTES = 128 * MIB
ROUNDS = 3
SAMPLE_S = 3.0
#: How far a rate may be from its limit.
TOLERANCE = 0.1


class Case(NamedTuple):
    """A load, and the one limit that it meets."""

    title: str
    workload: Workload
    iops: int = 0
    bytes_per_s: int = 0


CASES = (
    Case("4 KiB writes, depth 1", Workload("randwrite", 4096, 1), iops=500),
    Case("4 KiB writes, depth 32", Workload("randwrite", 4096, 32), iops=2000),
    Case("4 KiB reads, 4 connections", Workload("randread", 4096, 8, connections=4), iops=5000),
    Case("1 MiB writes, depth 4", Workload("write", MIB, 4), bytes_per_s=50_000_000),
    Case("64 KiB reads, depth 8", Workload("randread", 64 << 10, 8), bytes_per_s=10_000_000),
)


def measure(directory: Path, round_count: int = ROUNDS, sample_s: float = SAMPLE_S) -> list[Figure]:
    """Return each case's rate ÷ its limit."""
    volumes = (VolumeSpec("r0", SIZE_BYTES),)
    with two_nodes(directory, volumes) as pair:
        start_serving(pair, volumes)
        node = pair.alpha
        fio.run(fio.fill_arguments(node.uri(), SIZE_BYTES))
        figures = []
        for case in CASES:
            samples = [_share_of_limit(node, case, sample_s) for _ in range(round_count)]
            name = f"{case.title}: the rate ÷ `{_setting(case.iops, case.bytes_per_s)}`"
            figures.append(Figure(name, samples, at_least=1 - TOLERANCE, at_most=1 + TOLERANCE))
    return figures


def _share_of_limit(node: Node, case: Case, sample_s: float) -> float:
    _apply(node, _setting(case.iops, case.bytes_per_s))
    measured = _run(node, case.workload, sample_s)
    return measured.iops / case.iops if case.iops else measured.bytes_per_s / case.bytes_per_s


def _run(node: Node, workload: Workload, sample_s: float) -> fio.Measured:
    return fio.parse(fio.run(fio.arguments(workload, node.uri(), SIZE_BYTES, sample_s)))


def _setting(iops: int, bytes_per_s: int) -> str:
    return f"iops_limit = {iops}" if iops else f'bandwidth_limit = "{bytes_per_s / 1e6:g}MB/s"'


def _apply(node: Node, setting: str) -> None:
    """Make this line the volume's only limit."""
    text = re.sub(r"(?m)^(iops|bandwidth)_limit = .*\n", "", node.config_path.read_text())
    node.write_config(text.replace("[volumes.r0]\n", f"[volumes.r0]\n{setting}\n"))
    Client(str(node.control)).run(Reload())
