"""A crash under wide intents costs no good block, and leaves the other node able to take over."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest

from tests.e2e.crash_scene import (
    COLD_EXTENTS,
    SIZE_BYTES,
    Scene,
    is_open_and_in_sync,
    watching_disk_state,
)
from tests.e2e.judging import WIRE_OVERHEAD, sent_in_resyncs
from tests.e2e.verify.test_verify import REPAIR, spans, verify
from tests.support.daemon import MIB, Node, process_group_members, wait_for
from tests.support.etcd import resume_failover
from tests.support.scatter import ScatteringClient, client_of, judge_written
from tests.support.sparse import BLOCK_BYTES

#: What a recovery may compare besides the blocks that were written: a few whole extents.
COMPARED_EXTRA_BYTES = 16 * MIB


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@contextlib.contextmanager
def exact_recovery(scene: Scene, survivor: Node) -> Iterator[None]:
    """Assert that the recovery in the block flows from the survivor, and skips the cold data."""
    earlier, sent_bytes = len(survivor.events("RESYNC_STARTED")), sent_in_resyncs(survivor)
    with watching_disk_state(survivor) as disk_states:
        yield
    scene.judge(survivor)
    assert "inconsistent" not in disk_states, f"{survivor.name} could not have taken over"
    resyncs = survivor.events("RESYNC_STARTED")[earlier:]
    assert all(each["source"] == survivor.name for each in resyncs), resyncs
    written_bytes = scene.scattered_bytes
    assert all(each["bytes"] <= written_bytes + COMPARED_EXTRA_BYTES for each in resyncs), resyncs
    assert sent_in_resyncs(survivor) - sent_bytes <= written_bytes * WIRE_OVERHEAD + MIB


def crash_and_recover(scene: Scene, node: Node, what: str) -> None:
    with scene.scattering():
        scene.crash(node, what)
    scene.restart()
    scene.wait_recovered()


def assert_verify_lists(node: Node, numbers: list[int]) -> None:
    found = spans(verify(node, exit_status=10))
    assert found == [(number * BLOCK_BYTES, BLOCK_BYTES) for number in numbers]


def assert_client_reads(scene: Scene, number: int) -> None:
    with client_of(scene.pair.alpha) as client:
        block = bytes(client.pread(BLOCK_BYTES, number * BLOCK_BYTES))
    assert scene.ledger.judge(lambda _: block, blocks=[number]) == []


# One node crashes.


@pytest.mark.parametrize(
    ("what", "size_bytes", "cold_extents", "etcd"),
    [
        slow("worker", SIZE_BYTES, COLD_EXTENTS, True),
        slow("daemon", SIZE_BYTES, COLD_EXTENTS, False),
        slow("worker", 200 << 30, 64, False),
        slow("machine", 200 << 30, 64, False),
    ],
)
def test_recovery_of_a_primary_compares_only_recent_writes(what, size_bytes, cold_extents, etcd):
    with Scene.make(size_bytes, etcd=etcd) as scene:
        alpha, beta = scene.pair.nodes
        scene.write_cold(cold_extents)
        with exact_recovery(scene, beta):
            crash_and_recover(scene, alpha, what)
        scene.assert_whole(alpha)


@pytest.mark.slow
@pytest.mark.parametrize("what", ["worker", "machine"])
def test_unreadable_cold_sector_of_a_crashed_primary_comes_from_its_peer(what):
    with Scene.make(failing=["alpha"]) as scene:
        alpha, beta = scene.pair.nodes
        scene.write_cold()
        number = scene.spoil_sector(alpha)
        with exact_recovery(scene, beta):
            crash_and_recover(scene, alpha, what)
        assert scene.disks["alpha"].bad_sectors == 1, "the recovery has touched cold data"
        assert_client_reads(scene, number)
        assert scene.disks["alpha"].bad_sectors == 0
        scene.wait_recovered()
        scene.assert_whole(alpha)


@pytest.mark.parametrize(
    ("what", "is_listed"),
    [("machine", False), slow("machine", True), slow("worker", True)],
)
def test_flipped_cold_bits_of_a_crashed_primary_do_not_reach_its_peer(what, is_listed):
    with Scene.make() as scene:
        alpha, beta = scene.pair.nodes
        scene.write_cold()
        flipped = scene.flip_bits(alpha)
        if is_listed:
            assert_verify_lists(alpha, flipped)
        with exact_recovery(scene, beta):
            crash_and_recover(scene, alpha, what)
        assert scene.differing() == flipped
        if not is_listed:
            assert_verify_lists(alpha, flipped)
        verify(alpha, *REPAIR, "beta")
        scene.assert_whole(alpha)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("what", "size_bytes"),
    [("worker", SIZE_BYTES), ("machine", SIZE_BYTES), ("machine", 200 * MIB)],
    ids=["long-worker", "long-machine", "short-machine"],
)
def test_flipped_cold_bits_of_the_primary_do_not_reach_a_crashed_secondary(what, size_bytes):
    with Scene.make(size_bytes) as scene:
        alpha, beta = scene.pair.nodes
        scene.write_cold()
        flipped = scene.flip_bits(alpha)
        crash_and_recover(scene, beta, what)
        scene.judge(beta)
        assert_verify_lists(alpha, flipped)
        verify(alpha, *REPAIR, "beta")
        scene.assert_whole(alpha)


# The primary dies again. Each function restarts it, and returns at one moment of its return.


def reads_its_disk(scene: Scene) -> None:
    restart_until_held(scene, "read")


def syncs_its_disk(scene: Scene) -> None:
    restart_until_held(scene, "sync")


def restart_until_held(scene: Scene, kind: str) -> None:
    scene.disks["alpha"].hold(kind)
    scene.pair.alpha.start(wait=False)
    scene.disks["alpha"].wait_held(kind)


def has_connected(scene: Scene) -> None:
    restart_until_event(scene, "PEER_CONNECTED")


def is_compared(scene: Scene) -> None:
    restart_until_event(scene, "RESYNC_STARTED")


def restart_until_event(scene: Scene, code: str) -> None:
    alpha, beta = scene.pair.nodes
    earlier = len(beta.events(code))
    alpha.start(wait=False)
    wait_for(lambda: len(beta.events(code)) > earlier, what=f"beta reports {code}")


def serves(scene: Scene) -> None:
    scene.restart()
    scene.pair.alpha.wait_primary()
    with ScatteringClient(scene.ledger, scene.pair.alpha, scene.cold_blocks) as client:
        client.wait_acknowledged(10)


def is_in_sync(scene: Scene) -> None:
    scene.restart()
    scene.wait_recovered()


@pytest.mark.parametrize(
    ("moment", "what", "etcd"),
    [
        slow(serves, "machine", False),
        slow(reads_its_disk, "machine", False),
        slow(syncs_its_disk, "machine", False),
        slow(has_connected, "machine", False),
        slow(is_in_sync, "machine", False),
        slow(has_connected, "daemon", True),
        slow(is_compared, "machine", True),
    ],
)
def test_peer_takes_over_if_the_primary_dies_again_during_its_return(moment, what, etcd):
    # This disk shows no holes, so a comparison of all marked space would last for seconds.
    with Scene.make(failing=["alpha"], etcd=etcd) as scene:
        alpha, beta = scene.pair.nodes
        scene.write_cold()
        with scene.scattering():
            scene.crash(alpha, what)
        moment(scene)
        group = alpha.begin_kill()
        scene.disks["alpha"].release()
        wait_for(lambda: not process_group_members(group), what="alpha is dead")
        assert beta.wait_alone()["disk_state"] != "inconsistent"
        if etcd:
            resume_failover(beta)
        else:
            beta.promote("r0", "--peer-dead", "alpha")
        beta.wait_primary()
        judge_written(scene.ledger, beta)
        scene.restart()
        for node in scene.pair.nodes:
            node.wait_volume(is_open_and_in_sync, "is in sync")
        scene.assert_whole(beta)


# Both nodes crash.


@pytest.mark.slow
@pytest.mark.parametrize("damaged", ["alpha", "beta"])
def test_unreadable_cold_sector_comes_from_the_other_node_after_a_crash_of_both(damaged):
    with Scene.make(failing=[damaged]) as scene:
        pair, disk = scene.pair, scene.disks[damaged]
        scene.write_cold()
        number = scene.spoil_sector(getattr(pair, damaged))
        with scene.scattering():
            scene.crash_both()
        scene.restart()
        scene.wait_recovered()
        assert_client_reads(scene, number)
        if disk.bad_sectors:  # neither the recovery nor the client had to read it
            verify(pair.alpha, "--offset", str(number * BLOCK_BYTES), "--length", "4096")
        assert disk.bad_sectors == 0
        scene.wait_recovered()
        scene.assert_whole(pair.alpha)
        assert not any(node.events("DISK_FAILED") for node in pair.nodes)


@pytest.mark.slow
def test_good_copies_of_listed_blocks_survive_a_crash_of_both():
    with Scene.make() as scene:
        alpha, beta = scene.pair.nodes
        scene.write_cold()
        assert_verify_lists(alpha, scene.flip_bits(alpha))
        beta.wait_volume(lambda v: (v["verify"] or {}).get("differing_bytes"), "has the list")
        with scene.scattering():
            scene.crash_both()
        scene.restart()
        scene.wait_recovered()
        scene.judge(beta)
        if scene.differing():  # the recovery may have taken beta's copies by itself
            verify(alpha, *REPAIR, "beta")
        scene.assert_whole(alpha)
