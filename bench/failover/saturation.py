"""Whether a cluster fails over without need while other programs saturate its machine."""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from bench import fio, machine
from bench.failover.clients import Writer
from bench.failover.cluster import serving_cluster
from bench.processes import ContenderBroke, log_tail, running
from bench.scale.curves import Figures
from repl.api.client import Client
from tests.support.daemon import process_group_members
from tests.support.ledger_client import judge_over_nbd

#: Each of the three disk jobs overwrites one file of this size again and again.
FILE_BYTES = 512 * fio.MIB
SPINNERS_PER_CPU = 2
#: fio ends by itself this long after the sample, even if the benchmark was killed.
LOAD_EXTRA_S = 60
WATCH_PAUSE_S = 1.0
DISK_JOBS = {
    "synced": ("--rw=write", "--bs=1m", "--fsync=64"),
    "deep": ("--rw=write", "--bs=1m", "--direct=1", "--ioengine=libaio", "--iodepth=16"),
    "scattered": ("--rw=randwrite", "--bs=4k", "--fsync=256"),
}


def saturated(folder: Path, lease_s: float, duration_s: int) -> Figures:
    """Write to the volume for `duration_s` beside the load, and count what the nodes decided."""
    with serving_cluster(lease_s) as pair:
        writer = Writer(pair.alpha, part=0)
        ready_s = time.time()
        with writer.client, load(folder, duration_s + LOAD_EXTRA_S) as groups:
            began_s, ticks, disk_s = time.monotonic(), machine.processor_ticks(), _busy_s(folder)
            while time.monotonic() - began_s < duration_s:
                if not all(map(process_group_members, groups)):
                    raise ContenderBroke(f"fio ended early:\n{log_tail(folder / 'load.log')}")
                time.sleep(WATCH_PAUSE_S)
            spent, took_s = machine.processor_ticks().since(ticks), time.monotonic() - began_s
            disk_share = (_busy_s(folder) - disk_s) / took_s
        writer.check_no_errors()
        events = [
            event
            for node in pair.nodes
            for event in Client(str(node.control)).events(None, "r0", follow=False)
            if event["time_s"] >= ready_s
        ]
        for node in pair.nodes:
            if node.volume()["serving"]:
                judge_over_nbd(writer, node.uri())
    return {
        "duration_s": took_s,
        **decisions(events),
        "longest_write_pause_s": writer.longest_pause_s,
        "writes_per_s": writer.client.acknowledged / took_s,
        "CPU_busy_%": 100 * (1 - spent.idle / spent.total),
        **({"disk_busy_%": 100 * disk_share} if disk_share else {}),
    }


def decisions(events: Sequence[dict[str, Any]]) -> Figures:
    """Count the promotions, and the generations that dropped a replica, in both nodes' events.

    A sick primary hands over without a claim, so the claims would not show everything.
    """
    changes = [event["fields"] for event in events if event["code"] == "SET_CHANGED"]
    drops = {change["generation_id"] for change in changes if change["left"]}
    handovers = sum(event["code"] == "PROMOTED" for event in events)
    return {"handovers": handovers, "replicas_dropped": len(drops)}


@contextlib.contextmanager
def load(folder: Path, runtime_s: int) -> Iterator[list[int]]:
    """Saturate all processors and the disk of `folder`. Yield the process groups that do it."""
    needed_bytes = (len(DISK_JOBS) + 2) * FILE_BYTES
    if shutil.disk_usage(folder).free < needed_bytes:
        raise ContenderBroke(
            f"{folder} lacks {needed_bytes >> 20} MiB: set TMPDIR to another folder"
        )
    # With --thread, the jobs end with fio's process. Otherwise each is a session of its own.
    timed = ["fio", "--thread", "--time_based", f"--runtime={runtime_s}"]
    disk = [*timed, "--fallocate=none", f"--size={FILE_BYTES}"]
    for name, options in DISK_JOBS.items():
        disk += [f"--name={name}", *options]
    # A session each: with autogroups, all threads of one session have one share of the processors.
    spinner = [*timed, "--name=spin", "--ioengine=cpuio", "--cpuload=100"]
    commands = [disk] + [spinner] * (SPINNERS_PER_CPU * len(os.sched_getaffinity(0)))
    with contextlib.ExitStack() as stack:
        yield [
            stack.enter_context(running(command, folder / "load.log", lambda: True, cwd=folder))
            for command in commands
        ]


def _busy_s(folder: Path) -> float:
    """Return for how long the folder's disk has had requests in flight; 0 if it has no disk."""
    device = folder.stat().st_dev
    try:
        counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text()
    except FileNotFoundError:
        return 0.0
    return int(counters.split()[9]) / 1000
