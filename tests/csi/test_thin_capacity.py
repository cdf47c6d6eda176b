"""What Kubernetes is told of over-committed disks."""

from repl.csi import capacity

NODES = [
    {"name": name, "zone": "", "room_bytes": 500, "free_bytes": 100, "overcommit": 2.0}
    for name in ("alpha", "beta")
]


def test_the_capacity_is_what_is_really_free():
    assert capacity.total_bytes(NODES, 2) == 100


def test_the_largest_volume_is_what_may_be_promised():
    assert capacity.largest_volume_bytes(NODES, 2) == 500
