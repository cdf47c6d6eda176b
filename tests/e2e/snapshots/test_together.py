"""Damage, crashes, repairs and snapshots keep their promises beside each other."""

import os

import pytest

from repl.api.commands import SnapshotList
from tests.e2e.snapshots import steps
from tests.e2e.snapshots.test_damage import BLOCK, ONE, OTHER, damaged_names, fill
from tests.e2e.verify.test_verify import damage, verify
from tests.support.daemon import wait_for

pytestmark = pytest.mark.slow


def doubted_names(node):
    listed = steps.run(node, SnapshotList())["snapshots"]
    return [each["name"] for each in listed if each["doubted"]]


@pytest.mark.parametrize("is_degraded", [True, False], ids=["degraded", "in sync"])
def test_listed_damage_keeps_its_proof_through_a_crash(served, is_degraded):
    alpha, beta = served.nodes
    fill(served)
    good = steps.read(alpha, "r0")[ONE : ONE + BLOCK]
    damage(alpha, ONE)
    verify(alpha, exit_status=10)
    if is_degraded:
        beta.stop()
    with steps.connected(alpha) as handle:
        handle.pwrite(os.urandom(BLOCK), ONE + (256 << 10))
        handle.flush()
        for node in (alpha,) if is_degraded else served.nodes:
            node.kill()
    served.start()
    alpha.wait_primary()
    served.wait_in_sync()
    verify(alpha, "--heal")
    for node in served.nodes:
        assert node.backing().read_bytes()[ONE : ONE + BLOCK] == good


def test_a_write_to_listed_damage_outlives_a_crash_and_a_heal(served):
    alpha, beta = served.nodes
    fill(served)
    damage(alpha, ONE)
    verify(alpha, exit_status=10)
    beta.stop()
    with steps.connected(alpha) as handle:
        handle.pwrite(bytes(BLOCK), OTHER)  # so the next write has its intent
        handle.pwrite(written := os.urandom(BLOCK), ONE)
        handle.flush()
        alpha.kill()
    served.start()
    alpha.wait_primary()
    served.wait_in_sync()
    verify(alpha, "--heal")
    for node in served.nodes:
        assert node.backing().read_bytes()[ONE : ONE + BLOCK] == written


def test_a_repair_of_a_block_that_a_resync_left_out_changes_no_snapshot(served):
    alpha, beta = served.nodes
    content = fill(served)
    steps.create(alpha, "monday")
    beta.stop()
    steps.write(alpha, (ONE, BLOCK))
    verify(alpha, "--alone")
    alpha.wait_volume(lambda v: v["digests"]["covered_share"] == 1, "is covered")
    damage(alpha, ONE)
    beta.start()
    served.wait_in_sync()
    steps.assert_on_both(served, {"monday": content})
    verify(alpha, "--repair", "--from", "alpha", "--confirm", "r0")
    steps.assert_on_both(served, {"monday": content})


def test_a_repair_from_the_damaged_replica_changes_no_snapshot(served):
    alpha = served.alpha
    content = fill(served)
    steps.create(alpha, "monday")
    damage(alpha, ONE)
    verify(alpha, exit_status=10)
    verify(alpha, "--repair", "--from", "alpha", "--confirm", "r0")
    assert steps.read(alpha, "r0") != content
    steps.assert_on_both(served, {"monday": content})


def test_a_snapshot_with_another_damaged_block_on_each_node_reads_whole(served):
    content = fill(served)
    steps.create(served.alpha, "old")
    steps.write(served.alpha, (ONE, BLOCK), (OTHER, BLOCK))
    steps.spoil(served.alpha, content[ONE:])
    steps.spoil(served.beta, content[OTHER:])
    for node in served.nodes:
        assert steps.read(node, "r0@old") == content


@pytest.mark.parametrize("has_changed", [False, True], ids=["equal", "different"])
def test_a_doubt_that_both_nodes_share_ends(served, has_changed):
    alpha, beta = served.nodes
    content = steps.write(alpha, (0, steps.SIZE_BYTES))
    steps.create(alpha, "old")
    if has_changed:
        damage(beta, ONE)  # without a digest, it is saved as good data
    # No sample and no pin outlasts this, so both backings are unproven after the crash.
    with steps.connected(alpha) as handle:
        handle.zero(steps.SIZE_BYTES, 0)
        for node in served.nodes:
            node.kill()
    served.start()
    alpha.wait_primary()
    assert all(node.events("BACKING_DOUBTED") for node in served.nodes)
    if has_changed:
        wait_for(lambda: any(map(damaged_names, served.nodes)), what="the difference is reported")
        assert steps.read(alpha, "r0@old") == content
    else:
        wait_for(lambda: not any(map(doubted_names, served.nodes)), what="the doubt ends")
        steps.assert_on_both(served, {"old": content})
        assert not any(node.events("SNAPSHOT_FETCHED") for node in served.nodes)


def test_the_loss_of_a_snapshot_with_a_replaced_replica_is_reported(served):
    alpha, beta = served.nodes
    steps.write(alpha, (0, BLOCK))
    steps.write(alpha, (ONE, BLOCK))
    steps.create(alpha, "old")
    steps.write(alpha, (ONE, BLOCK))
    alpha.stop()
    for path in alpha.state_dir.rglob("*.delta"):
        path.unlink()
    steps.spoil(beta, steps.read(beta, "r0@old")[ONE:])  # so alpha cannot fetch it
    alpha.start()
    alpha.ctl_ok("promote", "r0")
    wait_for(lambda: steps.holders(alpha) == {"old": ["beta"]}, what="only beta holds it")
    beta.ctl_ok("volume", "adopt", "r0", "--discard", "--confirm", "r0")
    wait_for(lambda: alpha.events("SNAPSHOT_GONE"), what="the event")
    assert alpha.wait_volume(lambda v: v["snapshots"]["loss"], "shows the loss")
