"""One node runs a release and the other today's code, under the ledger and without an arbiter."""

import pytest

from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support.daemon import ROOT, VolumeSpec
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient
from tests.support.pair import Pair
from tests.support.released import (
    RELEASE_0_1,
    RELEASE_0_2,
    RELEASE_0_3,
    RELEASE_0_4,
    RELEASE_0_5,
    is_running,
    released_tree,
)

SIZE_BYTES = 16 << 20
slow = pytest.mark.slow


@pytest.fixture
def pair():
    with Pair.make((VolumeSpec("r0", SIZE_BYTES),)) as pair:
        yield pair


@pytest.fixture
def ledger():
    return Ledger(SIZE_BYTES // 4096, seed=7, block_bytes=4096)


def write(node, ledger, seed, meanwhile=lambda: None):
    with LedgerClient(ledger, node.uri(), seed=seed, flush_every=20) as client:
        client.wait_acknowledged(200)
        meanwhile()
        client.wait_acknowledged(200)
    assert_no_error_reached(client)


@pytest.mark.covers("drbd/upgrade")
@pytest.mark.parametrize(
    ("release", "old", "failovers"),
    [
        (RELEASE_0_1, "alpha", 1),
        pytest.param(RELEASE_0_1, "beta", 2, marks=slow),
        pytest.param(RELEASE_0_2, "alpha", 2, marks=slow),
        pytest.param(RELEASE_0_3, "beta", 2, marks=slow),
        pytest.param(RELEASE_0_4, "alpha", 2, marks=slow),
        pytest.param(RELEASE_0_5, "beta", 2, marks=slow),
    ],
)
def test_mixed_pair_fails_over_and_resyncs_in_both_roles(pair, ledger, release, old, failovers):
    getattr(pair, old).root = released_tree(release)
    pair.start_in_sync(primary=pair.alpha)
    assert [node.name for node in pair.nodes if is_running(node, release)] == [old]
    for seed, (primary, secondary) in enumerate([pair.nodes, pair.nodes[::-1]][:failovers]):
        write(primary, ledger, 10 * seed, meanwhile=secondary.kill)
        secondary.start()
        assert_promises_kept(pair, primary, ledger)

        client = LedgerClient(ledger, primary.uri(), seed=10 * seed + 1).start()
        client.wait_acknowledged(200)
        primary.kill()
        client.join()
        secondary.wait_alone()
        secondary.promote("r0", "--peer-dead", primary.name)
        write(secondary, ledger, 10 * seed + 2)
        primary.start()
        assert_promises_kept(pair, secondary, ledger)


@pytest.mark.covers("drbd/upgrade")
@pytest.mark.parametrize(
    ("release", "first"),
    [
        (RELEASE_0_1, "beta"),
        pytest.param(RELEASE_0_2, "alpha", marks=slow),
        pytest.param(RELEASE_0_3, "alpha", marks=slow),
        pytest.param(RELEASE_0_4, "beta", marks=slow),
        pytest.param(RELEASE_0_5, "alpha", marks=slow),
    ],
)
def test_pair_upgrades_one_node_at_a_time(pair, ledger, release, first):
    for node in pair.nodes:
        node.root = released_tree(release)
    pair.start_in_sync(primary=pair.alpha)
    primary, upgraded_first = pair.alpha, getattr(pair, first)
    write(primary, ledger, 0)
    for seed, node in enumerate((upgraded_first, pair.other(upgraded_first)), 1):
        node.stop()
        primary = pair.other(node)
        primary.promote()
        write(primary, ledger, seed)
        node.root = ROOT
        node.start()
        assert_promises_kept(pair, primary, ledger)
    assert not any(is_running(node, release) for node in pair.nodes)
