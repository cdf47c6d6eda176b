"""The count of the seconds without redundancy."""

import pytest

from tests.core.pair_of_cores import Pair, data, established_pair
from tests.core.resync.test_resuming import half_copied


def seconds(node):
    return node.volume.status()["without_redundancy_s_total"]


def test_a_pair_in_sync_counts_nothing():
    pair = established_pair()
    pair.advance(5.0)
    assert [seconds(node) for node in pair.nodes] == [0, 0]


def test_a_volume_without_data_counts_nothing():
    pair = Pair()
    pair.advance(5.0)
    assert seconds(pair.alpha) == 0


def test_both_nodes_count_an_absence_and_the_resync_after_it():
    pair = established_pair()
    pair.cut()
    pair.alpha.write(0, data(1))
    pair.advance(4.0)
    pair.alpha.hold_copies = True
    pair.connect()
    pair.advance(3.0)
    pair.alpha.hold_copies = False
    pair.advance(5.0)
    assert [seconds(node) for node in pair.nodes] == pytest.approx([7, 7], abs=0.5)


def test_a_blank_replica_leaves_the_count_to_its_source():
    """It may be the newcomer of a planned move, beside two replicas that are in sync."""
    pair = half_copied()
    assert seconds(pair.beta) == 0
    assert seconds(pair.alpha) > 0
