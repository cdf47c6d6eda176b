"""What the histograms of latency cost: throughput with them, over throughput without.

Runs that follow each other differ by more than the cost. So two pairs take the same load at the
same time, on one processor that they share evenly. The load is small requests on the page cache,
where the cost of each request weighs most.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from unittest import mock

from bench import fio
from bench.contender import Place, Served
from bench.contenders.ours import Repl
from bench.operations.figure import Figure
from bench.processes import ContenderBroke

SIZE_BYTES = 64 << 20
ROUNDS = 5
RUNTIME_S = 2
RATIO_MIN = 0.98
LOADS = {
    "4 KiB writes, 1 in flight": fio.Workload("randwrite", 4096, 1),
    "4 KiB writes, 32 in flight": fio.Workload("randwrite", 4096, 32),
    "4 KiB reads, 32 in flight": fio.Workload("randread", 4096, 32),
}


def measure(directory: Path) -> list[Figure]:
    """Return the ratio of each load, round by round."""
    figures = []
    with contextlib.ExitStack() as stack:
        processors = os.sched_getaffinity(0)
        stack.callback(os.sched_setaffinity, 0, processors)
        os.sched_setaffinity(0, {max(processors)})  # the nodes and fio inherit it
        pairs = [stack.enter_context(_pair(directory, setting)) for setting in ("on", "off")]
        threads = stack.enter_context(ThreadPoolExecutor(len(pairs)))
        for name, load in LOADS.items():
            rounds = (threads.map(partial(_iops, load), pairs) for _ in range(ROUNDS))
            ratios = [counting / plain for counting, plain in rounds]
            title = f"Throughput with histograms over without: {name}"
            figures.append(Figure(title, ratios, at_least=RATIO_MIN))
        if list(map(_has_counted, pairs)) != [True, False]:
            raise ContenderBroke("REPL_LATENCY does not switch the histograms")
    return figures


@contextlib.contextmanager
def _pair(directory: Path, setting: str) -> Iterator[Served]:
    (folder := directory / setting).mkdir()
    contender = Repl(setting, setting, replicated=True, options=("spin = false",))
    with contextlib.ExitStack() as stack:
        with mock.patch.dict(os.environ, REPL_LATENCY=setting):
            served = stack.enter_context(contender.serve(Place(folder, SIZE_BYTES)))
        fio.run(fio.fill_arguments(served.uri, SIZE_BYTES))
        yield served


def _iops(load: fio.Workload, served: Served) -> float:
    return fio.parse(fio.run(fio.arguments(load, served.uri, SIZE_BYTES, RUNTIME_S))).iops


def _has_counted(served: Served) -> bool:
    latency = served.nodes[0].volume()["latency"]
    return any(latency["write"]["counts"] + latency["peer"]["counts"])
