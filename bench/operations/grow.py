"""How long `replctl volume grow` takes from 1 TiB to 2 TiB, and how long a client waits meanwhile.

At 1 TiB, the blocks of the bitmaps and the extents double. The backings are sparse files, and a
client writes 4 KiB at a time. The time includes the start of `replctl`. A sample is one new pair.
"""

from __future__ import annotations

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.operations.figure import Figure
from bench.operations.reload import BLOCK_BYTES, BLOCKS, _longest_wait_ms
from tests.support import libnbd
from tests.support.daemon import VolumeSpec
from tests.support.pair import Pair

ROUNDS = 5
TIB = 1 << 40


def measure(directory: Path) -> list[Figure]:
    """Return the command's duration and the longest request."""
    rounds = [_grow_once(directory / f"grow-{number}") for number in range(ROUNDS)]
    return [
        Figure("Growing a volume from 1 TiB to 2 TiB", [r[0] for r in rounds], "s", at_most=2),
        Figure("Longest request during that grow", [r[1] for r in rounds], "ms"),
    ]


def _grow_once(folder: Path) -> tuple[float, float]:
    with Pair.make((VolumeSpec("r0", TIB),)) as pair, ThreadPoolExecutor(1) as thread:
        for node in pair.nodes:
            node.disk_folder = folder / node.name
            node.disk_folder.mkdir(parents=True)
            node.write_config()
        pair.start_in_sync(pair.alpha)
        handle = libnbd.load().NBD()
        handle.connect_uri(pair.alpha.uri())
        handle.pwrite(os.urandom(BLOCKS * BLOCK_BYTES), 0)
        done, begun_s = threading.Event(), time.monotonic()
        longest = thread.submit(_longest_wait_ms, handle, done)
        try:
            pair.alpha.ctl_ok("volume", "grow", "r0", "2T")
        finally:
            done.set()
        took_s, longest_ms = time.monotonic() - begun_s, longest.result()
        handle.shutdown()
        assert [node.volume()["size_bytes"] for node in pair.nodes] == [2 * TIB] * 2
    return took_s, longest_ms
