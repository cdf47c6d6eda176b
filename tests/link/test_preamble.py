"""The clear preamble: fixed size, exact, and every changed bit noticed."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from repl.config.addresses import Address
from repl.core import wire
from repl.core.wire import HEADER_BYTES, Type
from repl.link.origin import Origin
from repl.link.preamble import (
    NAME_BYTES,
    PREAMBLE_BYTES,
    Preamble,
    PreambleError,
    decode,
    encode,
    encode_refusal,
)

NAMES = st.text(st.characters(min_codepoint=33, max_codepoint=126), min_size=1, max_size=63)
GOOD = Preamble("r0", "alpha", "beta")


@given(st.builds(Preamble, NAMES, NAMES, NAMES, st.booleans(), st.booleans()))
def test_a_preamble_reads_back_as_it_was_written(preamble: Preamble) -> None:
    data = encode(preamble)
    assert len(data) == PREAMBLE_BYTES
    assert decode(data) == preamble


@pytest.mark.parametrize("host", ["10.0.0.1", "fd00::1"])
def test_an_origin_and_a_question_read_back(host: str) -> None:
    origin = Origin(7, Address(host, 7790))
    asked = Preamble("*", "alpha", "beta", question=True, origin=origin, host_in_question=host)
    assert decode(encode(asked)) == asked


def test_an_origin_changes_only_bytes_that_older_releases_ignore() -> None:
    told = Preamble("r0", "alpha", "beta", origin=Origin(7, Address("10.0.0.1", 7790)))
    assert encode(told)[:204] == encode(GOOD)[:204]


@pytest.mark.parametrize("origin", [Origin(1 << 63, Address("::1", 1)), Origin(1, Address("", 1))])
def test_an_invalid_origin_is_refused(origin: Origin) -> None:
    with pytest.raises(PreambleError):
        decode(encode(Preamble("r0", "alpha", "beta", origin=origin)))


def test_every_changed_byte_is_noticed() -> None:
    for place in range(PREAMBLE_BYTES):
        for flip in (0x01, 0x80):
            data = bytearray(encode(GOOD))
            data[place] ^= flip
            with pytest.raises(PreambleError):
                decode(bytes(data))


@given(st.binary(max_size=PREAMBLE_BYTES + 8))
def test_any_other_bytes_are_refused_and_raise_nothing_else(data: bytes) -> None:
    with pytest.raises(PreambleError):
        decode(data)


@pytest.mark.parametrize("size", [0, 1, PREAMBLE_BYTES - 1, PREAMBLE_BYTES + 1])
def test_another_length_is_refused_with_a_reason(size: int) -> None:
    with pytest.raises(PreambleError, match=f"not {size}"):
        decode(bytes(size))


@pytest.mark.parametrize("name", ["", "x" * NAME_BYTES])
def test_a_name_that_does_not_fit_is_our_bug(name: str) -> None:
    with pytest.raises(AssertionError):
        encode(Preamble(name, "alpha", "beta"))


def test_a_refusal_is_one_goodbye_frame_with_code_and_sentence() -> None:
    frame = encode_refusal("NO_SUCH_VOLUME", "This node has no volume r9.", primary=True)
    header = wire.decode_header(frame)
    payload = frame[HEADER_BYTES:]
    wire.verify(header, frame, payload)
    assert header.type is Type.GOODBYE
    assert wire.decode_body(Type.GOODBYE, payload) == {
        "code": "NO_SUCH_VOLUME",
        "sentence": "This node has no volume r9.",
        "primary": True,
    }
