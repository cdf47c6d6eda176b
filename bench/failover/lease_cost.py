"""What the read lease and the watch on the disks cost: a pair with each beside a pair without.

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
from tests.support.daemon import Node

READS = fio.Workload("randread", 4096, 32)
SAMPLE_S = 4
#: Longer, because the cost must show to a part of one percent.
WATCH_SAMPLE_S = 20
TURN_S = 0.02


def reads(folder: Path, lease_s: float) -> Figures:
    """Take one sample of the lease's cost."""
    with serving_cluster(lease_s) as engine, two_nodes(folder, (VOLUME,)) as manual:
        start_serving(manual, (VOLUME,))
        return _compare({"etcd": engine.alpha, "manual": manual.alpha}, SAMPLE_S)


def watched_reads(_folder: Path, lease_s: float) -> Figures:
    """Take one sample of the cost of the disk's deadlines and probes."""
    with (
        serving_cluster(lease_s) as watched,
        serving_cluster(lease_s, timeouts={"disk_timeout_s": 0}) as unwatched,
    ):
        return _compare({"watched": watched.alpha, "unwatched": unwatched.alpha}, WATCH_SAMPLE_S)


def _compare(primaries: dict[str, Node], sample_s: int) -> Figures:
    """Return what the first of two primaries loses against the second.

    The rates are those during a client's own turns.
    """
    cpus = sorted(os.sched_getaffinity(0))
    with contextlib.ExitStack() as stack:
        for node in primaries.values():
            pages.populate(node.backing())
            if not pages.cannot_hold(VOLUME.size_bytes):
                stack.enter_context(pages.held(node.backing()))
            stack.enter_context(accounting.pinned(node.groups[-1:], cpus[-1]))
        os.sync()
        pinned = ["taskset", "--cpu-list", str(cpus[0])]
        commands = [
            [*pinned, *fio.arguments(READS, node.uri(), VOLUME.size_bytes, sample_s)]
            for node in primaries.values()
        ]
        first, second = in_turns(commands, sample_s)
    first_name, second_name = primaries
    return {
        f"{second_name}_IOPS": second.iops * len(primaries),
        f"{first_name}_IOPS": first.iops * len(primaries),
        "IOPS_lost_%": 100 * (1 - first.iops / second.iops),
        "fio_busy_%": 100 * second.fio_cpu_share * len(primaries),
    }


def in_turns(commands: Sequence[Sequence[str]], sample_s: int) -> list[fio.Measured]:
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
        deadline_s = time.monotonic() + sample_s + fio.DEADLINE_EXTRA_S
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
