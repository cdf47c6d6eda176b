"""The tables of `make bench-failover`, and how each is measured."""

from __future__ import annotations

from functools import partial

from bench.failover import (
    clients,
    crashes,
    lease_cost,
    outages,
    pacemaker,
    saturation,
    sickness,
    three_replicas,
)
from bench.scale.measuring import Planned, Sampling
from repl.core.model.failover import LEASE_DEFAULT_S
from repl.messages.units import format_size
from tests.support.lab_pacemaker import TOKEN_S
from tests.support.ledger_client import RECONNECT_PAUSE_S

SHORT_LEASE_S = 0.5
DEFAULT_LEASE = f"lease_s = {LEASE_DEFAULT_S:g}"
SHORT_TOKEN = f"token = {pacemaker.SHORT_TOKEN_S:g} s"
DEFAULT_TOKEN = f"token = {TOKEN_S:g} s"


def cut_label(lease_s: float, *, of_leader: bool) -> str:
    return f"lease_s = {lease_s:g}, its voter {'leads' if of_leader else 'follows'}"


def plan(saturated_s: int) -> list[Planned]:
    """Return all tables. The machine is saturated for `saturated_s`."""
    cuts: dict[str, Sampling] = {
        cut_label(lease_s, of_leader=of_leader): partial(
            outages.power_cut, lease_s=lease_s, of_leader=of_leader
        )
        for lease_s in (LEASE_DEFAULT_S, SHORT_LEASE_S)
        for of_leader in (False, True)
    }
    return [
        Planned(
            "cut",
            "Power cut of the primary",
            "primary",
            "From the last write that the primary acknowledged to the first that its peer did. Two "
            "nodes and three etcd voters run on three machines made of namespaces. The primary's "
            "machine leaves the network, then its daemon and its voter are killed. A client writes "
            f"4 KiB blocks at depth {clients.DEPTH}. Another tries the peer every "
            f"{RECONNECT_PAUSE_S * 1000:g} ms. The peer must have every acknowledged write.",
            cuts,
        ),
        Planned(
            "three",
            "Power cut of the primary with three replicas",
            "load",
            "The same gap with two replicas and with three, each on a new cluster of three nodes "
            "that `replctl cluster` has set up, with TLS and the default lease. `extra_s` is their "
            "difference. With three, `compared_MiB` is what the survivors compare, and "
            "`on_one_copy` is 1 if the clients have continued before that ended. The measuring "
            "clients write about 25 blocks a second. The survivors must be equal afterwards.",
            {three_replicas.QUIET: partial(three_replicas.power_cuts, is_heavy=False)},
        ),
        Planned(
            "heavy",
            "The same under heavy writes",
            "load",
            "Until the cut, fio also runs 4 KiB random writes at depth 32, over "
            f"{format_size(three_replicas.LOADED_BYTES)}.",
            {three_replicas.HEAVY: partial(three_replicas.power_cuts, is_heavy=True)},
        ),
        Planned(
            "switch",
            "Planned switch",
            "setting",
            "The same gap, with the same clients, across `replctl switch --drop-clients`. "
            "The volume has no services.",
            {DEFAULT_LEASE: partial(outages.switch, lease_s=LEASE_DEFAULT_S)},
        ),
        Planned(
            "crash",
            "Return of a crashed primary",
            "crashed",
            f"A sparse volume of {format_size(crashes.SIZE_BYTES)} holds "
            f"{format_size(crashes.COLD_BYTES)} of cold data. After {crashes.WRITES:,} random "
            "writes of 4 KiB, the primary's worker is killed, or its machine loses power and boots "
            "once the peer has taken over. `s` runs from the kill of the worker, or from the boot, "
            "until one node serves and neither shows a blocker of failover. `intent_GiB` was "
            "marked at the crash. The replicas must be equal afterwards.",
            {label: partial(crashes.recovery, crash=it) for label, it in crashes.LINES.items()},
        ),
        Planned(
            "lease",
            "Cost of the read lease",
            "setting",
            f"4 KiB random reads at depth {lease_cost.READS.depth} from the page cache. A pair "
            f"with etcd and a manual pair are loaded in turns of {lease_cost.TURN_S * 1000:g} ms, "
            f"for {lease_cost.SAMPLE_S} s. The clients share one processor, and the primaries "
            "another. Where fio is fully busy, it hides a part of the cost.",
            {DEFAULT_LEASE: partial(lease_cost.reads, lease_s=LEASE_DEFAULT_S)},
        ),
        Planned(
            "sick",
            "Sick primary",
            "fault",
            "From the fault to the first write that the peer acknowledged, with the machines and "
            "clients of the first table and the default timeouts. The fault lasts meanwhile. "
            "After a lost carrier, the peer must also have the floating address. In the last two "
            "lines, a `command:` with `monitor = true` writes and syncs a file on the volume's "
            "ext4, and its next write on either node counts.",
            sickness.LINES,
        ),
        Planned(
            "watching",
            "Cost of watching the disk",
            "setting",
            "The reads and turns of the lease's table, for "
            f"{lease_cost.WATCH_SAMPLE_S} s. Both pairs have etcd, and one has "
            "`disk_timeout_s = 0`, which switches the deadlines and the probes off.",
            {DEFAULT_LEASE: partial(lease_cost.watched_reads, lease_s=LEASE_DEFAULT_S)},
        ),
        Planned(
            "saturated",
            "Saturated machine",
            "setting",
            f"One sample. {saturation.SPINNERS_PER_CPU} busy loops run for each processor, and "
            f"{len(saturation.DISK_JOBS)} fio jobs write to the disk that both replicas and all "
            "voters use. A client writes to the volume meanwhile.",
            {
                DEFAULT_LEASE: partial(
                    saturation.saturated, lease_s=LEASE_DEFAULT_S, duration_s=saturated_s
                )
            },
            is_sampled_once=True,
        ),
        Planned(
            "pacemaker",
            "Power cut under Pacemaker",
            "Corosync",
            "From the power cut of the promoted node to the first write that its peer "
            "acknowledged, with the clients of the first table. Three machines run Corosync and "
            "Pacemaker, with a power switch that confirms at once. `empty_s` is the time to the "
            "promotion of `ocf:pacemaker:Stateful`, in a cluster of its own without a volume.",
            {SHORT_TOKEN: pacemaker.power_cut},
        ),
        Planned(
            "monitor",
            "The agent's monitor on a saturated machine",
            "Corosync",
            f"One sample. For {pacemaker.MONITORED_S} s, `monitor` runs on the primary again and "
            "again, beside the load and the client of the saturated machine. The times include "
            "the start of the agent's process.",
            {DEFAULT_TOKEN: pacemaker.monitor},
            is_sampled_once=True,
        ),
    ]
