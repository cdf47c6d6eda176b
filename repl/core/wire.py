"""Encoding and decoding of peer frames, with version, checksum and length checks.

Every frame is a 48-byte header and a payload of at most `PAYLOAD_BYTES_MAX`. Data frames carry raw
blocks, which this module never copies. Control frames carry one JSON object.
docs/internals/peer-protocol.md specifies the format. These are pure functions; the sockets are in
`repl.link`.
"""

from __future__ import annotations

import enum
import json
import struct
from typing import Any, Final, NamedTuple

from crc32c import crc32c

try:
    import repl.core._wire as _in_c
except ImportError:  # an installation without the C modules
    _in_c = None

MAGIC: Final = b"RF"
VERSION: Final = 1
#: The payload limit, for both sender and receiver.
PAYLOAD_BYTES_MAX = 256 << 10
#: A longer range of zeroes is sent as several frames, so that acknowledgements show progress.
ZERO_BYTES_MAX = 64 << 20
#: On ZERO and RESYNC_ZERO frames: the receiver may deallocate the range (punch a hole).
FLAG_PUNCH = 1
#: On ZERO frames: the range was a hole on the sender, so a replica in sync does not change.
FLAG_HOLE = 2
#: On PINNED frames: a write of an earlier connection has yet to reach the sender's disk.
FLAG_UNLOGGED = 4
#: On WRITE and ZERO frames: the sender's local write waits for the receipt.
FLAG_RECEIPT: Final = 8
HEADER: Final = struct.Struct(">2sBBIQQQQII")
HEADER_BYTES: Final = 48
assert HEADER.size == HEADER_BYTES
_UNCHECKED_BYTES = HEADER_BYTES - 4
_pack_checksum: Final = struct.Struct(">I").pack
_pack_header_body: Final = struct.Struct(">2sBBIQQQQI").pack
DIGEST_BYTES = 16
#: A verified frame: (type, seq, offset, length, generation, flags, payload).
Frame = tuple["Type", int, int, int, int, int, object]
#: Identifiers and counters on the wire are positive and fit a signed 64-bit number.
NUMBER_MAX = (1 << 63) - 1


class PeerError(Exception):
    """A protocol violation by the peer. The caller drops the connection; the message says why."""


class Type(enum.IntEnum):
    """Frame types: handshake and control below 16, the data stream and split-brain from 16.

    The number does not decide whether a frame is processed in stream order; `route` does.
    """

    HELLO = 1
    DECISION = 2
    MAP = 3
    START = 4
    READY = 5
    PROMOTE_ASK = 6
    PROMOTE_ANSWER = 7
    LEAVE = 8
    LEAVE_STORED = 9
    GOODBYE = 10
    STATUS = 11
    PING = 12
    PONG = 13
    GENERATION_STORED = 14
    ACK = 15
    WRITE = 16
    ZERO = 17
    RESYNC_WRITE = 18
    RESYNC_ZERO = 19
    DIGEST = 20
    DIFFERENT = 21
    SYNC = 22
    GENERATION = 23
    SETTLED = 24
    CLEAR_INTENTS = 25
    FORK = 26
    RESOLVE_ASK = 27
    RESOLVE_ANSWER = 28
    DISCARD = 29
    DISCARDED = 30
    GROW = 31
    GROW_ANSWER = 32
    RESIZED = 33
    VERIFY_STATE = 35
    VERIFY_ASK = 36
    VERIFY_ANSWER = 37
    VERIFY_CANCEL = 38
    PINNED = 39
    SNAPSHOTS = 40
    CUT = 41
    CUT_ANSWER = 42
    SNAPSHOT_ASK = 43
    SNAPSHOT_DATA = 44
    RETIRE = 48
    RETIRE_STORED = 49
    LEVEL = 50
    LEVEL_STORED = 51


#: The frames whose payload is a JSON object.
JSON_TYPES: Final = frozenset(
    {
        Type.HELLO,
        Type.DECISION,
        Type.START,
        Type.READY,
        Type.PROMOTE_ASK,
        Type.PROMOTE_ANSWER,
        Type.LEAVE,
        Type.GOODBYE,
        Type.STATUS,
        Type.GENERATION,
        Type.FORK,
        Type.RESOLVE_ASK,
        Type.RESOLVE_ANSWER,
        Type.GROW,
        Type.GROW_ANSWER,
        Type.VERIFY_STATE,
        Type.SNAPSHOTS,
        Type.CUT,
        Type.LEVEL,
        Type.CUT_ANSWER,
        Type.SNAPSHOT_ASK,
    }
)
_WRITE: Final = Type.WRITE
_ACK: Final = Type.ACK
_TYPES: Final = {int(kind): kind for kind in Type}
#: In `_DATA_TYPES` the payload is `length` bytes of data. `_BARE_TYPES` have no payload.
_DATA_TYPES = frozenset({Type.WRITE, Type.RESYNC_WRITE})
_BARE_TYPES = frozenset(
    {
        Type.LEAVE_STORED,
        Type.PING,
        Type.PONG,
        Type.GENERATION_STORED,
        Type.ACK,
        Type.ZERO,
        Type.RESYNC_ZERO,
        Type.SYNC,
        Type.SETTLED,
        Type.CLEAR_INTENTS,
        Type.DISCARD,
        Type.DISCARDED,
        Type.RESIZED,
        Type.VERIFY_CANCEL,
        Type.PINNED,
        Type.RETIRE,
        Type.RETIRE_STORED,
        Type.LEVEL_STORED,
    }
)


#: For `_wire.c`, by a type's number: the type, and whether it is unknown, bare, data or any other.
_TYPE_TABLE: Final[tuple[Type | None, ...]] = tuple(map(_TYPES.get, range(256)))
_RULE_TABLE: Final = bytes(
    0 if each is None else 1 if each in _BARE_TYPES else 2 if each in _DATA_TYPES else 3
    for each in _TYPE_TABLE
)
_encode_in_c: Final[Any] = _in_c and _in_c.encode
_decode_in_c: Final[Any] = _in_c and _in_c.decode


class Header(NamedTuple):
    """A decoded frame header. What `offset` and `length` mean depends on the type."""

    type: Type
    payload_bytes: int
    seq: int
    offset: int
    length: int
    generation: int
    flags: int
    checksum: int


def encode_header(
    kind: int,
    payload: bytes | bytearray | memoryview,
    seq: int = 0,
    offset: int = 0,
    length: int = 0,
    generation: int = 0,
    flags: int = 0,
) -> bytes:
    """Return the 48 bytes that go before `payload`; the checksum covers both."""
    if _encode_in_c is not None:
        header: bytes = _encode_in_c(kind, payload, seq, offset, length, generation, flags)
        return header
    body = _pack_header_body(
        MAGIC, VERSION, kind, len(payload), seq, offset, length, generation, flags
    )
    checksum = crc32c(body)
    if payload:
        checksum = crc32c(payload, checksum)
    return body + _pack_checksum(checksum)


def decode_header(buffer: bytes | bytearray | memoryview, start: int = 0) -> Header:
    """Parse a header and check its bounds, or raise `PeerError`. `verify` checks the checksum."""
    magic, version, kind, payload_bytes, seq, offset, length, generation, flags, checksum = (
        HEADER.unpack_from(buffer, start)
    )
    if magic != MAGIC:
        raise PeerError("a frame does not begin with the frame magic")
    if version != VERSION:
        raise PeerError(f"a frame has version {version}, this node speaks {VERSION}")
    known = _TYPES.get(kind)
    if known is None:
        raise PeerError(f"a frame has the unknown type {kind}")
    if payload_bytes > PAYLOAD_BYTES_MAX:
        raise PeerError(
            f"a frame announces {payload_bytes} bytes, the limit is {PAYLOAD_BYTES_MAX}"
        )
    if known in _DATA_TYPES:
        fits = payload_bytes == length
    else:
        fits = not payload_bytes or known not in _BARE_TYPES
    if not fits:
        # Reject it now. With a corrupt length, the reader would wait for the payload until a
        # timeout.
        raise PeerError(f"a {known.name} frame announces {payload_bytes} bytes, which cannot be")
    return Header(known, payload_bytes, seq, offset, length, generation, flags, checksum)


def verify(
    header: Header,
    buffer: bytes | bytearray | memoryview,
    payload: bytes | memoryview,
    start: int = 0,
) -> None:
    """Raise `PeerError` unless the checksum matches the header (at `start`) and the payload."""
    checksum = crc32c(memoryview(buffer)[start : start + _UNCHECKED_BYTES])
    if header.payload_bytes:
        checksum = crc32c(payload, checksum)
    if checksum != header.checksum:
        raise PeerError(f"a {header.type.name} frame's checksum is wrong")


def decode_frames(buffer: memoryview, start: int, end: int) -> tuple[list[Frame], int]:
    """Decode and verify the complete frames in `buffer[start:end]`.

    Return the frames and the offset of the first unconsumed byte. Payloads are slices of `buffer`.
    Raises `PeerError` for a damaged frame.
    """
    frames: list[Frame] = []
    if _decode_in_c is not None:  # it leaves only a frame that is incomplete or damaged
        start = _decode_in_c(
            buffer, start, end, PAYLOAD_BYTES_MAX, _TYPE_TABLE, _RULE_TABLE, frames
        )
    write, ack = _WRITE, _ACK
    while end - start >= HEADER_BYTES:
        magic, version, kind, payload_bytes, seq, offset, length, generation, flags, checksum = (
            HEADER.unpack_from(buffer, start)
        )
        known = write
        # Fast path for WRITE and ACK, which every write needs. `decode_header` checks the rest.
        if magic != MAGIC or version != VERSION:
            known = decode_header(buffer, start).type
        elif kind == ack and not payload_bytes:
            known = ack
        elif kind != write or not payload_bytes == length <= PAYLOAD_BYTES_MAX:
            known = decode_header(buffer, start).type
        body = start + HEADER_BYTES
        stop = body + payload_bytes
        if stop > end:
            break
        payload = buffer[body:stop]
        found = crc32c(buffer[start : body - 4])
        if payload_bytes:
            found = crc32c(payload, found)
        if found != checksum:
            raise PeerError(f"a {known.name} frame's checksum is wrong")
        frames.append((known, seq, offset, length, generation, flags, payload))
        start = stop
    return frames, start


def encode_control(kind: Type, body: dict[str, Any], generation: int = 0) -> bytes:
    """Return a whole control frame with a JSON body."""
    payload = encode_body(body)
    return encode_header(kind, payload, generation=generation) + payload


def encode_body(body: dict[str, Any]) -> bytes:
    """Return a control frame's payload. An oversized body is a bug in this node, and asserts."""
    payload = json.dumps(body, separators=(",", ":")).encode()
    assert len(payload) <= PAYLOAD_BYTES_MAX, len(payload)
    return payload


def decode_body(kind: Type, payload: bytes | memoryview) -> dict[str, Any]:
    """Parse a control frame's payload into an object, or raise `PeerError`."""
    assert kind in JSON_TYPES, kind
    try:
        body = json.loads(bytes(payload))
    except (ValueError, RecursionError) as error:
        raise PeerError(f"a {kind.name} frame's body is not JSON: {error}") from None
    if not isinstance(body, dict):
        raise PeerError(f"a {kind.name} frame's body is not an object")
    return body


def _writable(text: str) -> bool:
    """Return whether a text can be written to a log, that is, has no lone surrogate."""
    return not any(0xD800 <= ord(letter) < 0xE000 for letter in text)


class Fields:
    """Typed access to a control frame's fields. A missing or invalid one raises `PeerError`."""

    __slots__ = ("_body", "_kind")

    def __init__(self, kind: str, body: dict[str, Any]) -> None:
        self._kind = kind
        self._body = body

    def has(self, name: str) -> bool:
        """Return whether the field is present. Use it for fields that older versions omit."""
        return name in self._body

    def number(self, name: str) -> int:
        """Return an integer from 0 to 2**63 - 1."""
        value = self._body.get(name)
        if type(value) is not int or not 0 <= value <= NUMBER_MAX:
            raise self._wrong(name, "a whole number")
        return value

    def flag(self, name: str) -> bool:
        """Return a boolean."""
        value = self._body.get(name)
        if type(value) is not bool:
            raise self._wrong(name, "true or false")
        return value

    def text(self, name: str, longest: int = 500) -> str:
        """Return a string of at most `longest` characters."""
        value = self._body.get(name)
        if not isinstance(value, str) or len(value) > longest or not _writable(value):
            raise self._wrong(name, f"a text of at most {longest} characters")
        return value

    def numbers(self, name: str, most: int = 4096) -> tuple[int, ...]:
        """Return a list of at most `most` integers, each from 0 to 2**63 - 1."""
        value = self._body.get(name)
        if (
            not isinstance(value, list)
            or len(value) > most
            or not all(type(item) is int and 0 <= item <= NUMBER_MAX for item in value)
        ):
            raise self._wrong(name, f"a list of at most {most} whole numbers")
        return tuple(value)

    def texts(self, name: str, most: int, longest: int) -> tuple[str, ...]:
        """Return a list of at most `most` strings of at most `longest` characters."""
        value = self._body.get(name)
        if (
            not isinstance(value, list)
            or len(value) > most
            or not all(isinstance(item, str) and len(item) <= longest for item in value)
            or not all(_writable(item) for item in value)
        ):
            raise self._wrong(name, f"a list of at most {most} texts")
        return tuple(value)

    def objects(self, name: str, most: int = 4096) -> list[Fields]:
        """Return a list of at most `most` objects."""
        value = self._body.get(name)
        if (
            not isinstance(value, list)
            or len(value) > most
            or not all(isinstance(item, dict) for item in value)
        ):
            raise self._wrong(name, f"a list of at most {most} objects")
        return [Fields(f"{self._kind}.{name}", item) for item in value]

    def _wrong(self, name: str, wanted: str) -> PeerError:
        return PeerError(f"{self._kind}: the field {name!r} is missing or not {wanted}")
