"""Samples in which every write is the first to its block since a snapshot."""

from __future__ import annotations

import os
import uuid
from collections.abc import Mapping

from bench import fio, rounds
from bench.contender import Served
from bench.contenders.ours import VOLUME
from bench.processes import ContenderBroke
from repl.api.client import Client
from repl.api.commands import SnapshotCreate


def take(
    load: fio.Workload, up: Mapping[str, Served], size_bytes: int, round_count: int, sample_s: float
) -> dict[str, list[fio.Measured]]:
    """Return each contender's samples, by round. Raises ContenderBroke.

    A sample is one whole run of fio. Each of our volumes gets a new snapshot before it.
    """
    keys = rounds.order(up, round_count)
    samples = [_sample(load, up[key], size_bytes, sample_s) for key in keys]
    return rounds.by_contender(keys, samples)


def _sample(load: fio.Workload, served: Served, size_bytes: int, sample_s: float) -> fio.Measured:
    os.sync()
    if served.nodes:
        snapshot = SnapshotCreate(name=f"s{uuid.uuid4().hex[:8]}")
        Client(str(served.nodes[0].control)).run(snapshot, VOLUME)
    command = fio.one_pass_arguments(load, served.device or served.uri, size_bytes, sample_s)
    measured = fio.parse(fio.run(command))
    for node in served.nodes:
        # A node that is short of space deletes its snapshots, and then saves nothing.
        held = Client(str(node.control)).volume(VOLUME)["snapshots"]
        if not held["count"] or held["lacking_here"]:
            raise ContenderBroke(f"{node.name} lacks a snapshot: {held}")
    return measured
