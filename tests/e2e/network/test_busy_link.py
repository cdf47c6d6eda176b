"""Load on a slow link slows the clients down, and never costs a replica."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support import libnbd
from tests.support.daemon import MIB
from tests.support.probes import no_network_faults
from tests.support.shaped_lab import ShapedLab, flooding, shaped_lab

#: Three leases. A ping that waits behind the load is overdue after one.
BUSY_S = 6


@pytest.fixture(autouse=True, scope="module")
def _can_shape() -> None:
    if no_network_faults():
        pytest.skip("this machine cannot drop or shape packets in a namespace")


@contextlib.contextmanager
def staying_in_sync(lab: ShapedLab) -> Iterator[None]:
    """Assert that no connection ends in the block, and that the replicas are equal after it."""
    before = lab.disconnections()
    yield
    assert lab.disconnections() == before
    for name in lab.names:
        lab.wait_in_sync(name)
        lab.assert_copies_equal(name)


def flood(lab: ShapedLab, mbit_per_s: int, uris: list[str], **load: int) -> None:
    lab.shape(mbit_per_s)
    with flooding(uris, **load):
        try:
            lab.carry(BUSY_S)
        finally:
            lab.unshape()


def fill(lab: ShapedLab, byte: bytes, size_bytes: int) -> None:
    """Write the start of each volume."""
    for uri in lab.uris():
        handle = libnbd.load().NBD()
        handle.connect_uri(uri)
        handle.pwrite(byte * size_bytes, 0)
        handle.shutdown()


def test_a_large_copy_keeps_the_peer() -> None:
    with shaped_lab(volumes=1, has_tls=False) as lab, staying_in_sync(lab):
        flood(lab, 100, lab.uris())


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
@pytest.mark.parametrize("volumes", [1, 8])
def test_deep_queues_cost_no_replica_and_no_election(volumes: int, has_tls: bool) -> None:
    depth = 64 // volumes
    with shaped_lab(volumes=volumes, has_tls=has_tls, size_bytes=depth * MIB) as lab:
        generations = lab.generations()
        term = lab.etcd_term()
        # The second burst follows a time in which the link was fast, and then idle.
        for mbit_per_s in (100, 10):
            with staying_in_sync(lab):
                flood(lab, mbit_per_s, lab.uris(), depth=depth)
        assert lab.generations() == generations
        assert lab.etcd_term() == term


@pytest.mark.slow
def test_the_largest_request_keeps_the_peer() -> None:
    with shaped_lab(volumes=1, has_tls=True) as lab, staying_in_sync(lab):
        flood(lab, 10, lab.uris(), request_bytes=32 * MIB, depth=1)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_resyncs_of_other_volumes_keep_a_busy_volume_in_sync() -> None:
    with shaped_lab(volumes=8, has_tls=False, size_bytes=16 * MIB) as lab:
        behind = lab.names[1:]
        for name in behind:
            lab.alpha.ctl_ok("disconnect", name)
        fill(lab, b"r", 8 * MIB)
        lab.shape(10)
        with staying_in_sync(lab):
            for name in behind:
                lab.alpha.ctl_ok("connect", name)
            flood(lab, 10, lab.uris()[:1])


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("reads", [False, True], ids=["writes", "reads"])
def test_forwarded_requests_keep_the_peer(reads: bool) -> None:
    with shaped_lab(volumes=2, has_tls=False, options=('export = "any"',)) as lab:
        fill(lab, b"f", 32 * MIB)
        term = lab.etcd_term()
        with staying_in_sync(lab):
            flood(lab, 10, lab.uris(lab.beta), reads=reads)
        assert lab.etcd_term() == term


@pytest.mark.slow
def test_a_rollback_keeps_the_peer() -> None:
    with shaped_lab(volumes=1, has_tls=False) as lab:
        fill(lab, b"1", 8 * MIB)
        lab.alpha.ctl_ok("snapshot", "create", "r0", "before")
        fill(lab, b"2", 8 * MIB)
        lab.shape(10)
        with staying_in_sync(lab):
            lab.alpha.ctl_ok("snapshot", "rollback", "r0", "before", "--confirm", "r0")
        assert lab.beta.backing().read_bytes()[: 8 * MIB] == b"1" * 8 * MIB


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_repairs_keep_their_peers() -> None:
    with shaped_lab(volumes=8, has_tls=False, size_bytes=4 * MIB) as lab:
        fill(lab, b"1", MIB)
        for name in lab.names:
            with lab.beta.backing(name).open("r+b") as backing:
                backing.write(b"2" * MIB)
                backing.flush()
                os.fsync(backing.fileno())
            assert lab.alpha.ctl("verify", name).returncode == 10

        def repair(name: str) -> None:
            lab.alpha.ctl_ok("verify", name, "--repair", "--from", "alpha", "--confirm", name)

        lab.shape(10)
        with staying_in_sync(lab), ThreadPoolExecutor(len(lab.names)) as pool:
            list(pool.map(repair, lab.names))


@pytest.mark.slow
def test_a_write_that_waits_for_the_link_ends_with_its_client_at_a_switch() -> None:
    with shaped_lab(volumes=1, has_tls=False) as lab:
        lab.shape(10)
        handle = libnbd.load().NBD()
        handle.connect_uri(lab.alpha.uri())
        with ThreadPoolExecutor(1) as pool, staying_in_sync(lab):
            write = pool.submit(handle.pwrite, b"w" * 32 * MIB, 0)
            lab.carry(1)
            lab.alpha.ctl_ok("switch", "r0", "--drop-clients")
            assert write.exception() is not None
            lab.unshape()
            lab.wait_ready()
            lab.beta.ctl_ok("switch", "r0")
            lab.alpha.wait_primary()
        assert lab.alpha.backing().read_bytes()[31 * MIB : 32 * MIB] == bytes(MIB)
