"""A bitmap that takes another size and block size covers exactly what it must."""

from hypothesis import given
from hypothesis import strategies as st

from repl.core.model.bitmap import Bitmap
from tests.core.model.test_bitmap import PAGE_BITS, PAGE_BYTES, blocks_of

SIZES = st.integers(1, 200)


@given(SIZES, SIZES, st.integers(0, 4), st.sets(st.integers(0, 199)))
def test_a_block_is_set_if_one_of_its_parts_was(before, after, shift, blocks):
    bitmap = Bitmap(before, 0, PAGE_BYTES)
    blocks = {block for block in blocks if block < before}
    for block in blocks:
        bitmap.mark(block, 1)
    bitmap.resize(after, shift)
    expected = {block >> shift for block in blocks if block < after}
    assert (blocks_of(bitmap), bitmap.count) == (expected, len(expected))
    assert set(bitmap.take_changed()) == {block // PAGE_BITS for block in expected}
