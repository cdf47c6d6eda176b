"""What stored digests cost: each row of the headline table, and a worker's memory.

A pair with digests and one with `digests = false` take each row directly after each other.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from bench import cells, fio
from bench.accounting import pss_bytes
from bench.cells import GIB, MIB, Row, Stage, Suite
from bench.contender import Served
from bench.contenders.ours import Repl
from bench.operations.figure import Figure
from bench.operations.verify import verify_rate
from bench.processes import ContenderBroke
from bench.runner import DISK_DEADLINE_S, Runner
from bench.scale import pairs
from repl.vocabulary.units import format_size
from tests.support.daemon import VolumeSpec

SPEED_MIN, MEMORY_GROWTH_MAX = 0.97, 1.05
KEYS = WITH, WITHOUT = "digests", "no-digests"
SUITE = replace(
    cells.QUICK, rows=tuple(replace(row, contenders=KEYS) for row in cells.QUICK.rows), rounds=4
)
#: The sizes of the full volumes whose workers are compared.
MEMORY_SIZES = (GIB, 8 * GIB)


def measure(
    directory: Path,
    suite: Suite = SUITE,
    sizes: Mapping[Stage, int] = cells.SIZES,
    memory_sizes: tuple[int, int] = MEMORY_SIZES,
) -> list[Figure]:
    """Return a ratio for each row that can run here, and the memory. Raises ContenderBroke."""
    contenders = {
        WITH: Repl(WITH, WITH, replicated=True),
        WITHOUT: Repl(WITHOUT, WITHOUT, replicated=True, options=("digests = false",)),
    }
    runner = _CoveredRunner(suite, contenders, directory, partial(print, file=sys.stderr), sizes)
    runner.run()
    if runner.breakages or any(each.difference_offset is not None for each in runner.checks):
        raise ContenderBroke(f"{runner.breakages or runner.checks}")
    samples = {(cell.row, cell.contender): cell.samples for cell in runner.cells}
    figures = []
    for row in (row for row in suite.rows if (row.key, WITH) in samples):
        both = zip(samples[row.key, WITH], samples[row.key, WITHOUT], strict=True)
        ratios = [one.iops / other.iops for one, other in both]
        figures.append(Figure(f"{row.title}: with digests / without", ratios, at_least=SPEED_MIN))
    return figures + _memory(directory, memory_sizes)


class _CoveredRunner(Runner):
    """Covers the data on the disk before each sample, because a write to it then costs most."""

    def prepare(self, row: Row, served: Served) -> None:
        if row.stage is Stage.DISK:
            verify_rate(served.nodes[0])
        super().prepare(row, served)


def _memory(directory: Path, sizes: tuple[int, int]) -> list[Figure]:
    workers_mib = []
    for size_bytes in sizes:
        volumes = [VolumeSpec("r0", size_bytes)]
        with pairs.two_nodes(directory, volumes) as pair:
            pairs.start_serving(pair, volumes)
            fio.run(fio.fill_arguments(pair.alpha.uri(), size_bytes), DISK_DEADLINE_S)
            verify_rate(pair.alpha)
            if pair.alpha.volume()["digests"]["uncovered_bytes"]:
                raise ContenderBroke("the verify has left data without digests")
            workers_mib.append(pss_bytes(pair.alpha.worker_pid()) / MIB)
    (small, large), (small_mib, large_mib) = map(format_size, sizes), workers_mib
    name = f"Worker's memory with {large} of covered data"
    return [
        Figure(name, [large_mib], "MiB"),
        Figure(f"{name} / with {small}", [large_mib / small_mib], at_most=MEMORY_GROWTH_MAX),
    ]
