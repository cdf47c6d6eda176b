"""Large sparse volumes on real nodes: a crash after scattered writes, and a trim of holes."""

from __future__ import annotations

import contextlib
import os
import random
import signal
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support import libnbd
from tests.support.daemon import Node, VolumeSpec
from tests.support.pair import Pair

GIB, BLOCK_BYTES = 1 << 30, 4096
SIZE_BYTES = 32 * GIB


@contextlib.contextmanager
def client_of(node: Node) -> Iterator[Any]:
    handle = libnbd.load().NBD()
    handle.connect_uri(node.uri())
    yield handle
    handle.shutdown()


def block(offset: int) -> bytes:
    return (offset + 1).to_bytes(8) * (BLOCK_BYTES // 8)


@pytest.mark.slow
@pytest.mark.parametrize("crash", ["worker", "daemon", "both daemons"])
def test_primary_serves_again_without_a_comparison_of_its_hot_space(crash: str) -> None:
    with Pair.make((VolumeSpec("r0", SIZE_BYTES),)) as pair:
        alpha, beta = pair.nodes
        pair.start_in_sync(primary=alpha)
        offsets = random.Random(1).sample(range(0, SIZE_BYTES, BLOCK_BYTES), 1000)
        with client_of(alpha) as client:
            for offset in offsets:
                client.pwrite(block(offset), offset)
        assert alpha.volume()["intent_bytes"] > 4 * GIB
        # A paused resync never ends, so whatever is served below does not wait for it.
        beta.ctl_ok("resync", "r0", "pause")
        if crash == "worker":
            alpha.signal_worker(signal.SIGKILL)
        else:
            alpha.kill()
            if crash == "both daemons":
                beta.kill()
                beta.start()
                beta.wait_open()
                beta.ctl_ok("resync", "r0", "pause")
            alpha.start()
        if crash == "both daemons":
            beta.wait_volume(lambda v: v["disk_state"] == "inconsistent", "is a resync's target")
        else:
            # One crash needs no long comparison, so the pause holds nothing up.
            beta.wait_volume(
                lambda v: (v["peers"][0]["last_handshake"] or {}).get("rule") == "equal-unsettled",
                "has begun the recovery",
            )
            pair.wait_in_sync()
        alpha.wait_primary()
        with client_of(alpha) as client:
            assert all(client.pread(BLOCK_BYTES, offset) == block(offset) for offset in offsets)
            client.pwrite(block(0), 0)
            client.flush()
        assert (alpha.peer_of()["out_of_sync_bytes"] > 4 * GIB) == (crash == "both daemons")
        beta.ctl_ok("resync", "r0", "resume")
        pair.wait_in_sync()
        with beta.backing().open("rb") as replica:
            for offset in (0, *offsets):
                assert os.pread(replica.fileno(), BLOCK_BYTES, offset) == block(offset)


def test_trim_beside_a_stopped_peer_leaves_it_behind_only_by_what_held_data() -> None:
    with Pair.make((VolumeSpec("r0", SIZE_BYTES),)) as pair:
        alpha, beta = pair.nodes
        pair.start_in_sync(primary=alpha)
        with client_of(alpha) as client:
            client.pwrite(block(5 * GIB), 5 * GIB)
            client.flush()
            assert beta.stop() == 0
            for offset in range(GIB, SIZE_BYTES, GIB):
                client.trim(GIB, offset)
            client.flush()
        # A filesystem may allocate more than the block, and the next extent may be marked ahead.
        assert 0 < alpha.peer_of()["out_of_sync_bytes"] <= 2 << 20
        assert alpha.volume()["intent_bytes"] <= 16 << 20
        beta.start()
        pair.wait_in_sync()
        with beta.backing().open("rb") as replica:
            assert os.pread(replica.fileno(), BLOCK_BYTES, 5 * GIB) == bytes(BLOCK_BYTES)
