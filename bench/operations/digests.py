"""What stored digests cost: each row on the disk, and a worker's memory.

Runs that follow each other differ by more than the cost. So a pair with digests and one with
`digests = false` take each row at the same time, on one processor that they share evenly.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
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
from bench.runner import DISK_DEADLINE_S, Runner, rotated
from bench.scale import pairs
from repl.messages.units import format_size
from tests.support.daemon import VolumeSpec

SPEED_MIN, MEMORY_GROWTH_MAX = 0.97, 1.05
KEYS = WITH, WITHOUT = "digests", "no-digests"
#: Where a file lies on the disk changes its speed by more than the cost. So many pairs are started,
#: and the counts of requests shrink by this factor.
SHRINK = 2
SUITE = Suite(
    "digests",
    rows=tuple(
        replace(
            row, contenders=KEYS, workload=replace(row.workload, count=row.workload.count // SHRINK)
        )
        for row in cells.storage_rows()
        if not row.resyncing
    ),
    repetitions=6,
    runtime_s=2,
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
    options = {WITH: ("spin = false",), WITHOUT: ("spin = false", "digests = false")}
    contenders = {key: Repl(key, key, replicated=True, options=options[key]) for key in KEYS}
    runner = _BothAtOnce(suite, contenders, directory, partial(print, file=sys.stderr), sizes)
    runner.ratios, processors = {}, os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(processors)})  # the nodes and the clients inherit it
    try:
        runner.run()
    finally:
        os.sched_setaffinity(0, processors)
    if runner.breakages or any(each.difference_offset is not None for each in runner.checks):
        raise ContenderBroke(f"{runner.breakages or runner.checks}")
    figures = [
        Figure(f"{title}: with digests / without", ratios, at_least=SPEED_MIN)
        for title, ratios in runner.ratios.items()
    ]
    return figures + _memory(directory, memory_sizes)


class _BothAtOnce(Runner):
    #: By the title of a row.
    ratios: dict[str, list[float]]

    def take_row(self, row: Row, up: dict[str, Served], repetition: int, number: int) -> None:
        if row.stage is Stage.DISK and not number:
            verify_rate(up[WITH].nodes[0])  # a write to covered data costs most
        keys = rotated(KEYS, repetition)
        with ThreadPoolExecutor(len(keys)) as threads:
            list(threads.map(lambda key: self.prepare(row, up[key]), keys))
            runs = threads.map(lambda key: self.measure(row, up[key], self._suite.runtime_s), keys)
            iops = {key: measured.iops for key, measured in zip(keys, runs, strict=True)}
        self.ratios.setdefault(row.title, []).append(iops[WITH] / iops[WITHOUT])
        self._say(f"{row.title}: {iops[WITH]:.0f} / {iops[WITHOUT]:.0f} IOPS")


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
