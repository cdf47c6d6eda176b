"""What the read lease costs: a pair with the engine beside a pair without one.

The speed of a shared machine changes by tens of percent from one second to the next, which would
hide a cost of a few percent. So the two clients take turns many times a second.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from bench import accounting, fio, pages
from bench.failover.cluster import VOLUME, serving_cluster
from bench.processes import ContenderBroke
from bench.scale.curves import Figures
from bench.scale.pairs import start_serving, two_nodes

READS = fio.Workload("randread", 4096, 32)
SAMPLE_S = 4
TURN_S = 0.02


def reads(folder: Path, lease_s: float) -> Figures:
    """Take one sample. The rates are those during a client's own turns."""
    cpus = sorted(os.sched_getaffinity(0))
    with contextlib.ExitStack() as stack:
        engine = stack.enter_context(serving_cluster(lease_s))
        manual = stack.enter_context(two_nodes(folder, (VOLUME,)))
        start_serving(manual, (VOLUME,))
        primaries = [engine.alpha, manual.alpha]
        for node in primaries:
            pages.populate(node.backing())
            if not pages.cannot_hold(VOLUME.size_bytes):
                stack.enter_context(pages.held(node.backing()))
            stack.enter_context(accounting.pinned(node.groups[-1:], cpus[-1]))
        os.sync()
        pinned = ["taskset", "--cpu-list", str(cpus[0])]
        with_engine, without = in_turns(
            [
                [*pinned, *fio.arguments(READS, node.uri(), VOLUME.size_bytes, SAMPLE_S)]
                for node in primaries
            ]
        )
    return {
        "manual_IOPS": without.iops * len(primaries),
        "etcd_IOPS": with_engine.iops * len(primaries),
        "IOPS_lost_%": 100 * (1 - with_engine.iops / without.iops),
        "fio_busy_%": 100 * without.fio_cpu_share * len(primaries),
    }


def in_turns(commands: Sequence[Sequence[str]]) -> list[fio.Measured]:
    """Run each fio, with all but one of them stopped at any moment. Raises ContenderBroke."""
    with contextlib.ExitStack() as stack:
        clients = []
        for command in commands:
            client = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
            )
            clients.append(stack.enter_context(client))
            stack.callback(client.kill)
            client.send_signal(signal.SIGSTOP)
        deadline_s = time.monotonic() + SAMPLE_S + fio.DEADLINE_EXTRA_S
        # A client that has ended keeps its turn, or the last one would get more than its share.
        for client in itertools.cycle(clients):
            if all(each.poll() is not None for each in clients):
                break
            if time.monotonic() > deadline_s:
                raise ContenderBroke("fio did not end")
            client.send_signal(signal.SIGCONT)
            time.sleep(TURN_S)
            client.send_signal(signal.SIGSTOP)
        try:
            return [fio.parse(client.communicate()[0]) for client in clients]
        except ValueError as error:
            raise ContenderBroke(str(error)) from error
