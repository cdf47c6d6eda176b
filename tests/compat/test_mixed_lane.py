"""A node with the lane works beside one of release 0.4, which has none, and beside 0.5's lane."""

import pytest

from tests.e2e.judging import assert_no_error_reached, assert_promises_kept
from tests.support.daemon import MIB, VolumeSpec
from tests.support.lane import DIRECT, assert_carries_nothing, wait_carrying
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient, judge_over_nbd
from tests.support.listing import ctl, listed, wait_all_up, wait_healthy
from tests.support.nodes import Nodes
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_4, RELEASE_0_5, is_running, released_tree

pytestmark = pytest.mark.slow

SIZE_BYTES = 16 * MIB


@pytest.fixture
def ledger():
    return Ledger(SIZE_BYTES // 4096, seed=9, block_bytes=4096)


@pytest.mark.parametrize("release", [RELEASE_0_4, RELEASE_0_5])
def test_the_lane_carries_requests_in_both_roles_and_a_crash_loses_none(ledger, release):
    with Pair.make((VolumeSpec("r0", SIZE_BYTES, (DIRECT,)),)) as pair:
        new, old = pair.nodes
        old.root = released_tree(release)
        pair.start_in_sync(primary=new)
        assert is_running(old, release)
        for seed, (primary, secondary) in enumerate(((new, old), (old, new))):
            uri = primary.uri()
            with LedgerClient(ledger, uri, seed=seed, flush_every=20, fua_every=7) as client:
                wait_carrying(new, requests=2000)
                if release == RELEASE_0_5:
                    wait_carrying(old)
                primary.kill()
                client.join()
            assert_no_error_reached(client)
            secondary.wait_alone()
            secondary.promote("r0", "--peer-dead", primary.name)
            judge_over_nbd(ledger, secondary.uri())
            primary.start()
            assert_promises_kept(pair, secondary, ledger)


def test_a_node_of_0_4_serves_a_volume_with_the_setting_and_keeps_the_key(ledger):
    with Nodes.make(2, tls=True, lease_s=2.0) as nodes:
        new, old = nodes
        old.root = released_tree(RELEASE_0_4)
        nodes.start()
        wait_all_up(nodes.all)
        ctl(new, "create", "db", str(SIZE_BYTES), "--nodes", "alpha,beta")
        wait_healthy(new, "db")
        with LedgerClient(ledger, new.uri("db"), flush_every=20) as client:
            wait_carrying(new, "db")
            (note,) = ctl(new, "set", "db", "lane=false")["notes"]
            assert old.name in note
            assert_carries_nothing(new, "off", "db")
        assert_no_error_reached(client)
        assert client.connection_losses == []

        ctl(old, "volume", "grow", "db", "32MiB")  # it writes the entry
        wait_healthy(new, "db")
        ctl(new, "switch", "db", f"--to={old.name}")
        judge_over_nbd(ledger, old.uri("db"))
        assert listed(new, "db")["settings"] == {"lane": False}

        assert ctl(new, "set", "db", "lane=")["notes"] == []
        ctl(old, "set", "db", "snapshots.daily=1")
