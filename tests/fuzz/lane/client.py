"""An NBD client of a data path in this process, for all three reply styles."""

from __future__ import annotations

import itertools
import socket
import struct
from dataclasses import dataclass, field
from typing import Final

from nbdserver import protocol as nbd
from nbdserver.connection import Connection
from nbdserver.terms import ReplyStyle
from tests.fuzz.inputs import claim
from tests.fuzz.lane.socket_end import Session, SocketEnd
from tests.nbdserver.raw_client import Chunk, chunks, request

_SIMPLE_MAGIC: Final = b"\x67\x44\x66\x98"
_STRUCTURED_MAGIC: Final = b"\x66\x8e\x33\xef"
_EXTENDED_REQUEST: Final = struct.Struct(">IHHQQQ")
_DATA_CHUNK: Final = 1
_HOLE_CHUNK: Final = 2
_ERROR_CHUNK: Final = 1 << 15
#: An entry of `Exchange.chunks`. With extended headers it would have an offset.
_BARE_STRUCTURED_SUCCESS: Final = (nbd.NBD_REPLY_FLAG_DONE, nbd.NBD_REPLY_TYPE_NONE, None, b"")


@dataclass(frozen=True)
class Request:
    """A request, valid or not."""

    command: int
    offset: int = 0
    length: int = 0
    flags: int = 0
    payload: bytes = field(default=b"", repr=False)

    def encoded(self, style: ReplyStyle, cookie: int) -> bytes:
        """Return its bytes."""
        if style is not ReplyStyle.EXTENDED:
            return request(self.command, self.offset, self.length, self.payload, self.flags, cookie)
        # libnbd sets this flag for a write, and QEMU does not.
        flags = self.flags | (nbd.NBD_CMD_FLAG_PAYLOAD_LEN if self.payload and cookie % 2 else 0)
        fields = (flags, self.command, cookie, self.offset, self.length)
        return _EXTENDED_REQUEST.pack(nbd.NBD_EXTENDED_REQUEST_MAGIC, *fields) + self.payload


def read(offset: int, length: int = 4096) -> Request:
    return Request(nbd.NBD_CMD_READ, offset, length)


def write(offset: int, payload: bytes, flags: int = 0) -> Request:
    return Request(nbd.NBD_CMD_WRITE, offset, len(payload), flags, payload)


FLUSH: Final = Request(nbd.NBD_CMD_FLUSH)


@dataclass
class Exchange:
    """A request, and as much of its reply as has arrived."""

    request: Request
    is_answered: bool = False
    error: int = 0
    data: bytearray = field(default_factory=bytearray, repr=False)
    #: Of each chunk: its flags, its type, the offset in its header, and its payload without data.
    chunks: list[tuple[int, int, int | None, bytes]] = field(default_factory=list)

    @property
    def has_succeeded(self) -> bool:
        return self.is_answered and not self.error

    def take(self, chunk: Chunk) -> None:
        """Add a chunk of the reply."""
        kept = chunk.payload
        if chunk.type in (_DATA_CHUNK, _HOLE_CHUNK):
            offset = int.from_bytes(chunk.payload[:8], "big")
            claim(offset == self.request.offset + len(self.data), f"a gap in {self}")
            rest = chunk.payload[8:]
            self.data += rest if chunk.type == _DATA_CHUNK else bytes(int.from_bytes(rest, "big"))
            kept = chunk.payload[:8]
        elif chunk.type & _ERROR_CHUNK:
            self.error = chunk.error()[0]
        self.chunks.append((chunk.flags, chunk.type, chunk.offset, kept))
        self.is_answered = chunk.done


class Client:
    """The other end of `connection`."""

    def __init__(
        self, sock: socket.socket, connection: Connection, seed: int, tls: Session | None
    ) -> None:
        self.connection = connection
        self.style = connection.reply_style
        self.end = SocketEnd(sock, seed, self._parse, tls)
        self._cookies = itertools.count(0xFEDC << 48)
        self.waiting: dict[int, Exchange] = {}

    @property
    def is_done(self) -> bool:
        """Whether no further reply can be expected."""
        return not self.waiting or self.end.has_ended

    def ask(self, asked: Request, *, cuts: bool = True) -> Exchange:
        """Send a request."""
        cookie = next(self._cookies)
        self.waiting[cookie] = Exchange(asked)
        self.end.send(asked.encoded(self.style, cookie), cuts=cuts)
        return self.waiting[cookie]

    def _parse(self) -> None:
        received = self.end.received
        while len(received) >= 16:
            cookie = int.from_bytes(received[8:16], "big")
            claim(cookie in self.waiting, f"a reply to no request: {received[:32].hex()}")
            exchange = self.waiting[cookie]
            is_simple = received.startswith(_SIMPLE_MAGIC)
            size_bytes = (_take_simple if is_simple else _take_chunk)(received, exchange)
            if not size_bytes:
                return
            del received[:size_bytes]
            if exchange.is_answered:
                del self.waiting[cookie]
                _forget_form_of_success(exchange)


def _forget_form_of_success(exchange: Exchange) -> None:
    """Make a structured success without data look like a simple reply.

    NBD allows both. The server picks the structured one if it has sent a reply's first byte early
    to probe a half-closed connection, and that depends on timing.
    """
    is_read = exchange.request.command == nbd.NBD_CMD_READ
    if not is_read and exchange.chunks == [_BARE_STRUCTURED_SUCCESS]:
        exchange.chunks = []


def _take_simple(received: bytearray, exchange: Exchange) -> int:
    """Take a simple reply if it is whole. Return its size, or 0."""
    error = int.from_bytes(received[4:8], "big")
    has_data = exchange.request.command == nbd.NBD_CMD_READ and not error
    size_bytes = 16 + (exchange.request.length if has_data else 0)
    if len(received) < size_bytes:
        return 0
    exchange.error = error
    exchange.data = received[16:size_bytes]
    exchange.is_answered = True
    return size_bytes


def _take_chunk(received: bytearray, exchange: Exchange) -> int:
    """Take a chunk if it is whole. Return its size, or 0."""
    start, end = (16, 20) if received.startswith(_STRUCTURED_MAGIC) else (24, 32)
    size_bytes = end + int.from_bytes(received[start:end], "big")
    if len(received) < size_bytes:
        return 0
    exchange.take(*chunks(bytes(received[:size_bytes])))
    return size_bytes
