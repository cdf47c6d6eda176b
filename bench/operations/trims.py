"""How long other writes wait while a merge, and then a trim, work beside a snapshot."""

from __future__ import annotations

import itertools
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from bench import fio
from bench.fio import MIB
from bench.operations.figure import Figure
from bench.operations.reload import BLOCK_BYTES
from bench.operations.snapshots import GIB, _create, _serving
from bench.processes import ContenderBroke
from repl.api.client import Client
from repl.api.commands import SnapshotDelete
from repl.messages.units import format_size
from tests.support import libnbd
from tests.support.daemon import wait_for
from tests.support.pair import Pair

WAIT_MS_MAX = 200
#: The trim comes as this many requests at once.
REQUESTS = 10
#: The other client writes behind the trimmed range, and rests this long after each round.
OTHER_BYTES = 128 * MIB
REST_S = 0.02
DEADLINE_S = 1800
KINDS = ("first write", "later write", "flush")


def measure(directory: Path, trim_bytes: int = 10 * GIB, idle_s: float = 30.0) -> list[Figure]:
    """Return all figures. Raises ContenderBroke if the snapshots have not saved the trim."""
    size_bytes, merged_bytes = trim_bytes + OTHER_BYTES, trim_bytes // 10
    with _serving(directory, size_bytes, f"snapshot_size = {2 * size_bytes}") as (pair, handle):
        fio.run(fio.fill_arguments(pair.alpha.uri(), size_bytes), deadline_s=DEADLINE_S)
        handle.flush()
        _create(pair, 0)
        offsets = itertools.cycle(range(trim_bytes, size_bytes, BLOCK_BYTES))
        idle = _waits_ms(handle, offsets, lambda: time.sleep(idle_s))
        _create(pair, 1)
        fio.run(fio.fill_arguments(pair.alpha.uri(), merged_bytes), deadline_s=DEADLINE_S)
        handle.flush()
        merging = _waits_ms(handle, offsets, lambda: _merge(pair))
        _create(pair, 2)
        begun_s = time.monotonic()
        trimming = _waits_ms(handle, offsets, lambda: _trim(pair, trim_bytes))
        trim_s = time.monotonic() - begun_s
        for node in pair.nodes:
            if (held := node.volume()["snapshots"])["count"] != 2 or held[
                "used_bytes"
            ] < trim_bytes:
                raise ContenderBroke(f"{node.name} lacks a snapshot or saved blocks: {held}")
    merge = f"during a merge of {format_size(merged_bytes)}"
    during = f"during a trim of {format_size(trim_bytes)}"
    return [
        *(Figure(f"Longest {kind} without a trim", [max(idle[kind])], "ms") for kind in KINDS),
        *(
            Figure(f"Longest {kind} {during}", [max(trimming[kind])], "ms", at_most=WAIT_MS_MAX)
            for kind in KINDS
        ),
        Figure("A first write without a trim", idle[KINDS[0]], "ms"),
        Figure(f"A first write {during}", trimming[KINDS[0]], "ms"),
        Figure("That trim", [trim_s], "s"),
        Figure(f"Longest first write {merge}", [max(merging[KINDS[0]])], "ms"),
    ]


def _trim(pair: Pair, trim_bytes: int) -> None:
    handle, step_bytes = libnbd.load().NBD(), trim_bytes // REQUESTS
    handle.connect_uri(pair.alpha.uri())
    cookies = [handle.aio_trim(step_bytes, number * step_bytes) for number in range(REQUESTS)]
    for cookie in cookies:
        while not handle.aio_command_completed(cookie):
            handle.poll(-1)
    handle.shutdown()


def _merge(pair: Pair) -> None:
    Client(str(pair.alpha.control)).run(SnapshotDelete(name="s1"), "r0")
    wait_for(
        lambda: len(list(pair.folder.rglob("*.delta"))) == len(pair.nodes),
        what="both nodes have merged",
        deadline_s=DEADLINE_S,
    )


def _waits_ms(
    handle: Any, offsets: Iterator[int], work: Callable[[], None]
) -> dict[str, list[float]]:
    """Return how long each request took while `work` ran, by its kind."""
    done, block = threading.Event(), os.urandom(BLOCK_BYTES)
    waits: dict[str, list[float]] = {kind: [] for kind in KINDS}

    def write() -> None:
        for offset in offsets:
            for kind in KINDS:
                begun_s = time.perf_counter()
                handle.flush() if kind == "flush" else handle.pwrite(block, offset)
                waits[kind].append(1000 * (time.perf_counter() - begun_s))
            if done.wait(REST_S):
                return

    with ThreadPoolExecutor(1) as thread:
        writing = thread.submit(write)
        try:
            work()
        finally:
            done.set()
        writing.result()
    return waits
