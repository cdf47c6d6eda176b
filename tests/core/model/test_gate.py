"""The good blocks that the gate passes to the snapshots."""

from repl.core.model.bitmap import Bitmap
from repl.core.model.differences import BLOCK_BYTES, Difference
from repl.core.model.gate import Gate

LISTED = (Difference(0, 2 * BLOCK_BYTES, 2 * BLOCK_BYTES),)
FIRST = (Difference(0, BLOCK_BYTES, BLOCK_BYTES),)


def supplied_gate():
    gate = Gate(Bitmap(1 << 20, 16, 64), Bitmap(1 << 20, 12, 64))
    gate.open(tracks=True, saves=True)
    gate.supply(0, bytes(2 * BLOCK_BYTES))
    gate.take()
    return gate


def test_a_supplied_block_is_withdrawn_when_it_leaves_the_list():
    gate = supplied_gate()
    gate.on_damage_changed(LISTED, FIRST)
    gate.on_damage_changed(FIRST, LISTED)
    assert gate.take().withdrawn == {BLOCK_BYTES}


def test_a_block_that_is_supplied_again_is_not_withdrawn():
    gate = supplied_gate()
    gate.on_damage_changed(LISTED, ())
    gate.supply(0, bytes(BLOCK_BYTES))
    assert gate.take().withdrawn == {BLOCK_BYTES}
