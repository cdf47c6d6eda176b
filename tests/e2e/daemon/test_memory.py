"""What a node keeps in memory for a volume that is huge, sparse and in sync, or idle again."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from bench.accounting import parse_kib
from bench.memory import VOLUME_BYTES, node_memory
from bench.report import MEMORY_BYTES_MAX
from tests.support import libnbd
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.pair import Pair

BURST_BYTES = 32 * MIB
#: A worker also grows a little by running its code for the first time.
KEPT_BYTES_MAX = 6 * MIB


@pytest.mark.covers("drbd/bitmap-oom", "field/bitmap-scan")
def test_clean_map_of_a_tebibyte_costs_no_memory() -> None:
    with Pair.make((VolumeSpec("r0", VOLUME_BYTES),)) as pair:
        pair.start_in_sync(primary=pair.alpha)
        for node in pair.nodes:
            assert node_memory(node, VOLUME_BYTES).total_bytes < MEMORY_BYTES_MAX


@pytest.mark.parametrize(
    "setting", ["lane = true", "lane = false", 'cache = "writeback"', 'export = "any"']
)
def test_an_idle_volume_gives_the_memory_of_a_burst_back(setting: str) -> None:
    with Pair.make((VolumeSpec("r0", BURST_BYTES, (setting,)),)) as pair:
        pair.start_in_sync(primary=pair.alpha)
        before = {pid: memory_of(pid, "VmRSS") for pid in (n.worker_pid() for n in pair.nodes)}
        own_before = {pid: memory_of(pid, "RssAnon") for pid in before}
        client = libnbd.load().NBD()
        client.connect_uri((pair.beta if "any" in setting else pair.alpha).uri())
        for fill, request_bytes in enumerate((128 << 10, MIB, 16 * MIB), 1):
            burst(client, bytes([fill]) * request_bytes)
        assert any(memory_of(pid, "VmHWM") > before[pid] + 2 * KEPT_BYTES_MAX for pid in before)

        wait_for(
            lambda: all(
                memory_of(pid, "RssAnon") < own_before[pid] + KEPT_BYTES_MAX for pid in before
            ),
            what="both workers have shrunk, although their client is still connected",
        )
        burst(client, b"again..." * (MIB // 8))
        client.shutdown()
        pair.assert_copies_equal()


def memory_of(pid: int, name: str) -> int:
    return parse_kib(Path(f"/proc/{pid}/status").read_text(), name)


def burst(client: Any, payload: bytes) -> None:
    """Fill the volume with requests that are all in flight at once, and read it in the same way."""
    offsets = range(0, BURST_BYTES, len(payload))
    buffers = [libnbd.load().Buffer(len(payload)) for _ in offsets]
    complete(client, [client.aio_pwrite(payload, offset) for offset in offsets])
    complete(client, list(map(client.aio_pread, buffers, offsets)))
    assert all(buffer.to_bytearray() == payload for buffer in buffers)


def complete(client: Any, cookies: list[int]) -> None:
    for cookie in cookies:
        while not client.aio_command_completed(cookie):
            client.poll(-1)
