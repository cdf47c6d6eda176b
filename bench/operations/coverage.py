"""How much of a volume has digests while a client keeps writing all over it.

The volume is filled first, so the background pass has to take every digest beside the client.
"""

from __future__ import annotations

import random
import time
from pathlib import Path

from bench import fio
from bench.cells import MIB
from bench.operations.figure import Figure
from bench.scale import pairs
from tests.support import libnbd
from tests.support.daemon import VolumeSpec

SIZE_BYTES = 256 * MIB
BLOCK_BYTES = 4096
WRITES_PER_S = 50
RUNTIME_S = 600.0
#: A block that was written this lately need not have a digest.
RECENT_S = 120.0
RATIO_MIN = 0.95


def measure(
    directory: Path, size_bytes: int = SIZE_BYTES, runtime_s: float = RUNTIME_S
) -> list[Figure]:
    """Return each node's coverage, and its ratio to the quiet share. Raises ContenderBroke."""
    volumes = [VolumeSpec("r0", size_bytes)]
    with pairs.two_nodes(directory, volumes) as pair:
        pairs.start_serving(pair, volumes)
        fio.run(fio.fill_arguments(pair.alpha.uri(), size_bytes))
        recent = _scatter(pair.alpha.uri(), size_bytes // BLOCK_BYTES, runtime_s)
        shares = [node.volume()["digests"]["covered_share"] for node in pair.nodes]
    quiet_share = 1 - recent * BLOCK_BYTES / size_bytes
    name = f"Coverage under {WRITES_PER_S} scattered writes a second"
    ratios = [share / quiet_share for share in shares]
    return [
        Figure(name, [100 * share for share in shares], "%"),
        Figure(f"{name} / the share not written lately", ratios, at_least=RATIO_MIN),
    ]


def _scatter(uri: str, blocks: int, runtime_s: float) -> int:
    """Write random blocks at a steady rate. Return how many were written in the last `RECENT_S`."""
    choice = random.Random(0)
    recent = set()
    handle = libnbd.load().NBD()
    handle.connect_uri(uri)
    begun_s = time.monotonic()
    try:
        for number in range(round(runtime_s * WRITES_PER_S)):
            due_s = number / WRITES_PER_S
            time.sleep(max(0.0, begun_s + due_s - time.monotonic()))
            block = choice.randrange(blocks)
            handle.pwrite(choice.randbytes(BLOCK_BYTES), block * BLOCK_BYTES)
            if due_s >= runtime_s - RECENT_S:
                recent.add(block)
    finally:
        handle.shutdown()
    return len(recent)
