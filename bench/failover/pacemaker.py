"""What a volume adds to Pacemaker's own failover, and how fast its agent answers under load."""

from __future__ import annotations

import contextlib
import random
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

from bench.failover import saturation
from bench.failover.clients import Writer
from bench.failover.cluster import VOLUME
from bench.processes import ContenderBroke
from bench.scale.curves import Figures
from tests.support.daemon import wait_for
from tests.support.lab_pacemaker import NOT_ON_WITNESS, TOKEN_S, PacemakerLab
from tests.support.ledger_client import judge_over_nbd

SHORT_TOKEN_S = 1.0
#: The cluster runs for a random time before the cut, so that it meets every phase of the token.
RUN_S = (1.0, 2.0)
MONITORED_S = 15
EMPTY_RESOURCE = """
primitive empty ocf:pacemaker:Stateful params state=/run/empty
clone empty-clone empty meta promotable=true clone-max=2
""" + NOT_ON_WITNESS.format("empty-clone")
MONITOR = (
    *("env", "OCF_ROOT=/usr/lib/ocf", "OCF_RESOURCE_INSTANCE=r0", "OCF_RESKEY_volume=r0"),
    *("OCF_RESKEY_CRM_meta_interval=2000", "OCF_RESKEY_CRM_meta_timeout=20000"),
    *("/usr/lib/ocf/resource.d/repl/repl", "monitor"),
)
OCF_RUNNING_PROMOTED = 8


def power_cut(_folder: Path) -> Figures:
    """Cut the power of the promoted node: in a cluster with a volume, and in one without."""
    volume_s, volume_fenced_s = _volume_outage()
    empty_s, empty_fenced_s = _empty_outage()
    return {
        "s": volume_s,
        "empty_s": empty_s,
        "extra_s": volume_s - empty_s,
        "after_fencing_s": volume_s - volume_fenced_s,
        "empty_after_fencing_s": empty_s - empty_fenced_s,
    }


def _volume_outage() -> tuple[float, float]:
    """Return the times from the cut to the peer's first acknowledged write, and to the fencing."""
    with _cluster(SHORT_TOKEN_S) as lab:
        lab.start()
        first = lab.wait_ready()
        second = lab.other(first)
        old, new = Writer(first, part=0), Writer(second, part=1)
        with old.client, new.client:
            old.client.wait_acknowledged(1)
            cut_s = _cut(lab, first.name)
            new.client.wait_acknowledged(1)
        old.check_no_errors()
        new.check_no_errors()
        judge_over_nbd(old, second.uri())
        return new.first_s - cut_s, lab.power_switch.fenced_s - cut_s


def _empty_outage() -> tuple[float, float]:
    """Return the times from the cut to the promotion of an empty resource, and to the fencing."""
    with _cluster(SHORT_TOKEN_S) as lab:
        lab.start_cluster(daemons=False)
        lab.configure(EMPTY_RESOURCE)
        first = lab.wait_role("empty", "Promoted")
        lab.wait_idle()
        state = Path(f"/proc/{lab.machine(lab.other(first)).pid}/root/run/empty")
        started_s = state.stat().st_mtime
        cut_s = _cut(lab, first.name)
        # The agent writes its role into this file.
        wait_for(lambda: state.stat().st_mtime > started_s, what="the peer is promoted")
        promoted_s = time.monotonic() - (time.time() - state.stat().st_mtime)
        lab.wait_role("empty", "Promoted", among=[lab.other(first)])
        return promoted_s - cut_s, lab.power_switch.fenced_s - cut_s


def _cut(lab: PacemakerLab, name: str) -> float:
    time.sleep(random.uniform(*RUN_S))
    if lab.power_switch.fenced:
        raise ContenderBroke("Pacemaker fenced a machine before the power cut")
    cut_s = time.monotonic()
    lab.power_off(name)
    return cut_s


def monitor(folder: Path) -> Figures:
    """Run the primary's `monitor` again and again, while the machine and the volume are busy."""
    with _cluster(TOKEN_S) as lab:
        lab.start()
        primary = lab.wait_ready()
        writer, times_s = Writer(primary, part=0), []
        with writer.client, saturation.load(folder, MONITORED_S + saturation.LOAD_EXTRA_S):
            ends_s = time.monotonic() + MONITORED_S
            while (began_s := time.monotonic()) < ends_s:
                done = primary.machine.call(*MONITOR)
                times_s.append(time.monotonic() - began_s)
                if done.returncode != OCF_RUNNING_PROMOTED:
                    raise ContenderBroke(f"monitor failed: {done}")
        writer.check_no_errors()
    return {"median_s": statistics.median(times_s), "longest_s": max(times_s)}


@contextlib.contextmanager
def _cluster(token_s: float) -> Iterator[PacemakerLab]:
    try:
        with PacemakerLab.make((VOLUME,), token_s=token_s) as lab:
            yield lab
    except AssertionError as error:
        raise ContenderBroke(str(error)) from error
