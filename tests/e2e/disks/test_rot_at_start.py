"""A backing with a damaged sample opens and lists the block. An older image is still refused."""

from __future__ import annotations

import json

import pytest

from repl.disk.replica.metadata.dump import dump_json
from tests.e2e.conftest import SMALL_BYTES
from tests.e2e.verify.test_damage import (
    BLOCK,
    CONTENT,
    DATA,
    assert_unreadable,
    block_at,
    block_of,
    read,
    start_without_peer,
    wait_cold,
    write,
)
from tests.e2e.verify.test_verify import damage, verify
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.pair import Pair

slow = pytest.mark.slow


def flip(node, offset):
    damage(node, offset, bytes([block_of(node, offset)[0] ^ 4]))


def wait_listed(node, expected):
    def listed():
        done = node.ctl("--json", "verify", "r0", "--show")
        ranges = json.loads(done.stdout)["ranges"] if done.returncode == 10 else []
        return {each["offset"]: each["damaged_on"] for each in ranges} == expected

    wait_for(listed, what=f"{node.name} lists {expected}")


def wait_serving(node):
    node.wait_open()
    wait_for(lambda: node.ctl("promote", "r0").returncode == 0, what=f"{node.name} is primary")


@slow
@pytest.mark.parametrize("digests", ["none yet", "stored"])
def test_both_nodes_open_with_a_flipped_bit_each_and_heal_each_other(small_pair, digests):
    pair, alpha, beta = small_pair, small_pair.alpha, small_pair.beta
    pair.start_in_sync(primary=alpha)
    write(alpha, 0, DATA)
    if digests == "stored":
        verify(alpha)
    assert [alpha.stop(), beta.stop()] == [0, 0]
    flip(alpha, 100)
    flip(beta, MIB + BLOCK + 7)
    pair.start()
    pair.wait_in_sync()
    for node in pair.nodes:
        wait_listed(node, {0: "alpha", MIB + BLOCK: "beta"})
        assert node.events("DAMAGE_FOUND")
    wait_serving(alpha)
    assert read(alpha, 0, SMALL_BYTES) == CONTENT
    wait_listed(beta, {MIB + BLOCK: "beta"})  # the read has healed alpha's block
    assert verify(beta, "--heal")["run"]["repaired_bytes"] == BLOCK
    assert [node.backing().read_bytes() == CONTENT for node in pair.nodes] == [True, True]
    assert [alpha.stop(), beta.stop()] == [0, 0]
    pair.start()
    pair.wait_in_sync()
    assert verify(alpha)["ranges"] == []


@slow
def test_a_full_resync_does_not_copy_the_damage_that_a_start_has_found(small_pair):
    pair, alpha, beta = small_pair, small_pair.alpha, small_pair.beta
    pair.start_in_sync(primary=alpha)
    write(alpha, 0, DATA)
    assert [alpha.stop(), beta.stop()] == [0, 0]
    flip(alpha, 100)
    pair.start()
    pair.wait_in_sync()
    wait_serving(alpha)
    beta.ctl_ok("resync", "r0", "--full", "--from", "alpha", "--confirm", "r0")
    wait_for(lambda: block_of(alpha, 0) == block_at(0), what="the source heals itself")
    pair.wait_in_sync()
    assert beta.backing().read_bytes() == CONTENT


@slow
def test_a_crash_recovery_does_not_copy_a_damaged_pin(small_pair):
    pair, alpha, beta = small_pair, small_pair.alpha, small_pair.beta
    pair.start_in_sync(primary=alpha)
    write(alpha, 0, DATA)
    wait_cold(*pair.nodes)

    def pins():
        dumped = dump_json(str(alpha.state_dir), "r0")
        return [pin["offset"] for pin in dumped["samples"]["pins"]]

    pinned = wait_for(pins, what="a block is pinned")[0]
    write(alpha, pinned + 2 * BLOCK, block_at(pinned + 2 * BLOCK))  # an intent over the pin
    alpha.kill()
    beta.kill()
    flip(alpha, pinned)
    pair.start()
    pair.wait_in_sync()
    wait_serving(alpha)
    assert alpha.events("DAMAGE_FOUND") and not alpha.events("BACKING_DOUBTED")
    assert read(alpha, 0, SMALL_BYTES) == CONTENT == beta.backing().read_bytes()
    verify(alpha, "--heal")
    assert alpha.backing().read_bytes() == CONTENT


def test_a_single_node_loses_one_block_and_keeps_its_snapshots():
    with Pair.make((VolumeSpec("r0", SMALL_BYTES),)) as pair:
        node = pair.alpha
        start_without_peer(node)
        node.ctl_ok("snapshot", "create", "r0", "before")
        assert node.stop() == 0
        flip(node, MIB)
        for _start in range(2):
            node.start()
            wait_serving(node)
            assert_unreadable(node, MIB)
            assert read(node, MIB + BLOCK, MIB) == CONTENT[MIB + BLOCK :][:MIB]
            wait_listed(node, {MIB: "alpha"})
            assert "before" in node.ctl_ok("snapshot", "list", "r0")
            assert node.stop() == 0
        node.start()
        wait_serving(node)
        write(node, MIB, block_at(MIB))
        assert read(node, 0, SMALL_BYTES) == CONTENT


@slow
def test_a_single_node_refuses_an_image_that_lacks_one_write():
    with Pair.make((VolumeSpec("r0", SMALL_BYTES),)) as pair:
        node = pair.alpha
        start_without_peer(node)
        write(node, 5 * MIB, b"acknowledged")
        assert node.stop() == 0
        damage(node, 0, CONTENT)
        node.start()
        problem = node.wait_closed()["problem"]
        assert problem["code"] == "BACKING_FOREIGN" and "snapshots" in problem["next"]
