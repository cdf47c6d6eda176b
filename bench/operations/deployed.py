"""A volume of a real cluster ÷ a plain pair, and the lane's share of its requests.

The cluster has three nodes with TLS, three voters and the default lease. It has one volume with two
replicas and one with three. Each has a snapshot that has saved all blocks, and digests of all
data. The plain pair has none of these. All three take each load in the same shuffled rounds.
"""

from __future__ import annotations

from pathlib import Path

from bench import cells, fio, lane_share, rounds
from bench.contender import Place
from bench.contenders.ours import Repl
from bench.copies import require_equal
from bench.operations.figure import Figure
from bench.operations.three_replicas import (
    THREE,
    TWO,
    generations_of,
    require_mirrored,
    start_filled,
)
from bench.operations.verify import verify_rate
from bench.processes import ContenderBroke
from bench.runner import DISK_DEADLINE_S
from repl.api.client import Client
from repl.api.commands import SnapshotCreate
from repl.core.model.failover import LEASE_DEFAULT_S
from tests.support.daemon import Node, wait_for
from tests.support.nodes import Nodes
from tests.support.three_replicas import wait_three

#: What the small writes and the commits of two replicas must keep of the plain pair's rate.
WRITES_MIN = 0.75
LANE_PERCENT_MIN = 95
PLAIN = "plain"
ROWS = ("disk-write-4k-32", "disk-write-4k-1", "disk-flush", "disk-read-4k-1")
ROLES = ("primary", "secondary", "follower")
TITLES = {TWO: "Two replicas", THREE: "Three replicas"}


def measure(
    directory: Path,
    size_bytes: int = cells.SIZES[cells.Stage.DISK],
    round_count: int = cells.QUICK.rounds,
    sample_s: float = cells.QUICK.runtime_s,
) -> list[Figure]:
    """Return each load's ratios, round by round, and the lane's shares. Raises ContenderBroke."""
    place = Place(directory, size_bytes, is_cached=False)
    with (
        Repl(PLAIN, PLAIN, replicated=True).serve(place) as plain,
        Nodes.make(3, tls=True, lease_s=LEASE_DEFAULT_S) as nodes,
    ):
        uris = {PLAIN: plain.uri, **start_filled(nodes, size_bytes)}
        fio.run(fio.fill_arguments(plain.uri, size_bytes), DISK_DEADLINE_S)
        replicas = {TWO: [nodes["alpha"], nodes["beta"]], THREE: list(wait_three(nodes, THREE))}
        for volume, its_nodes in replicas.items():
            _save_and_cover(its_nodes, volume, size_bytes)
        generations = generations_of(nodes)
        lanes = {volume: lane_share.Watch(replicas[volume], volume) for volume in replicas}

        def on_warm() -> None:
            for lane in lanes.values():
                lane.begin()

        figures = []
        for row in ROWS:
            title, load = cells.DISK_LOADS[row]
            is_write = "write" in load.pattern
            taken = rounds.take(load, uris, size_bytes, round_count, sample_s, on_warm)
            for volume, lane in lanes.items():
                name = f"{TITLES[volume]}, {title}"
                ratios = rounds.ratios(taken[volume], taken[PLAIN])
                at_least = WRITES_MIN if is_write and volume == TWO else None
                figures.append(Figure(f"{name}: ÷ the plain pair", ratios, at_least=at_least))
                # Only the primary sees a read.
                figures += _shares(name, lane.counts() if is_write else lane.counts()[:1])
        for volume, its_nodes in replicas.items():
            figures.append(_covered_share(its_nodes, volume))
            _require_snapshot(its_nodes, volume, size_bytes)
        require_mirrored(nodes, generations)
        require_equal(plain.copies)
    return figures


def _save_and_cover(nodes: list[Node], volume: str, size_bytes: int) -> None:
    """Take a snapshot, make it save every block, and store the digests of the new data."""
    primary = nodes[0]
    Client(str(primary.control)).run(SnapshotCreate(name="saved"), volume)
    fio.run(fio.fill_arguments(primary.uri(volume), size_bytes), DISK_DEADLINE_S)
    verify_rate(primary, volume)
    wait_for(
        lambda: not any(node.volume(volume)["digests"]["uncovered_bytes"] for node in nodes),
        what=f"digests cover {volume}",
    )
    _require_snapshot(nodes, volume, size_bytes)


def _require_snapshot(nodes: list[Node], volume: str, size_bytes: int) -> None:
    for node in nodes:
        held = node.volume(volume)["snapshots"]
        if held["lacking_here"] or held["used_bytes"] < size_bytes:
            raise ContenderBroke(f"{node.name} lacks the snapshot or saved blocks: {held}")


def _shares(name: str, counts: list[lane_share.Counts]) -> list[Figure]:
    """Return the lane's share on each node. `counts` are in the order of `ROLES`."""
    figures = []
    for role, each in zip(ROLES, counts, strict=False):
        note = ""
        if not each.total:
            note = "The status counts no request of a lane"
        elif each.declined:
            note = f"Declined most for `{each.main_reason}`"
        title = f"{name}: the lane's share on the {role}"
        figures.append(Figure(title, [each.percent], "%", at_least=LANE_PERCENT_MIN, note=note))
    return figures


def _covered_share(nodes: list[Node], volume: str) -> Figure:
    """Return how much data still has digests. Each write has removed that of its block."""
    percents = [100 * node.volume(volume)["digests"]["covered_share"] for node in nodes]
    return Figure(f"{TITLES[volume]}: data that still had digests at the end", percents, "%")
