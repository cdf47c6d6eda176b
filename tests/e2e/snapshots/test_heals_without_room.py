"""The only copy of a snapshot gets the good block that a full disk cannot take as a heal."""

import shutil
import subprocess
from dataclasses import replace

import pytest

from repl.disk.replica.digests import FREE_BYTES_MIN
from tests.e2e.disks.test_full_disk import is_full, pair  # noqa: F401 (a fixture)
from tests.e2e.snapshots import steps
from tests.e2e.verify.test_checked_reads import lose_beta, punch_hole
from tests.e2e.verify.test_damage import (
    BLOCK,
    CONTENT,
    DATA,
    start_covered,
    switch,
    wait_cold,
    wait_covered,
    write,
)
from tests.e2e.verify.test_verify import UNSAMPLED, verify
from tests.support.daemon import MIB
from tests.support.small_disk import fill_up, make_room, small_disk

# ruff: noqa: F811

pytestmark = pytest.mark.slow

#: They lie in different pieces of a check.
HOLES = UNSAMPLED, UNSAMPLED + MIB // 2


def list_holes_on_a_full_disk(pair, primary, holes=HOLES):
    """Leave alpha with the only copy of a snapshot, listed holes and no room."""
    alpha, beta = pair.nodes
    beta.volumes = (replace(beta.volumes[0], options=('snapshot_size = "1M"',)),)
    beta.write_config()
    start_covered(pair)
    wait_cold(alpha, beta)
    lose_beta(pair)
    steps.create(alpha, "old")
    write(alpha, 0, b"n" * 3 * MIB)  # beta then has no room for the snapshot
    beta.start()
    pair.wait_in_sync()
    if primary is beta:
        switch(pair, beta)
    for offset in holes:
        punch_hole(alpha.backing(), offset)
    verify(primary, exit_status=10)
    fill_up(alpha, 0)


@pytest.mark.parametrize("primary", ["alpha", "beta"])
@pytest.mark.parametrize("span", [(UNSAMPLED, MIB), (UNSAMPLED - 2 * MIB, 3 * MIB)])
def test_a_trim_goes_on_and_the_snapshot_stays_whole(pair, primary, span):
    node = getattr(pair, primary)
    list_holes_on_a_full_disk(pair, node)
    offset, length = span
    with steps.connected(node) as client:
        client.trim(length, offset)
    assert steps.read(pair.alpha, "r0@old") == CONTENT


def test_a_write_does_not_wait_for_the_full_secondary(pair):
    list_holes_on_a_full_disk(pair, pair.beta)
    write(pair.beta, UNSAMPLED, b"n" * BLOCK)
    make_room(pair.alpha)
    pair.wait_in_sync()
    verify(pair.beta, "--heal")  # for the hole that was not overwritten
    assert steps.read(pair.alpha, "r0@old") == CONTENT


@pytest.mark.parametrize("holes", [HOLES, HOLES[::-1]])
def test_the_full_secondary_gets_all_good_blocks_before_it_leaves(pair, holes):
    list_holes_on_a_full_disk(pair, pair.beta)
    for offset in holes:
        write(pair.beta, offset, b"n" * BLOCK)
    make_room(pair.alpha)
    pair.wait_in_sync()
    assert steps.read(pair.alpha, "r0@old") == CONTENT


def test_the_full_secondary_gets_the_good_blocks_again_for_a_later_snapshot(pair):
    alpha, beta = pair.nodes
    trimmed = UNSAMPLED + MIB
    list_holes_on_a_full_disk(pair, beta, (*HOLES, trimmed))
    with steps.connected(beta) as client:
        client.trim(BLOCK, trimmed)
    content = steps.read(beta, "r0")
    steps.create(beta, "new")
    write(beta, 0, b"m" * 3 * MIB)  # beta gives up its copy
    for offset in HOLES:
        write(beta, offset, b"n" * BLOCK)
    make_room(alpha)
    pair.wait_in_sync()
    assert steps.read(alpha, "r0@new") == content


def test_a_write_waits_for_the_full_primary(pair):
    alpha = pair.alpha
    list_holes_on_a_full_disk(pair, alpha)
    with steps.connected(alpha) as client:
        client.aio_pwrite(b"n" * BLOCK, UNSAMPLED)
        client.poll(100)
        alpha.wait_volume(is_full, "is full")
        make_room(alpha)
        while client.aio_in_flight():
            client.poll(-1)
        assert client.pread(BLOCK, UNSAMPLED) == b"n" * BLOCK
    assert steps.read(alpha, "r0@old") == CONTENT


def keep_two_snapshots_near_their_limit(pair, start=start_covered):
    """Leave alpha alone with "oldest" and "old". Return the content of "old"."""
    alpha, beta = pair.nodes
    for node, size in ((alpha, "4M"), (beta, "1M")):
        options = (*node.volumes[0].options, f'snapshot_size = "{size}"')
        node.volumes = (replace(node.volumes[0], options=options),)
        node.write_config()
    start(pair)
    wait_cold(alpha, beta)
    lose_beta(pair)
    steps.create(alpha, "oldest")
    content = steps.write(alpha, (0, 2 * MIB))
    steps.create(alpha, "old")
    write(alpha, 0, b"n" * (3 * MIB // 2))
    return content


def test_the_snapshot_that_outlasts_the_oldest_stays_whole(pair):
    alpha, beta = pair.nodes
    content = keep_two_snapshots_near_their_limit(pair)
    beta.start()
    pair.wait_in_sync()
    hole = f"-o{UNSAMPLED}", f"-l{MIB}"
    subprocess.run(["fallocate", "--punch-hole", *hole, alpha.backing()], check=True)
    verify(alpha, exit_status=10)
    fill_up(alpha, 0)
    with steps.connected(alpha) as client:
        client.trim(MIB, UNSAMPLED)
    assert list(steps.holders(alpha)) == ["old"]
    assert steps.read(alpha, "r0@old") == content


def test_good_blocks_that_wait_for_room_outlast_the_start_of_a_resync(pair):
    alpha, beta = pair.nodes
    content = keep_two_snapshots_near_their_limit(pair)
    room_bytes = 4 * MIB - alpha.volume()["snapshots"]["used_bytes"]
    write(alpha, 3 * MIB // 2, b"n" * (room_bytes // BLOCK - 10) * BLOCK)
    beta.start()
    pair.wait_in_sync()
    data = b"n" * 16 * BLOCK
    hole = f"-o{UNSAMPLED}", f"-l{len(data)}"
    subprocess.run(["fallocate", "--punch-hole", *hole, alpha.backing()], check=True)
    verify(alpha, exit_status=10)
    fill_up(alpha, 0)
    with steps.connected(alpha) as client:
        client.aio_pwrite(data, UNSAMPLED)
        client.poll(100)
        alpha.wait_volume(is_full, "is full")
        switch(pair, beta)
    write(beta, UNSAMPLED, data)
    make_room(alpha)
    pair.wait_in_sync()
    assert steps.read(alpha, "r0@old") == content


def start_with_digests_only_on_beta(pair):
    pair.start_in_sync(primary=pair.alpha)
    write(pair.alpha, 0, DATA)
    verify(pair.alpha)
    wait_covered(pair.beta)


def test_a_good_block_that_waits_for_room_needs_no_digest_on_its_node(pair):
    alpha, beta = pair.nodes
    state_dir = pair.mounts.enter_context(small_disk(alpha.state_dir))
    filler_bytes = shutil.disk_usage(state_dir).free - FREE_BYTES_MIN + MIB
    (state_dir / "filler").write_bytes(bytes(filler_bytes))
    alpha.volumes = (replace(alpha.volumes[0], options=(f'snapshot_dir = "{alpha.folder}"',)),)
    content = keep_two_snapshots_near_their_limit(pair, start_with_digests_only_on_beta)
    beta.start()
    pair.wait_in_sync()
    hole = f"-o{UNSAMPLED}", f"-l{MIB}"
    subprocess.run(["fallocate", "--punch-hole", *hole, alpha.backing()], check=True)
    verify(alpha, exit_status=10)
    fill_up(alpha, 0)
    with steps.connected(alpha) as client:
        client.trim(MIB, UNSAMPLED)
    assert steps.read(alpha, "r0@old") == content
