"""What snapshots cost on the disk: throughput, the pause when one is taken, and memory.

A round runs the same loads on one volume with one snapshot, with none, and with many. Every block
of that volume holds data. Each ratio is taken within a round.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import click

from bench import cells, fio
from bench.fio import MIB
from bench.operations.figure import Figure
from bench.operations.reload import BLOCK_BYTES, BLOCKS, _longest_wait_ms
from bench.processes import ContenderBroke
from bench.scale import pairs
from repl.api.client import Client
from repl.api.commands import SnapshotCreate, SnapshotDelete
from repl.messages.units import format_size
from tests.support import libnbd
from tests.support.daemon import VolumeSpec, wait_for
from tests.support.own_filesystem import OwnFilesystem
from tests.support.pair import Pair

GIB, TIB = 1 << 30, 1 << 40
FIRST_COMMITS, FIRST_STREAM = "First 4 KiB random commits", "First 1 MiB sequential writes"
FIRST_RANDOM = "First 4 KiB random writes, depth 32"
#: The must and the aim of a load's ratio. The other loads must reach `OTHERS_MIN`.
FIRST_TARGETS = {FIRST_COMMITS: (0.5, 0.7), FIRST_STREAM: (0.4, 0.5), FIRST_RANDOM: (0.25, None)}
OTHERS_MIN = 0.95
PAUSE_MS_MAX = 100
MEMORY_GROWTH_MAX = 1.05
#: The client goes on for this long before and after the command whose pause it measures.
MARGIN_S = 0.1

#: Requests per second, by the load's title.
Rates = dict[str, float]


@dataclass(frozen=True)
class Scale:
    """How much is measured. The defaults take about 4 minutes."""

    volume_bytes: int = 2 * GIB
    #: The stream writes in the volume's first quarter, the commits in its second, and the other
    #: random writes in its second half.
    stream_bytes: int = 512 * MIB
    random_writes: int = 16384
    commits: int = 2048
    many_snapshots: int = 100
    #: No round but the first starts if it would end later than this.
    rounds_s: float = 170.0
    pauses: int = 5


def measure(directory: Path, scale: Scale = Scale()) -> list[Figure]:
    """Return all figures. Raises ContenderBroke if the snapshots have not saved what they must."""
    if os.geteuid() != 0:
        raise click.UsageError("the figures of snapshots need root, to mount a filesystem")
    with _serving(directory, scale.volume_bytes) as (pair, handle):
        fio.run(fio.fill_arguments(pair.alpha.uri(), scale.volume_bytes))
        # This comes first, so that no earlier save has made the workers grow.
        memory = _memory(pair, scale.volume_bytes)
        throughput = _throughput(pair, handle, scale)
    # On the filesystem of a sparse backing, snapshots leave up to 32 GiB free, which a test machine
    # may lack.
    with OwnFilesystem.make(directory / "snapshots", GIB) as own:
        pauses = [_pause(directory, own.mount, size, scale.pauses) for size in (GIB, TIB)]
    return [*throughput, *pauses, *memory]


@contextlib.contextmanager
def _serving(directory: Path, size_bytes: int, *options: str) -> Iterator[tuple[Pair, Any]]:
    """Yield a pair whose primary is alpha, and an NBD connection to that node."""
    volumes = [VolumeSpec("r0", size_bytes, options)]
    with pairs.two_nodes(directory, volumes) as pair:
        pairs.start_serving(pair, volumes)
        handle = libnbd.load().NBD()
        handle.connect_uri(pair.alpha.uri())
        yield pair, handle
        handle.shutdown()


def _create(pair: Pair, number: int) -> None:
    Client(str(pair.alpha.control)).run(SnapshotCreate(name=f"s{number}"), "r0")


@contextlib.contextmanager
def _snapshots(pair: Pair, count: int, saved_bytes: int, handle: Any = None) -> Iterator[None]:
    """Hold `count` snapshots, of which the newest must save `saved_bytes` inside the block."""
    for number in range(count):
        if number:
            handle.pwrite(os.urandom(MIB), number * MIB)  # so that no snapshot is empty
        _create(pair, number)
    yield
    for node in pair.nodes if count else ():
        held = node.volume()["snapshots"]
        if held["count"] - held["lacking_here"] != count or held["used_bytes"] < saved_bytes:
            raise ContenderBroke(f"{node.name} lacks a snapshot or saved blocks: {held}")
    for number in range(count):
        Client(str(pair.alpha.control)).run(SnapshotDelete(name=f"s{number}"), "r0")
    wait_for(lambda: not list(pair.folder.rglob("*.delta")), what="the snapshots' space is free")


def _throughput(pair: Pair, handle: Any, scale: Scale) -> list[Figure]:
    rounds: list[dict[int, Rates]] = []
    many, begun_s = scale.many_snapshots, time.monotonic()
    saved_bytes = scale.stream_bytes + (scale.random_writes + scale.commits) * BLOCK_BYTES
    while not rounds or (time.monotonic() - begun_s) * (1 + 1 / len(rounds)) < scale.rounds_s:
        rounds.append({})
        for count in (many, 0, 1) if len(rounds) % 2 else (1, 0, many):
            with _snapshots(pair, count, saved_bytes, handle):
                rounds[-1][count] = _rates(pair, handle, scale)
    return [
        Figure(
            f"{title}: {words} ÷ none",
            [rates[count][title] / rates[0][title] for rates in rounds],
            at_least=must,
            aim=aim,
        )
        for title in rounds[0][0]
        for must, aim in [FIRST_TARGETS.get(title, (OTHERS_MIN, None))]
        for count, words in ((1, "1 snapshot"), (many, f"{many} snapshots"))
    ]


def _rates(pair: Pair, handle: Any, scale: Scale) -> Rates:
    """Run each load. Writes run twice over the same blocks, also without a snapshot."""
    half_bytes = scale.volume_bytes // 2

    def rate(load: fio.Workload, offset: int, size_bytes: int = half_bytes) -> float:
        command = fio.arguments(replace(load, ramp_ms=0), pair.alpha.uri(), size_bytes, 1)
        os.sync()
        measured = fio.parse(fio.run([*command, f"--offset={offset}", "--randrepeat=1"]))
        begun_s = time.monotonic()
        handle.flush()
        return measured.delayed_by(time.monotonic() - begun_s).iops

    scattered = replace(cells.WRITE, count=scale.random_writes)
    commits = replace(cells.COMMIT, count=scale.commits)
    stream = replace(cells.WRITE_1M, count=scale.stream_bytes // MIB)
    return {
        FIRST_RANDOM: rate(scattered, half_bytes),
        "Later 4 KiB random writes, depth 32": rate(scattered, half_bytes),
        FIRST_COMMITS: rate(commits, half_bytes // 2, half_bytes // 2),
        FIRST_STREAM: rate(stream, 0),
        "Later 1 MiB sequential writes": rate(stream, 0),
        "4 KiB random reads, depth 32": rate(cells.READ, half_bytes),
        "1 MiB sequential reads": rate(cells.READ_1M, 0),
    }


def _pause(directory: Path, snapshot_dir: Path, size_bytes: int, count: int) -> Figure:
    """Return the longest request of a client that writes while a snapshot is taken."""
    samples, option = [], f'snapshot_dir = "{snapshot_dir}"'
    with _serving(directory, size_bytes, option) as (pair, handle), ThreadPoolExecutor(1) as thread:
        handle.pwrite(os.urandom(BLOCKS * BLOCK_BYTES), 0)
        for number in range(count):
            # A cut stores the change map, so that has marks all over the volume.
            for offset in range(0, size_bytes, size_bytes // 64):
                handle.pwrite(os.urandom(BLOCK_BYTES), offset)
            done = threading.Event()
            longest = thread.submit(_longest_wait_ms, handle, done)
            try:
                time.sleep(MARGIN_S)
                _create(pair, number)
                time.sleep(MARGIN_S)
            finally:
                done.set()
            samples.append(longest.result())
    title = f"Longest request while a snapshot of {format_size(size_bytes)} is taken"
    return Figure(title, samples, "ms", at_most=PAUSE_MS_MAX)


def _memory(pair: Pair, size_bytes: int) -> list[Figure]:
    """Return the workers' memory as a snapshot saves the whole volume. A sample is one node."""
    amounts = (size_bytes // 8, size_bytes)
    mib = {"without a snapshot": [pairs.worker_mib(node) for node in pair.nodes]}
    with _snapshots(pair, 1, size_bytes):
        for amount in amounts:
            fio.run(fio.fill_arguments(pair.alpha.uri(), amount))
            mib[f"with {format_size(amount)} saved"] = list(map(pairs.worker_mib, pair.nodes))
    _, little, much = mib
    growth = [after / before for before, after in zip(mib[little], mib[much], strict=True)]
    return [
        *(Figure(f"A worker's memory {words}", samples, "MiB") for words, samples in mib.items()),
        Figure(f"A worker's memory {much} ÷ {little}", growth, at_most=MEMORY_GROWTH_MAX),
    ]
