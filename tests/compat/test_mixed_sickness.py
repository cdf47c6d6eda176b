"""A sick primary of today beside a peer of release 0.2, which takes no grant from a GOODBYE."""

import pytest

from tests.support.daemon import MIB, VolumeSpec
from tests.support.etcd import Voters, wait_ready
from tests.support.ledger import Ledger
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_2, released_tree
from tests.support.scatter import ScatteringClient, judge_written
from tests.support.sickness import SICKNESSES
from tests.support.sparse import BLOCK_BYTES

SIZE_BYTES = 64 * MIB


@pytest.mark.slow
def test_old_peer_takes_over_from_a_primary_whose_disk_hangs():
    ledger = Ledger(SIZE_BYTES // BLOCK_BYTES, seed=1)
    with (
        Voters.make() as voters,
        Pair.make((VolumeSpec("r0", SIZE_BYTES),)) as pair,
    ):
        alpha, beta = pair.nodes
        beta.root = released_tree(RELEASE_0_2)
        fault = SICKNESSES["syncs hang"].prepare(alpha, pair.mounts)
        for node in pair.nodes:
            node.failover = voters.options(2.0)
            node.write_config()
        pair.start_in_sync()
        assert wait_ready(pair) is alpha
        try:
            with ScatteringClient(ledger, alpha, flush_every=20) as client:
                client.wait_acknowledged(100)
                fault.begin()
                beta.wait_primary()
            judge_written(ledger, beta)
        finally:
            fault.end()
        assert wait_ready(pair) is beta
        pair.assert_copies_equal()
