"""Snapshots outlive what the volume outlives, and reach a replica that lacks them."""

import shutil
import signal

import pytest

from repl.api.commands import SnapshotCreate
from tests.e2e.replication.test_power_loss import powered  # noqa: F401 (a fixture)
from tests.e2e.replication.test_split_brain import demote, resolve, wait_split
from tests.e2e.snapshots import steps
from tests.e2e.snapshots.steps import SIZE_BYTES, assert_on_both, create, marked, write
from tests.support.daemon import MIB, wait_for

slow = pytest.mark.slow


def take(node, contents, name, *spans):
    contents[name] = write(node, *spans)
    create(node, name)


def test_a_replica_that_was_away_gets_snapshots_and_deletions_after_a_failover(served):
    (alpha, beta), contents = served.nodes, {}
    take(alpha, contents, "doomed", (0, 2 * MIB))
    take(alpha, contents, "first", (MIB, 2 * MIB))
    write(alpha, (4 * MIB, MIB))
    alpha.kill()
    beta.wait_alone()
    beta.promote("r0", "--peer-dead", "alpha")
    take(beta, contents, "missed", (2 * MIB, MIB))
    # The resync will skip this range, which has changed and changed back around a snapshot.
    with steps.connected(beta) as handle:
        handle.pwrite(contents["first"][2 * MIB : 3 * MIB], 2 * MIB)
    steps.delete(beta, "doomed")
    del contents["doomed"]
    alpha.start()
    served.wait_in_sync()
    assert_on_both(served, contents)
    take(beta, contents, "last", (0, MIB))
    for node in served.nodes:
        changed = marked(node, "r0@last", "qemu:dirty-bitmap:missed")
        assert sum(end - start for start, end in changed) < SIZE_BYTES // 2
        assert_covers(changed, contents["missed"], contents["last"])
        changed = marked(node, "r0@missed", "qemu:dirty-bitmap:first")
        assert_covers(changed, contents["first"], contents["missed"])


def assert_covers(changed, older, newer):
    patched = bytearray(older.ljust(len(newer), b"\0"))
    for start, end in changed:
        patched[start:end] = newer[start:end]
    assert patched == newer


@slow
def test_snapshots_outlive_restarts_a_grow_a_verify_and_a_replaced_machine(served):
    (alpha, beta), contents = served.nodes, {}
    take(alpha, contents, "small", (0, 3 * MIB))
    write(alpha, (MIB, MIB))
    alpha.signal_worker(signal.SIGKILL)
    served.wait_in_sync()
    alpha.wait_primary()
    alpha.ctl_ok("volume", "grow", "r0", str(2 * SIZE_BYTES))
    take(alpha, contents, "grown", (SIZE_BYTES - 4096, MIB))
    alpha.ctl_ok("verify", "r0")
    beta.stop()
    shutil.rmtree(beta.state_dir)
    beta.backing().unlink()
    alpha.wait_alone()
    write(alpha, (0, 2 * MIB))
    beta.start()
    served.wait_in_sync()
    assert_on_both(served, contents)
    for node in served.nodes:
        node.stop()
    served.start_in_sync()
    assert_on_both(served, contents)
    for node in served.nodes:
        changed = marked(node, "r0@grown", "qemu:dirty-bitmap:small")
        assert_covers(changed, contents["small"], contents["grown"])


@slow
def test_snapshots_outlive_the_loss_of_both_machines_power(powered):  # noqa: F811
    (pair, alpha, _beta), contents = powered, {}
    with steps.connected(alpha) as handle:
        handle.pwrite(b"unflushed" * 1000, 100)
        contents["one"] = steps.read(alpha, "r0")
        create(alpha, "one")
        handle.pwrite(b"lost" * 1000, MIB)
    for node in pair.nodes:
        node.lose_power()
    pair.start_in_sync()
    assert_on_both(pair, contents)


@slow
def test_a_split_brain_refuses_new_snapshots_and_keeps_those_of_both_sides(served):
    (alpha, beta), contents = served.nodes, {}
    alpha.ctl_ok("disconnect", "r0")
    take(alpha, contents, "of-alpha", (0, 2 * MIB))
    beta.promote("r0", "--peer-dead", "alpha")
    take(beta, contents, "of-beta", (MIB, 2 * MIB))
    demote(beta)
    alpha.ctl_ok("connect", "r0")
    wait_split(served)
    for node in served.nodes:
        assert steps.code_of(node, SnapshotCreate(name="x")) == "SPLIT_BRAIN"
    resolve(beta, "alpha")
    served.wait_in_sync()
    assert_on_both(served, contents)


def test_a_resync_target_that_loses_its_source_goes_back_to_its_old_replica(served):
    alpha, beta = served.nodes
    old = write(alpha, (0, 8 * MIB))
    beta.stop()
    write(alpha, (0, SIZE_BYTES))
    alpha.ctl_ok("resync", "r0", "limit", "500kB/s")
    beta.start()
    wait_for(lambda: beta.backing().read_bytes() != old, what="the resync has begun")
    alpha.kill()
    assert beta.wait_alone()["snapshots"]["has_image"]
    beta.promote("r0", "--peer-dead", "alpha", "--lose-data", "r0")
    beta.wait_primary()
    assert steps.read(beta, "r0") == old
