"""Which replica counts as growing."""

from repl.disk.replica.footprint import Footprint
from repl.disk.replica.sharing import Share
from repl.node.supervisor.catalogue.loads import SPAN_S, Loads


def grown(*measurements):
    """Return the growth after measurements of (time, allocated, shared, time of the last write)."""
    loads = Loads()
    for now_s, allocated_bytes, shared_bytes, written_ns in measurements:
        files = Footprint(allocated_bytes, 0, 0, 0, False, written_ns=written_ns)
        load = loads.measure(1, files, Share(shared_bytes), now_s)
    return load.grown_bytes


def test_overwriting_shared_blocks_is_growth():
    assert grown((0, 100, 100, 1), (10, 100, 70, 2)) == 30


def test_a_clone_does_not_grow_by_the_deletion_of_its_source():
    assert grown((0, 100, 100, 1), (10, 100, 0, 1)) == 0


def test_old_growth_is_forgotten():
    assert grown((0, 0, 0, 1), (100, 50, 0, 2), (SPAN_S + 50, 55, 0, 3)) == 5
