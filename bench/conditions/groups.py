"""The groups of rows. Each starts its own contenders, and raises ContenderBroke if one fails."""

from __future__ import annotations

import itertools
import os
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from bench import lane_share
from bench.conditions import checked, python_path, replay
from bench.conditions.sampling import Row, Run, ratio, watch_lane
from bench.contender import Contender, Served
from bench.contenders import CONTENDERS
from bench.contenders.limit import COSTS
from bench.contenders.limit_fuse import LimitThroughFuse
from bench.contenders.ours import VOLUME, Tls, wait_in_sync
from bench.operations import holders
from bench.operations.figure import Figure
from bench.processes import ContenderBroke
from repl.api.client import Client
from repl.api.commands import SnapshotCreate
from repl.config.kinds import IOPS_MAX
from repl.core.replication.checkpoint import CHECKPOINT_INTERVAL_S

#: The keys of the contender in the condition, and of the one that it is divided by.
OURS = "ours"
PLAIN = "plain"
#: The C baseline, and the same if it saves the old blocks of every write.
BASELINE = "limit"
SAVES = "limit-saves"
#: The C baseline with the syncs that bound our recovery, and the one that gets the trims.
SYNCS = "limit-periodic-sync"
TRIMS = "limit-trims"
#: The C baseline with the costs of all our rules.
RULES = "limit-rules"
#: The same with the pauses in which our core decides.
TURNS = "limit-core"
#: The C baseline with our rules' costs and TLS.
ENCRYPTED = "limit-tls"
#: The sparse volume of the scattered writes is this many times as large as the others.
SCATTER_FACTOR = 64
REQUESTS_PER_TRIM = 100


def first_writes(run: Run, rows: Sequence[Row]) -> list[Figure]:
    """Measure writes of which each is the first to its block: each sample has a new snapshot."""
    figures = []
    snapshot_bytes = (len(rows) * run.rounds + 2) * run.size_bytes
    pairs = {OURS: run.pair(f"snapshot_size = {snapshot_bytes}"), PLAIN: run.pair()}
    baselines = {key: CONTENDERS[key] for key in (SAVES, BASELINE) if run.has_saves}
    with run.filled({**pairs, **baselines}) as up:
        primary = Client(str(up[OURS].nodes[0].control))
        numbers = itertools.count()

        def take_snapshot(key: str) -> None:
            if key == OURS:
                primary.run(SnapshotCreate(name=f"s{next(numbers)}"), VOLUME)

        for row in rows:
            lane = watch_lane(up[OURS])
            commands = {key: run.command(row.load, served) for key, served in up.items()}
            taken = run.bursts(commands, take_snapshot)
            name = "First writes ÷ no snapshot"
            figures.append(row.figure(name, taken, OURS, PLAIN, lane.in_words()))
            if run.has_saves:
                figures.append(ratio("The same for the C baseline", taken, SAVES, BASELINE))
                figures.append(ratio("Our first writes ÷ the C baseline's", taken, OURS, SAVES))
        _require_snapshots(up[OURS], len(rows) * run.rounds)
    return figures


def _require_snapshots(served: Served, count: int) -> None:
    for node in served.nodes:
        held = node.volume(VOLUME)["snapshots"]
        if held["count"] != count or held["lacking_here"]:
            raise ContenderBroke(f"{node.name} lacks a snapshot: {held}")


def cold(run: Run, rows: Sequence[Row]) -> list[Figure]:
    """Measure writes that begin without any write intent, beside the C baseline."""
    (row,) = rows
    baselines = {key: CONTENDERS[key] for key in (BASELINE, SYNCS, RULES, TURNS)}
    with run.filled({OURS: run.pair(), **baselines}) as up:

        def cool(key: str) -> None:
            if key == OURS:
                _clear_intents(up[OURS])

        lane = watch_lane(up[OURS])
        taken = run.bursts({key: run.command(row.load, each) for key, each in up.items()}, cool)
        name = "Without a warm-up ÷ the C baseline"
        return [
            row.figure(name, taken, OURS, BASELINE, lane.in_words()),
            ratio("The C baseline with `--periodic-sync` ÷ without", taken, SYNCS, BASELINE),
            ratio("Ours ÷ the C baseline with `--periodic-sync`", taken, OURS, SYNCS),
            ratio("The C baseline with all our rules' costs ÷ without", taken, RULES, BASELINE),
            ratio("Ours ÷ the C baseline with those costs", taken, OURS, RULES),
            ratio("Ours ÷ the same with our core's turns", taken, OURS, TURNS),
        ]


def _clear_intents(served: Served) -> None:
    """Leave a pair as a long pause would. By themselves, wide regions take a minute to cool."""
    primary = served.nodes[0]
    primary.ctl_ok("demote", VOLUME)
    for node in served.nodes:
        node.wait_volume(lambda volume: not volume["hot_extents"], "has no intents", VOLUME)
    primary.promote(VOLUME)
    wait_in_sync(list(served.nodes))
    time.sleep(CHECKPOINT_INTERVAL_S)  # the next checkpoint makes the regions narrow again


def degraded(run: Run, rows: Sequence[Row]) -> list[Figure]:
    """Measure writes all over a large sparse volume whose secondary has stopped."""
    figures = []
    run = replace(run, size_bytes=SCATTER_FACTOR * run.size_bytes)
    with run.serving({OURS: run.pair(), PLAIN: run.pair()}) as up:
        primary, secondary = up[OURS].nodes
        secondary.stop()
        primary.wait_alone(VOLUME)
        for row in rows:
            lane = watch_lane(up[OURS])
            taken = run.bursts({key: run.command(row.load, each) for key, each in up.items()})
            name = "Scattered writes while degraded ÷ healthy"
            figures.append(row.figure(name, taken, OURS, PLAIN, lane.in_words()))
    return figures


def unreached_limit(run: Run, rows: Sequence[Row]) -> list[Figure]:
    """Measure a volume with the highest `iops_limit` that can be set."""
    figures = []
    with run.filled({OURS: run.pair(f"iops_limit = {IOPS_MAX}"), PLAIN: run.pair()}) as up:
        for row in rows:
            lane = watch_lane(up[OURS])
            taken = run.turns(row.load, {key: served.uri for key, served in up.items()})
            name = "A limit that is never reached ÷ none"
            figures.append(row.figure(name, taken, OURS, PLAIN, lane.in_words()))
    return figures


def trims(run: Run, rows: Sequence[Row]) -> list[Figure]:
    """Measure writes with a few trims among them. Both sides of the ratio replay a trace."""
    (row,) = rows
    trace = run.folder / "trace"

    def write_trace(key: str) -> None:
        trim_every = REQUESTS_PER_TRIM if key in (OURS, TRIMS) else 0
        replay.write_trace(trace, run.size_bytes, row.load.block_bytes, trim_every)

    baselines = dict.fromkeys((TRIMS, BASELINE), CONTENDERS[BASELINE])
    with run.filled({OURS: run.pair(), PLAIN: run.pair(), **baselines}) as up:
        lane = watch_lane(up[OURS])
        commands = {key: run.command(row.load, up[key]) + replay.options(trace) for key in up}
        taken = run.bursts(commands, write_trace)
        with up[OURS].copies[0].open("rb") as backing:
            if os.lseek(backing.fileno(), 0, os.SEEK_HOLE) == run.size_bytes:
                raise ContenderBroke("no trim has reached the backing")
        name = f"One trim in {REQUESTS_PER_TRIM} requests ÷ no trims"
        return [
            row.figure(name, taken, OURS, PLAIN, lane.in_words()),
            ratio("The same for the C baseline", taken, TRIMS, BASELINE),
        ]


def holder(run: Run, rows: Sequence[Row]) -> list[Figure]:
    """Measure the device of a holder on a node without a replica. It needs root."""
    figures = []
    volumes = (holders.PLAIN, holders.FAR)
    # No read reaches a secondary, so these have none.
    baselines = _if_available(
        {
            key: LimitThroughFuse("", "", replicated=False, costs=COSTS, tls=where)
            for key, where in ((ENCRYPTED, Tls.EVERYWHERE), (BASELINE, Tls.NOWHERE))
        }
    )
    with (
        run.filled(baselines) as up,
        holders.attached(volumes, run.size_bytes, run.root) as (nodes, devices),
    ):
        devices.update({key: served.uri for key, served in up.items()})
        for row in rows:
            lane = lane_share.Watch([nodes["alpha"]], holders.FAR)
            taken = run.turns(row.load, devices)
            name = "A holder without a replica ÷ a plain device"
            figures.append(row.figure(name, taken, holders.FAR, holders.PLAIN, lane.in_words()))
            if baselines:
                figures.append(ratio("The same for the C baseline", taken, ENCRYPTED, BASELINE))
                figures.append(ratio("Ours ÷ the C baseline's", taken, holders.FAR, ENCRYPTED))
    return figures


def _if_available(baselines: Mapping[str, Contender]) -> Mapping[str, Contender]:
    """Return all these contenders. If one cannot run here, say why and return none."""
    for contender in baselines.values():
        if reason := contender.missing():
            print(f"The C baseline is left out: {reason}")
            return {}
    return baselines


def tls(run: Run, rows: Sequence[Row]) -> list[Figure]:
    """Measure a pair with TLS between its nodes, beside QEMU's mirror, which does not encrypt."""
    figures = []
    ahead = 0
    pairs = {OURS: run.pair(tls=Tls.PEERS), PLAIN: CONTENDERS["mirror-unix"]}
    baselines = _if_available({ENCRYPTED: CONTENDERS[ENCRYPTED]})
    with run.filled({**pairs, **baselines}) as up:
        for row in rows:
            lane = watch_lane(up[OURS])
            taken = run.bursts({key: run.command(row.load, each) for key, each in up.items()})
            figures.append(row.figure("With TLS ÷ QEMU", taken, OURS, PLAIN, lane.in_words()))
            ahead += statistics.median(figures[-1].samples) > 1
            if baselines:
                figures.append(ratio("The same for the C baseline", taken, ENCRYPTED, PLAIN))
                figures.append(ratio("Ours ÷ the C baseline's", taken, OURS, ENCRYPTED))
    return [*figures, Figure("Rows ahead of QEMU with TLS", [ahead], at_least=len(rows))]


@dataclass(frozen=True)
class Group:
    """Rows that share their contenders, and the function that measures some of them."""

    measure: Callable[[Run, Sequence[Row]], list[Figure]]
    rows: Sequence[Row]


WRITE_1 = "disk-write-4k-1"
WRITE_32 = "disk-write-4k-32"
COMMIT = "disk-flush"
STREAM = "disk-write-1m"
GROUPS = {
    "first-writes": Group(
        first_writes,
        (
            Row(WRITE_1, required=0.25, aim=0.35),
            Row(WRITE_32, required=0.4, aim=0.55),
            Row(COMMIT, required=0.35, aim=0.5),
            Row(STREAM, required=0.28, aim=0.33),
        ),
    ),
    "cold": Group(cold, (Row(WRITE_32, required=0.8, aim=0.95),)),
    "degraded": Group(
        degraded, (Row(WRITE_1, required=0.45, aim=0.7), Row(WRITE_32, required=0.75, aim=0.9))
    ),
    "limit": Group(
        unreached_limit,
        (Row("disk-read-4k-32", required=0.9, aim=1), Row(WRITE_32, required=0.9, aim=1)),
    ),
    "trims": Group(trims, (Row(WRITE_32, required=0.8, aim=0.95),)),
    "checked": Group(
        checked.measure,
        (
            Row("disk-read-4k-1", required=0.9, aim=1),
            Row("disk-read-4k-32", required=0.9, aim=1),
            Row("disk-read-1m", required=0.85, aim=1),
            *[Row(key, required=0.97, aim=1) for key in (WRITE_1, WRITE_32, COMMIT, STREAM)],
        ),
    ),
    "holder": Group(
        holder,
        (Row("disk-read-4k-1", required=0.55, aim=0.8), Row("disk-read-1m", required=0.6, aim=0.8)),
    ),
    "tls": Group(
        tls, [Row(key, required=1, aim=1.2) for key in (WRITE_1, WRITE_32, COMMIT, STREAM)]
    ),
    "python-path": Group(
        python_path.measure,
        [Row(key) for key in (WRITE_32, WRITE_1, COMMIT, STREAM, "disk-read-4k-1")],
    ),
}
