"""How long no failover is possible after the primary has crashed under scattered writes."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from pathlib import Path

from bench import fio
from bench.copies import first_difference
from bench.failover.cluster import serving_cluster
from bench.processes import ContenderBroke
from bench.runner import DISK_DEADLINE_S
from bench.scale.curves import GIB, Figures
from bench.scale.pairs import qemu_io
from repl.core.model.failover import LEASE_DEFAULT_S
from tests.support.daemon import VolumeSpec, wait_for
from tests.support.lab import Lab, is_ready

SIZE_BYTES = 200 * GIB
COLD_BYTES = 4 * GIB
WRITES = 60_000
#: Enough for a version that compares all the cold data.
RECOVERY_DEADLINE_S = 900.0

#: Crashes alpha and brings it back. Returns the time at which its return began.
Crash = Callable[[Lab], float]


def _kill_worker(lab: Lab) -> float:
    """The daemon restarts its worker by itself, so that delay counts too."""
    starts = lab.alpha.volume()["worker_starts_total"]
    began_s = time.monotonic()
    lab.alpha.signal_worker(signal.SIGKILL)
    lab.alpha.wait_volume(lambda v: v["worker_starts_total"] > starts, "has a new worker")
    return began_s


def _cut_power(lab: Lab) -> float:
    """No real machine boots before its peer has taken over."""
    lab.power_off(lab.alpha)
    lab.beta.wait_primary()
    began_s = time.monotonic()
    lab.boot(lab.alpha)
    return began_s


LINES: dict[str, Crash] = {"worker": _kill_worker, "machine": _cut_power}


def recovery(_folder: Path, crash: Crash) -> Figures:
    """Time one return of the primary, on a new cluster. Raises ContenderBroke."""
    with serving_cluster(LEASE_DEFAULT_S, VolumeSpec("r0", SIZE_BYTES)) as lab:
        _write_cold_data(lab)
        scatter = fio.Workload("randwrite", 4096, depth=32, count=WRITES, ramp_ms=0)
        fio.run(fio.arguments(scatter, lab.alpha.uri(), SIZE_BYTES, 1), DISK_DEADLINE_S)
        if not (_could_fail_over(lab) and lab.alpha.volume()["serving"]):
            raise ContenderBroke("the writes alone have moved the volume or blocked its failover")
        intent_bytes = lab.alpha.volume()["intent_bytes"]
        began_s = crash(lab)
        wait_for(lambda: _could_fail_over(lab), RECOVERY_DEADLINE_S, "a failover works again")
        took_s = time.monotonic() - began_s
        lab.wait_in_sync(deadline_s=RECOVERY_DEADLINE_S)
        if (offset := first_difference(lab.alpha.backing(), lab.beta.backing())) is not None:
            raise ContenderBroke(f"the replicas differ at offset {offset}")
        return {"s": took_s, "intent_GiB": intent_bytes / GIB}


def _write_cold_data(lab: Lab) -> None:
    fio.run(fio.fill_arguments(lab.alpha.uri(), COLD_BYTES), DISK_DEADLINE_S)
    qemu_io(lab.alpha.uri(), ["flush"])
    for node in lab.nodes:
        node.wait_volume(lambda v: not v["intent_bytes"], "has no intents", "r0", DISK_DEADLINE_S)


def _could_fail_over(lab: Lab) -> bool:
    volumes = [node.volume() for node in lab.nodes]
    return all(map(is_ready, volumes)) and any(volume["serving"] for volume in volumes)
