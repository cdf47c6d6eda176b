"""Release 0.2 beside today's code, with real etcd: crashes under scattered writes, and an upgrade.

Each case is a list of steps. After every step a failover must work again, and both replicas must
hold every acknowledged write. Nothing here depends on whether the intents widen.
"""

import contextlib
import signal

import pytest

from tests.e2e.judging import assert_no_error_reached
from tests.support.daemon import MIB, ROOT, VolumeSpec
from tests.support.etcd import Voters, pause_failover, resume_failover, wait_ready
from tests.support.ledger import Ledger
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_2, is_running, released_tree
from tests.support.scatter import ScatteringClient, judge_blocks, judge_written
from tests.support.sparse import BLOCK_BYTES, differing, read_blocks

#: Release 0.2 needs more than 256 MiB of intents for a long recovery.
SIZE_BYTES = 400 * MIB
SCATTERED_WRITES_MAX = 1000
LEASE_S = 1.0


@contextlib.contextmanager
def scattering(ledger, node):
    """Run the block while scattered writes are in flight."""
    with ScatteringClient(ledger, node, flush_every=200, zero_every=17) as client:
        client.wait_all_marked(SCATTERED_WRITES_MAX)
        yield client
    assert_no_error_reached(client)


def return_under_writes(node, primary, ledger):
    node.start()
    node.wait_open()
    with ScatteringClient(ledger, primary) as client:
        client.wait_acknowledged(200)
    assert_no_error_reached(client)


def the_old_node(pair):
    (old,) = (node for node in pair.nodes if node.root != ROOT)
    return old


def kill_worker(pair, primary, ledger):
    pause_failover(primary)  # so that the primary resumes, however long its restart takes
    with scattering(ledger, primary):
        killed = primary.signal_worker(signal.SIGKILL)
    primary.wait_volume(lambda v: v["worker_pid"] != killed and v["serving"], "serves again")
    resume_failover(primary)


def kill_secondary(pair, primary, ledger):
    with scattering(ledger, primary) as client:
        pair.other(primary).kill()
        client.wait_acknowledged(100)
    return_under_writes(pair.other(primary), primary, ledger)


def fail_over(pair, primary, ledger):
    survivor = pair.other(primary)
    with scattering(ledger, primary):
        primary.kill()
    survivor.wait_primary()
    judge_written(ledger, survivor)
    return_under_writes(primary, survivor, ledger)


def upgrade(pair, primary, ledger):
    """Follow the manual: move the volume away from the old node, and restart that."""
    old = the_old_node(pair)
    if old is primary:
        old.ctl_ok("switch", "r0")
    with scattering(ledger, pair.other(old)) as client:
        assert old.stop() == 0
        client.wait_acknowledged(100)
    old.root = ROOT
    return_under_writes(old, pair.other(old), ledger)


def upgrade_in_a_crash(pair, primary, ledger):
    """Let today's code recover from the old node's crash."""
    old = the_old_node(pair)
    pause_failover(primary)
    with scattering(ledger, primary):
        old.kill()
    old.root = ROOT
    old.start()
    primary.wait_primary()
    resume_failover(primary)


def case(role, *steps):
    return pytest.param(role, steps, id="-".join([role, *(s.__name__ for s in steps)]))


@pytest.mark.covers("drbd/upgrade")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("old_role", "steps"),
    [
        case("primary", kill_worker, fail_over, kill_worker, kill_secondary, fail_over),
        case("primary", kill_secondary, upgrade, fail_over),
        case("primary", upgrade_in_a_crash, kill_worker),
        case("secondary", upgrade, kill_worker),
        case("secondary", upgrade_in_a_crash, fail_over),
    ],
)
def test_mixed_pair_with_etcd_keeps_every_write(old_role, steps):
    ledger = Ledger(SIZE_BYTES // BLOCK_BYTES, seed=8)
    with Voters.make() as voters, Pair.make((VolumeSpec("r0", SIZE_BYTES),)) as pair:
        voters.serve(pair, LEASE_S)
        old = pair.alpha if old_role == "primary" else pair.beta
        old.root = released_tree(RELEASE_0_2)
        pair.start()
        if wait_ready(pair) is pair.beta:
            pair.beta.ctl_ok("switch", "r0")
        primary = wait_ready(pair)
        assert primary is pair.alpha
        for step in steps:
            step(pair, primary, ledger)
            primary = wait_ready(pair)
            judge_written(ledger, primary)
            replicas = [read_blocks(node.backing()) for node in pair.nodes]
            assert differing(*replicas) == [], step.__name__
            judge_blocks(ledger, replicas[0], step.__name__)
            for node in pair.nodes:
                assert is_running(node, RELEASE_0_2) == (node.root != ROOT)
        for node in pair.nodes:
            for sign in ("Traceback", "PEER_BROKE_PROTOCOL", "METADATA_DAMAGED"):
                assert sign not in node.log_text()
