"""How long a crash of the primary lasts, by the size of the volume and by how many extents are hot.

Its processes are killed and started again at once; nobody is promoted meanwhile. What was hot is
compared, and a sample in which anything else was compared is none.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from bench import fio
from bench.processes import ContenderBroke
from bench.scale.curves import GIB, TIB, Figures
from bench.scale.pairs import (
    POLL_PAUSE_S,
    STATE_DEADLINE_S,
    qemu_io,
    start_serving,
    two_nodes,
    until,
)
from repl.api.client import Client
from repl.core.model.record import extent_shift_for
from tests.support.daemon import Node, VolumeSpec
from tests.support.pair import Pair, is_in_sync

#: Extents cool down when they rest for two seconds: on a slow disk the first ones do so before the
#: last ones are written, and are written once more.
HEATING_ATTEMPTS = 5

#: By label: the size of the volume, and how many extents are hot. A primary makes room from seven
#: eighths of `HOT_REGIONS_MAX` on, so that 3,500 are about as many as stay hot.
LINES: dict[str, tuple[int, int]] = {
    "1 GiB, 64": (GIB, 64),
    "64 GiB, 64": (64 * GIB, 64),
    "1 TiB, 64": (TIB, 64),
    "64 GiB, 1": (64 * GIB, 1),
    "64 GiB, 1,024": (64 * GIB, 1024),
    "64 GiB, 3,500": (64 * GIB, 3500),
}


def recovery(folder: Path, size_bytes: int, hot: int) -> Figures:
    """From the start of a killed primary until both copies are in sync, and a client is served."""
    # Wide intents would make more extents hot than were written.
    volumes = (VolumeSpec("r0", size_bytes, ("wide_intents = false",)),)
    with two_nodes(folder, volumes) as pair, ThreadPoolExecutor(1) as beside:
        start_serving(pair, volumes)
        heat(pair.alpha, size_bytes, hot)
        pair.alpha.kill()
        began_s = time.monotonic()
        pair.alpha.start(wait=False)
        in_sync_s = beside.submit(_in_sync_s, pair)
        served_s = _served_s(pair.alpha)
        figures = {"in_sync_s": in_sync_s.result() - began_s, "served_s": served_s - began_s}
        events = Client(str(pair.alpha.control)).events(None, "r0", follow=False)
        check_compared(events, hot << extent_shift_for(size_bytes))
        return figures


def heat(node: Node, size_bytes: int, hot: int) -> None:
    """Write one block into each of so many extents, which are spread over the whole volume."""
    shift = extent_shift_for(size_bytes)
    # Never neighbours: behind a hot extent, others would be marked ahead.
    stride_bytes = (size_bytes >> shift) // hot << shift
    assert stride_bytes > 1 << shift
    command = fio.scattered_arguments(node.uri(), size_bytes, hot, stride_bytes)
    for _ in range(HEATING_ATTEMPTS):
        fio.run(command)
        seen = node.volume()["hot_extents"]
        if seen == hot:
            return
    raise ContenderBroke(f"{seen} extents are hot, not {hot}: they cool down while others heat up")


def _in_sync_s(pair: Pair) -> float:
    for node in pair.nodes:
        until(node, is_in_sync)
    return time.monotonic()


def _served_s(node: Node) -> float:
    """Let a client try until it has read and written; return when that was."""
    deadline_s = time.monotonic() + STATE_DEADLINE_S
    while True:
        try:
            qemu_io(node.uri(), ["read 0 4k", "write 0 4k"])
            return time.monotonic()
        except ContenderBroke:
            if time.monotonic() > deadline_s:
                raise
        time.sleep(POLL_PAUSE_S)


def check_compared(events: Iterable[dict[str, Any]], hot_bytes: int) -> None:
    """Raise ContenderBroke unless a volume's only copy so far looked at so many bytes."""
    seen = [event["fields"]["bytes"] for event in events if event["code"] == "RESYNC_STARTED"]
    if seen != [hot_bytes]:
        raise ContenderBroke(f"{hot_bytes} bytes were hot, and compared were {seen}")
