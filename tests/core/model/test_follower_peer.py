"""The peer with which a follower starts if it has stored none."""

import pytest

from repl.core.model.lineage import Generation, Origin
from repl.core.model.placement import Placement
from repl.core.model.record import PeerRecord, VolumeRecord


@pytest.mark.parametrize(("primary", "linked"), [(1, ("a", "b")), (2, ("b", "a"))])
def test_a_follower_starts_with_its_primary(primary, linked):
    generation = Generation(7, 70, primary, (1, 2), False, Origin.JOINED, 0, follower=3)
    peers = (PeerRecord("a", 1), PeerRecord("b", 2))
    record = VolumeRecord(3, 1 << 20, volume_id=9, lineage=(generation,), peers=peers)
    assert Placement(others=("a", "b")).linked_in(record) == linked
