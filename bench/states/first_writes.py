"""Writes that must wait for a preparation: a region's write intent, or a snapshot's save."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace

from bench import cells, fio, rounds
from bench.contender import Served
from bench.contenders.ours import VOLUME
from bench.operations.figure import Figure
from bench.processes import ContenderBroke
from bench.states.comparison import (
    DEFAULT_STATE_MIN,
    WARM_UP_S,
    WRITES,
    Comparison,
    compared,
    pair_with,
    rates_of,
    require_mirrored,
    uris_of,
    watch_lane,
)
from repl.api.client import Client
from repl.api.commands import SnapshotCreate

SAMPLE_S = 0.4
#: Every second region gets a write. Neighbours would look like a stream, which marks ahead.
STRIDE_BYTES = 2 * cells.MIB
#: The writes of one sample, by the load. Together they leave write intents to spare.
REGION_WRITES = {cells.WRITE: 2048, cells.WRITE_1: 384, cells.COMMIT: 256}
#: Each load has a part of this size to itself.
PART_BYTES = STRIDE_BYTES * max(REGION_WRITES.values())


def to_a_region(comparison: Comparison) -> list[Figure]:
    """Measure writes of which each is the first to its region.

    Regions do not widen here. With the default, they would do so after some dozens of such writes.
    """
    with comparison.serving(pair_with("wide_intents = false"), len(WRITES) * PART_BYTES) as up:
        _region_round(up)  # this allocates the blocks
        lane = watch_lane(up)
        taken = [_region_round(up) for _ in range(comparison.rounds)]
        shares = lane.in_words()
        require_mirrored(up)
    return [
        compared(
            f"First to a region: {title}",
            {key: [rates[title, key] for rates in taken] for key in up},
            at_least=DEFAULT_STATE_MIN,
            lane=shares,
        )
        for title, _load in WRITES
    ]


def _region_round(up: Mapping[str, Served]) -> dict[tuple[str, str], float]:
    """Wait until all regions are cold. Return a rate for each load's title and each version."""
    for served in up.values():
        for node in served.nodes:
            node.wait_volume(lambda volume: not volume["hot_extents"], "has no intents", VOLUME)
    rates = {}
    for number, (title, load) in enumerate(WRITES):
        pattern = f"write:{STRIDE_BYTES - load.block_bytes}"
        strided = replace(load, pattern=pattern, count=REGION_WRITES[load], ramp_ms=0)
        for key in rounds.order(up, 1):
            command = fio.arguments(strided, up[key].uri, PART_BYTES, 1)
            os.sync()
            printed = fio.run([*command, f"--offset={number * PART_BYTES}"])
            rates[title, key] = fio.parse(printed).iops
    return rates


def after_a_snapshot(comparison: Comparison) -> list[Figure]:
    """Measure writes of which each is the first to its block since a snapshot.

    Each load gets a new snapshot, and fio repeats no block before it has written all of them.
    """
    size_bytes = comparison.size_bytes
    figures = []
    with comparison.serving(pair_with(), size_bytes) as up:
        uris = uris_of(up)
        comparison.fill(uris.values(), size_bytes)
        lane = watch_lane(up)
        for number, (title, load) in enumerate(WRITES):
            for served in up.values():
                Client(str(served.nodes[0].control)).run(SnapshotCreate(name=f"s{number}"), VOLUME)
            before = {key: _saved_bytes(served) for key, served in up.items()}
            taken = rounds.take(
                load, uris, size_bytes, comparison.rounds, SAMPLE_S, lane.begin, warm_up_s=WARM_UP_S
            )
            for key, samples in taken.items():
                written_bytes = load.block_bytes * sum(each.operations for each in samples)
                if _saved_bytes(up[key]) - before[key] < written_bytes:
                    raise ContenderBroke("not every write had to be saved: raise --size-mib")
            name = f"First after a snapshot: {title}"
            shares = lane.in_words()
            figures.append(compared(name, rates_of(taken), at_least=DEFAULT_STATE_MIN, lane=shares))
        require_mirrored(up)
    return figures


def _saved_bytes(served: Served) -> int:
    """Return the space of the snapshots, on the node where they take least."""
    return int(min(node.volume(VOLUME)["snapshots"]["used_bytes"] for node in served.nodes))
