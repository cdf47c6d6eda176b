"""The frames' codec gives the same results in C as in Python, also for damaged input."""

import functools
import importlib.util
import sys
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import repl.core
from repl.core import _wire
from repl.core.wire import HEADER_BYTES, Type

NUMBERS = st.integers(0, 9) | st.integers(0, (1 << 64) - 1)


@functools.cache
def wire(*, in_c):
    module = _wire if in_c else None
    with (
        mock.patch.dict(sys.modules, {"repl.core._wire": module}),
        mock.patch.object(repl.core, "_wire", module, create=True),
    ):
        spec = importlib.util.spec_from_file_location("wire", repl.core.wire.__file__)
        made = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(made)
    assert (made._decode_in_c is not None) == in_c
    made.PAYLOAD_BYTES_MAX = 60
    return made


@st.composite
def frames(draw):
    kind = draw(st.sampled_from([Type.WRITE, Type.ACK, *Type]) | st.integers(0, 255))
    payload = draw(st.just(b"") | st.binary(max_size=64))
    length = draw(st.just(len(payload)) | NUMBERS)
    flags = draw(st.integers(0, (1 << 32) - 1))
    return kind, payload, draw(NUMBERS), draw(NUMBERS), length, draw(NUMBERS), flags


def decoded(module, data, start):
    try:
        found, rest = module.decode_frames(memoryview(data + b"RF\1" * 20), start, len(data))
    except module.PeerError as error:
        return str(error)
    return [(each[0].name, *each[1:6], bytes(each[6])) for each in found], rest


@settings(max_examples=300, deadline=None)
@given(st.lists(frames(), max_size=4), st.binary(max_size=3), st.data())
def test_both_versions_encode_and_decode_alike(given_frames, before, more):
    python, c, data = wire(in_c=False), wire(in_c=True), bytearray(before)
    for frame in given_frames:
        assert c.encode_header(*frame) == python.encode_header(*frame)
        data += c.encode_header(*frame) + frame[1]
    if data and more.draw(st.booleans()):
        data[more.draw(st.integers(0, len(data) - 1))] ^= 1 << more.draw(st.integers(0, 7))
    del data[max(len(before), len(data) - more.draw(st.just(0) | st.integers(0, 70))) :]
    assert decoded(c, data, len(before)) == decoded(python, data, len(before))


def test_the_decoder_in_c_takes_every_valid_frame_and_no_bit_may_differ():
    c = wire(in_c=True)
    frame = c.encode_header(Type.WRITE, b"data", 1, 2, 4, 5, 6) + b"data"
    arguments = 60, c._TYPE_TABLE, c._RULE_TABLE
    stream = memoryview(frame + c.encode_header(Type.SYNC, b"") + c.encode_control(Type.HELLO, {}))
    assert _wire.decode(stream, 0, len(stream), *arguments, []) == len(stream)
    for bit in range(8 * len(frame)):
        damaged = bytearray(frame)
        damaged[bit // 8] ^= 1 << bit % 8
        assert not _wire.decode(memoryview(damaged), 0, len(frame), *arguments, [])


@pytest.mark.parametrize(("start", "end"), [(-1, 0), (0, -1), (0, HEADER_BYTES + 1)])
def test_the_decoder_in_c_reads_nothing_outside_its_buffer(start, end):
    with pytest.raises(ValueError, match="inside the buffer"):
        wire(in_c=True).decode_frames(memoryview(bytes(HEADER_BYTES)), start, end)


@pytest.mark.parametrize(
    "frame", [(256, b""), (1, b"", -1), (1, b"", 1 << 64), (1, b"", 0, 0, 0, 0, 1 << 32)]
)
def test_the_encoder_in_c_cuts_no_number_short(frame):
    with pytest.raises(OverflowError):
        wire(in_c=True).encode_header(*frame)
