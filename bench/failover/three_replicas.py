"""How much later writes resume after the primary's power cut with three replicas than with two.

The new primary holds its clients until it has compared the last writes with the follower.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from bench import cells, fio
from bench.copies import first_difference
from bench.failover.clients import BLOCK_BYTES, PART_BLOCKS, Writer
from bench.processes import ContenderBroke, running
from bench.scale.curves import GIB, Figures
from repl.core.model.failover import LEASE_DEFAULT_S
from tests.support.daemon import Node, wait_for
from tests.support.lab import is_ready
from tests.support.lab_cluster import ClusterLab
from tests.support.ledger_client import judge_over_nbd
from tests.support.pair import is_in_sync
from tests.support.three_replicas import backings_of, create_three

MIB = 1 << 20
QUIET = "quiet"
HEAVY = "heavy writes"
#: The heavy load writes to so many bytes, after the parts of the two measuring clients.
LOADED_BYTES = GIB
LOADED_OFFSET = 2 * PART_BLOCKS * BLOCK_BYTES
#: The load runs for a random time. The cut so meets any phase of the background syncs.
LOAD_S = (4.0, 6.0)
#: fio never reaches this runtime.
RUNTIME_S = 600


@dataclass(frozen=True)
class _Outage:
    """What one power cut has cost."""

    #: From alpha's last acknowledged write to beta's first.
    gap_s: float
    #: Whether beta was the only member when it had acknowledged that write.
    is_on_one_copy: bool
    #: What beta has compared with the remaining replica.
    compared_bytes: int


def power_cuts(folder: Path, *, is_heavy: bool) -> Figures:
    """Time one power cut with two replicas and one with three, in a random order."""
    outages = {count: _outage(folder, count, is_heavy) for count in random.sample((2, 3), 2)}
    two = outages[2]
    three = outages[3]
    return {
        "two_s": two.gap_s,
        "three_s": three.gap_s,
        "extra_s": three.gap_s - two.gap_s,
        "compared_MiB": three.compared_bytes / MIB,
        "on_one_copy": float(three.is_on_one_copy),
    }


def _outage(folder: Path, replica_count: int, is_heavy: bool) -> _Outage:
    """Cut the power of alpha, on a new cluster."""
    with ClusterLab.make(lease_s=LEASE_DEFAULT_S, node_count=3) as lab:
        alpha, beta, _gamma = lab.nodes
        _create(lab, replica_count)
        old = Writer(alpha, part=0, is_quiet=True)
        new = Writer(beta, part=1, is_quiet=True)
        load = _writing_heavily(alpha, folder) if is_heavy else contextlib.nullcontext()
        generation = alpha.volume()["generation"]["id"]
        earlier_resyncs = len(beta.events("RESYNC_STARTED"))
        with old.client, new.client:
            wait_for(lambda: old.client.acknowledged, what="alpha acknowledges a write")
            with load:
                time.sleep(random.uniform(*LOAD_S))
                if alpha.volume()["generation"]["id"] != generation:
                    raise ContenderBroke("the load alone has left a replica behind")
                lab.power_off(alpha)
            new.client.wait_acknowledged(1)
            is_on_one_copy = replica_count == 2 or len(beta.volume()["replicas"]["members"]) < 2
        old.check_no_errors()
        new.check_no_errors()
        judge_over_nbd(old, beta.uri())
        if replica_count == 3:
            _compare_survivors(lab)
        resyncs = beta.events("RESYNC_STARTED")[earlier_resyncs:]
        compared_bytes = sum(each["bytes"] for each in resyncs)
        return _Outage(new.first_s - old.last_s, is_on_one_copy, compared_bytes)


def _create(lab: ClusterLab, replica_count: int) -> None:
    """Create the volume, and wait until beta could take it over from alpha."""
    size = str(LOADED_OFFSET + LOADED_BYTES)
    if replica_count == 3:
        create_three(lab.nodes, "r0", "--nodes=alpha,beta,gamma", size=size)
    else:
        lab.alpha.ctl_ok("create", "r0", size, "--nodes=alpha,beta")
    for node in (lab.alpha, lab.beta):
        node.wait_volume(is_ready, "is ready for a failover")
    if not lab.alpha.volume()["serving"] or lab.alpha.peer_of()["name"] != lab.beta.name:
        raise ContenderBroke("alpha is not the primary, or beta not its secondary")


@contextlib.contextmanager
def _writing_heavily(node: Node, folder: Path) -> Iterator[None]:
    """Saturate the volume with random writes throughout the block."""
    command = fio.arguments(cells.WRITE, node.uri(), LOADED_BYTES, RUNTIME_S)
    # An option applies to the job that precedes it.
    command.append(f"--offset={LOADED_OFFSET}")
    with running(command, folder / "fio.log", lambda: node.volume()["clients"] > 1):
        yield


def _compare_survivors(lab: ClusterLab) -> None:
    lab.beta.wait_volume(is_in_sync, "is in sync with the former follower")
    backings = backings_of(lab.nodes, "r0")
    if (offset := first_difference(backings["beta"], backings["gamma"])) is not None:
        raise ContenderBroke(f"the surviving replicas differ at offset {offset}")
