"""Encoding and decoding of the link's frames, without I/O and without copying data.

A frame is a 40-byte header and a payload. docs/internals/forwarding.md specifies the format.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

from crc32c import crc32c

from nbdserver.buffers import Chunk
from nbdserver.export import ExportInfo
from nbdserver.protocol import (
    NBD_CMD_BLOCK_STATUS,
    NBD_CMD_FLAG_FUA,
    NBD_CMD_TRIM,
    NBD_CMD_WRITE,
    NBD_CMD_WRITE_ZEROES,
    PAYLOAD_BYTES_MAX,
)
from nbdserver.requests import Data, Part, Request, StatusRequest
from nbdserver.terms import ReplyStyle, Terms
from nbdserver.wire.contexts import BASE_ALLOCATION
from nbdserver.wire.validation import RequestValidator
from repl.core.forwarding.messages import Forward, Heard, Message, Reply
from repl.core.wire import PeerError
from repl.node.worker.forwarding import control
from repl.node.worker.forwarding.result import RequestResult, block_status, failure

HEADER_BYTES: Final = 40
#: The largest READ, with room for the table of its parts.
FRAME_PAYLOAD_BYTES_MAX: Final = PAYLOAD_BYTES_MAX + (1 << 20)

# The frame types. None is `R`, with which a refusal of the preamble begins.
CONTROL: Final = 1
REQUEST: Final = 2
HEARD: Final = 3
DONE: Final = 4
DATA: Final = 5
PARTS: Final = 6
STATUS: Final = 7
ERROR: Final = 8

#: In the table of a PARTS frame: the part is a hole.
_HOLE: Final = 1 << 31
_U32: Final = Struct(">I")
_HEADER_BODY: Final = Struct(">BBHIQQQI")
#: The body, and its checksum.
_HEADER: Final = Struct(">BBHIQQQII")


def changes_data(command: int) -> bool:
    """Return whether a request with this NBD command changes its range."""
    return command == NBD_CMD_WRITE or command in (NBD_CMD_WRITE_ZEROES, NBD_CMD_TRIM)


def encode(message: Message, pieces: list[Data], holds: list[Chunk]) -> None:
    """Append a frame to `pieces`, and to `holds` the references to release once it is sent."""
    if isinstance(message, Forward):
        request = message.op
        assert isinstance(request, Request)
        payload: Data = b""
        if request.payload is not None:
            payload = request.payload
            if request.chunk is not None:
                request.chunk.retain()
                holds.append(request.chunk)
        elif isinstance(request, StatusRequest):
            payload = control.encode_contexts(request.contexts)
        command, flags = request.command, request.flags
        _add(
            pieces, REQUEST, payload, message.number, request.offset, request.length, command, flags
        )
    elif isinstance(message, Reply):
        result = message.result
        if isinstance(result, RequestResult):
            _encode_result(message.number, result, pieces, holds)
        else:
            _add(pieces, DONE, b"", message.number)
    elif isinstance(message, Heard):
        _add(pieces, HEARD, b"", message.count)
    else:
        _add(pieces, CONTROL, control.encode(message), 0)


def _encode_result(
    number: int, result: RequestResult, pieces: list[Data], holds: list[Chunk]
) -> None:
    parts = result.parts
    if result.hold is not None:
        holds.append(result.hold)
    if len(parts) == 1 and not isinstance(parts[0], int):
        data: Data = parts[0]
        _add(pieces, DATA, data, number)
    elif result.error:
        at = 0 if result.at is None else result.at + 1
        _add(pieces, ERROR, result.text.encode(), number, at, 0, 0, result.error)
    elif result.statuses is not None:
        _add(pieces, STATUS, control.encode_statuses(result.statuses), number)
    else:
        sizes = [part | _HOLE if isinstance(part, int) else len(part) for part in parts]
        payload: list[Data] = [b"".join([_U32.pack(size) for size in sizes])]
        payload += [part for part in parts if not isinstance(part, int)]
        checksum = size_bytes = 0
        for piece in payload:
            checksum = crc32c(piece, checksum)
            size_bytes += len(piece)
        header = _HEADER_BODY.pack(PARTS, 0, 0, size_bytes, number, 0, len(parts), checksum)
        pieces.append(header + _U32.pack(crc32c(header)))
        pieces += payload


def _add(
    pieces: list[Data],
    kind: int,
    payload: Data,
    number: int,
    offset: int = 0,
    length: int = 0,
    command: int = 0,
    flags: int = 0,
) -> None:
    size_bytes = len(payload)
    checksum = crc32c(payload) if size_bytes else 0
    header = _HEADER_BODY.pack(kind, command, flags, size_bytes, number, offset, length, checksum)
    pieces.append(header + _U32.pack(crc32c(header)))
    if size_bytes:
        pieces.append(payload)


class Decoder:
    """The decoder for the frames of a volume of the given size."""

    def __init__(self, size_bytes: int) -> None:
        #: After `decode`: the size of the first incomplete frame, or of a header.
        self.wanted_bytes = HEADER_BYTES
        self.set_size(size_bytes)

    def set_size(self, size_bytes: int) -> None:
        """Take the volume's size."""
        self._size_bytes = size_bytes
        self._validator = RequestValidator(
            ExportInfo("", size_bytes, can_fast_zero=True),
            Terms(ReplyStyle.STRUCTURED, (BASE_ALLOCATION,)),
        )

    def decode(self, buffer: memoryview, start: int, end: int) -> tuple[list[Message], int]:
        """Decode the complete frames in `buffer[start:end]`. Raises PeerError.

        Return the messages and the offset of the first unused byte. Data stays in `buffer`.
        """
        found: list[Message] = []
        self.wanted_bytes = HEADER_BYTES
        while end - start >= HEADER_BYTES:
            kind, command, flags, size_bytes, number, offset, length, checksum, own_checksum = (
                _HEADER.unpack_from(buffer, start)
            )
            body = start + HEADER_BYTES
            if crc32c(buffer[start : body - 4]) != own_checksum:
                raise PeerError("a frame's header has a wrong checksum")
            if size_bytes > FRAME_PAYLOAD_BYTES_MAX:
                raise PeerError(f"a frame announces {size_bytes} bytes")
            if body + size_bytes > end:
                self.wanted_bytes = HEADER_BYTES + size_bytes
                break
            start = body + size_bytes
            if kind == DONE:
                found.append(Reply(number, None))
                continue
            payload = buffer[body:start]
            if size_bytes and crc32c(payload) != checksum:
                raise PeerError("a frame's payload has a wrong checksum")
            if kind == REQUEST:
                request = self._request(command, flags, offset, length, payload)
                found.append(Forward(number, request, changes_data(command), offset, length))
            elif kind == DATA:
                found.append(Reply(number, RequestResult([payload])))
            elif kind == HEARD:
                found.append(Heard(number))
            elif kind != CONTROL:
                found.append(Reply(number, _result(kind, flags, offset, length, payload)))
            elif (message := control.decode(payload, self._size_bytes)) is not None:
                found.append(message)
        return found, start

    def _request(
        self, command: int, flags: int, offset: int, length: int, payload: memoryview
    ) -> Request:
        is_plain = (
            command <= NBD_CMD_WRITE
            and flags <= NBD_CMD_FLAG_FUA
            and 0 < length <= PAYLOAD_BYTES_MAX
            and offset + length <= self._size_bytes
        )
        if not is_plain and (fault := self._validator.validate(command, flags, offset, length)):
            raise PeerError(f"an invalid request: {fault.text or 'it is empty'}")
        if command == NBD_CMD_WRITE:
            if len(payload) != length:
                raise PeerError(f"a WRITE of {length} bytes carries {len(payload)}")
            return Request(None, command, flags, b"", offset, length, payload)
        if command == NBD_CMD_BLOCK_STATUS:
            contexts = control.decode_contexts(payload)
            return StatusRequest(None, command, flags, b"", offset, length, contexts)
        return Request(None, command, flags, b"", offset, length)


def _result(kind: int, flags: int, offset: int, length: int, payload: memoryview) -> RequestResult:
    if kind == STATUS:
        return block_status(control.decode_statuses(payload))
    if kind == ERROR and flags:
        return failure(
            flags, bytes(payload).decode(errors="replace"), offset - 1 if offset else None
        )
    if kind != PARTS:
        raise PeerError(f"a frame has the unknown type {kind}, or is an error without a number")
    position = length * _U32.size
    if position > len(payload):
        raise PeerError("a READ's table of parts is incomplete")
    parts: list[Part] = []
    for (size,) in _U32.iter_unpack(payload[:position]):
        if not size & ~_HOLE:
            raise PeerError("a READ has an empty part")
        if size & _HOLE:
            parts.append(size - _HOLE)
        else:
            parts.append(payload[position : position + size])
            position += size
    if position != len(payload):
        raise PeerError("a READ's parts do not add up to its payload")
    return RequestResult(parts)
