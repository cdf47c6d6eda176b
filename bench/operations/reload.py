"""The longest wait of a client's request while both nodes reload.

A client writes 4 KiB at a time to one volume. Each reload changes the timeouts, the NBD limits and
the NBD address, and adds or removes a second volume. A sample is one such round.
"""

from __future__ import annotations

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from bench.operations.figure import Figure
from repl.api.client import Client
from repl.api.commands import Reload
from tests.support import libnbd
from tests.support.daemon import PORTS, VolumeSpec
from tests.support.pair import Pair

ROUNDS = 10
BLOCK_BYTES = 4096
#: The client stays within one extent, so that no write waits for a new write intent.
BLOCKS = 256


def measure(directory: Path) -> list[Figure]:
    """Return the figure, and the same without a reload for comparison."""
    during, without = [], []
    with Pair.make() as pair, ThreadPoolExecutor(1) as thread:
        for node in pair.nodes:
            node.disk_folder = directory / f"reload-{node.name}"
            node.disk_folder.mkdir()
            node.write_config()
        pair.start_in_sync(pair.alpha)
        handle = libnbd.load().NBD()
        handle.connect_uri(pair.alpha.uri())
        handle.pwrite(os.urandom(BLOCKS * BLOCK_BYTES), 0)
        for number in range(ROUNDS):
            done, begun_s = threading.Event(), time.monotonic()
            longest = thread.submit(_longest_wait_ms, handle, done)
            try:
                _reload(pair, number)
            finally:
                done.set()
            during.append(longest.result())
            done = threading.Event()
            threading.Timer(time.monotonic() - begun_s, done.set).start()
            without.append(_longest_wait_ms(handle, done))
        handle.shutdown()
    return [
        Figure("Longest request during a reload", during, "ms", at_most=50),
        Figure("Longest request in the same time without a reload", without, "ms"),
    ]


def _reload(pair: Pair, number: int) -> None:
    for node in pair.nodes:
        node.volumes = (VolumeSpec(),) if number % 2 else (VolumeSpec(), VolumeSpec("r1"))
        node.timeouts = {"peer_timeout_s": 6 + number}
        node.nbd_options, node.nbd_port = (f"limits.clients = {100 + number}",), PORTS.take()
        node.write_config()
        Client(str(node.control)).run(Reload())


def _longest_wait_ms(handle: Any, done: threading.Event) -> float:
    block, longest_s, count = os.urandom(BLOCK_BYTES), 0.0, 0
    while not done.is_set():
        begun_s = time.perf_counter()
        handle.pwrite(block, count % BLOCKS * BLOCK_BYTES)
        longest_s, count = max(longest_s, time.perf_counter() - begun_s), count + 1
    return 1000 * longest_s
