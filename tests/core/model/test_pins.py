"""A write waits for exactly the pins that it would make wrong."""

import pytest

from repl.core.model.pins import PIN_BYTES, Pin, Pins

BLOCK = 8 * PIN_BYTES


@pytest.mark.parametrize(
    ("pin", "payload", "is_admitted", "left"),
    [
        (Pin.DATA, b"xx", False, Pin.SPENT),
        (Pin.DATA, b"x\0", False, None),
        (Pin.DATA, None, False, None),
        (Pin.BLANK, b"xx", False, None),
        (Pin.SPENT, b"\0x", True, Pin.SPENT),
        (Pin.SPENT, b"x\0", False, None),
        (Pin.SPENT, None, False, None),
    ],
)
def test_write_waits_for_the_commit_that_removes_its_pin(pin, payload, is_admitted, left):
    """Of the write's two bytes, only the second lies in the pinned block."""
    pins = Pins()
    pins.is_zeroes = lambda source, start, end: not any(source[start:end])
    pins.on_commit_done({BLOCK: pin})
    assert pins.admits(0, BLOCK, payload) and pins.admits(BLOCK + PIN_BYTES, 1, payload)
    assert pins.admits(BLOCK - 1, 2, payload) == is_admitted
    stored = pins.on_commit_begins()
    assert pins.admits(BLOCK - 1, 2, payload) == is_admitted
    pins.on_commit_done(stored)
    assert pins.admits(BLOCK - 1, 2, payload)
    assert ({BLOCK: pin} if stored is None else stored).get(BLOCK) is left


@pytest.mark.parametrize(
    ("offset", "payload", "is_admitted"),
    [
        (0, bytes(512) + b"x" * 3584, False),
        (511, b"\0x", False),
        (0, b"x" + bytes(4095), True),
        (512, bytes(512), True),
    ],
    ids=["blank sector", "its last byte", "data in it", "behind it"],
)
def test_spent_pin_holds_back_only_zeroes_for_its_first_sector(offset, payload, is_admitted):
    pins = Pins()
    pins.is_zeroes = lambda source, start, end: not any(source[start:end])
    pins.on_commit_done({BLOCK: Pin.SPENT})
    assert pins.admits(BLOCK + offset, len(payload), payload) == is_admitted
