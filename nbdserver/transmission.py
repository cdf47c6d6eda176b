"""Parsing of requests from a byte stream, sans-IO. This is the hot path.

The caller receives into `room()`, reports the byte count with `received()`, and collects the
complete requests with `take_requests()`. A payload is not copied in Python: it is a slice of the
chunk that the kernel filled.

Invalid requests never reach a backend. They are collected in `refusals`, and the caller replies to
them. Input that breaks the framing raises TransmissionViolation.

For speed there is no logging, task or f-string per request, and the parsing loop binds attributes
to locals. `ExtendedRequestReader` parses extended headers, and shares everything but that loop.

Spec: proto.md, "Transmission phase", "Request types", "Command flags".
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from nbdserver.buffers import ChunkPool
from nbdserver.errors import TransmissionViolation
from nbdserver.export import ExportInfo
from nbdserver.protocol import (
    NBD_CMD_BLOCK_STATUS,
    NBD_CMD_DISC,
    NBD_CMD_FLAG_FUA,
    NBD_CMD_READ,
    NBD_CMD_WRITE,
    NBD_REQUEST_MAGIC,
    REQUEST,
    REQUEST_BYTES,
)
from nbdserver.requests import Request, StatusRequest
from nbdserver.terms import Terms
from nbdserver.wire.receiving import ReceiveWindow
from nbdserver.wire.validation import Fault, Legality

if TYPE_CHECKING:
    from nbdserver.connection import Connection

#: The annotated return types let the compiled build use native arithmetic on the fields.
_unpack: Final[Callable[[memoryview, int], tuple[int, int, int, bytes, int, int]]] = (
    REQUEST.unpack_from
)


class RequestReader(ReceiveWindow):
    """The parser for one connection's requests with compact headers.

    Each call of `take_requests` updates these attributes:

    - `stopped_early`: a limit stopped parsing, so complete requests may remain in the buffer.
    - `stopped_by_reads`: that limit was `read_bytes_max`.
    - `taken_bytes`: the bytes that the returned requests carry or will read.
    - `taken_read_bytes`: the part of `taken_bytes` that will be read.
    - `refusals`: requests that the caller must reply to and then clear from the list. A valid
      request that needs no work is listed here too, with error 0.
    """

    __slots__ = (
        "_connection",
        "_contexts",
        "_fast_command_max",
        "_legality",
        "_payload_bytes_max",
        "_refused",
        "_size_bytes",
        "disconnect_asked",
        "refusals",
        "stopped_by_reads",
        "stopped_early",
        "taken_bytes",
        "taken_read_bytes",
    )

    def __init__(
        self,
        export: ExportInfo,
        pool: ChunkPool,
        connection: Connection | None = None,
        terms: Terms | None = None,
        header_bytes: int = REQUEST_BYTES,
    ) -> None:
        super().__init__(pool, header_bytes)
        terms = terms or Terms()
        self._connection = connection
        self._legality = Legality(export, terms)
        self._contexts = terms.context_ids()
        self._size_bytes = export.size_bytes
        self._payload_bytes_max = export.maximum_block_bytes
        # Commands up to this number need no validation beyond the fast path's range check.
        self._fast_command_max = NBD_CMD_READ if export.read_only else NBD_CMD_WRITE
        if export.minimum_block_bytes > 1:
            self._fast_command_max = -1
        self._refused: tuple[Request, Fault] | None = None
        self.refusals: list[tuple[Request, Fault]] = []
        self.taken_bytes = 0
        self.taken_read_bytes = 0
        self.stopped_early = self.stopped_by_reads = False
        self.disconnect_asked = False

    def take_requests(self, count_max: int, bytes_max: int, read_bytes_max: int) -> list[Request]:
        """Return the complete requests in order, as far as the three limits allow.

        `count_max` limits the number of requests taken or refused. `bytes_max` limits the bytes
        that they carry or will read, and `read_bytes_max` the bytes that they will read. Each WRITE
        holds a reference to its chunk until it is replied to.

        Raises TransmissionViolation.
        """
        requests: list[Request] = []
        self.stopped_early, self.taken_bytes, self.taken_read_bytes = False, 0, 0
        self.stopped_by_reads = False
        chunk = self._chunk
        if chunk is None or (self._skip_bytes and not self._skip_refused()):
            return requests
        view, position, end = chunk.view, self._start, self._end
        size, longest = self._size_bytes, self._payload_bytes_max
        fast_command_max = self._fast_command_max
        connection = self._connection
        bytes_left, read_bytes_left = bytes_max, read_bytes_max
        wanted = self._wanted_bytes if position == end else REQUEST_BYTES
        while end - position >= REQUEST_BYTES:
            magic, flags, command, cookie, offset, length = _unpack(view, position)
            if not (
                command <= fast_command_max
                and flags <= NBD_CMD_FLAG_FUA
                and 0 < length <= longest
                and offset + length <= size
                and magic == NBD_REQUEST_MAGIC
            ):
                if magic != NBD_REQUEST_MAGIC:
                    self._reject(f"request magic 0x{magic:08x} is wrong", bool(requests))
                    break
                if self._turn_is_full(len(requests), count_max):
                    break
                self._start = position
                # Only a WRITE has a payload, regardless of the length field of other commands.
                payload_bytes = length if command == NBD_CMD_WRITE else 0
                if self._settled_here(command, flags, cookie, offset, length, payload_bytes):
                    position = self._start
                    continue
            if len(requests) >= count_max:
                self.stopped_early = True
                break
            if command == NBD_CMD_WRITE:
                body = position + REQUEST_BYTES
                wanted = REQUEST_BYTES + length
                if length > bytes_left or end - body < length:
                    self.stopped_early = length > bytes_left
                    break
                bytes_left -= length
                position = body + length
                chunk.holders += 1
                payload = view[body:position]
                write = Request(connection, command, flags, cookie, offset, length, payload, chunk)
                requests.append(write)
                continue
            wanted = REQUEST_BYTES
            if command == NBD_CMD_READ:
                if length > bytes_left or length > read_bytes_left:
                    self.stopped_early, self.stopped_by_reads = True, length <= bytes_left
                    break
                bytes_left -= length
                read_bytes_left -= length
            position += REQUEST_BYTES
            if command == NBD_CMD_BLOCK_STATUS:
                requests.append(self._status(flags, cookie, offset, length))
                continue
            requests.append(Request(connection, command, flags, cookie, offset, length))
        self.taken_bytes = bytes_max - bytes_left
        self.taken_read_bytes = read_bytes_max - read_bytes_left
        self._rest_at(position, wanted)
        return requests

    def _status(self, flags: int, cookie: bytes, offset: int, length: int) -> StatusRequest:
        connection, contexts = self._connection, self._contexts
        return StatusRequest(
            connection, NBD_CMD_BLOCK_STATUS, flags, cookie, offset, length, contexts
        )

    def _reject(self, violation: str, after_others: bool) -> None:
        """Raise TransmissionViolation, or defer it if valid requests precede the violation.

        Those requests are returned and executed first, and the next `take_requests` meets the
        violation again. Raising at once would drop them and leak their chunk references.
        """
        if not after_others:
            raise TransmissionViolation(violation)
        self.stopped_early = True

    def _turn_is_full(self, taken: int, count_max: int) -> bool:
        """Return whether this turn has taken or refused `count_max` requests, and if so stop it.

        Refusals count because each costs more time than an accepted request, and other clients wait
        meanwhile.
        """
        if taken + len(self.refusals) < count_max:
            return False
        self.stopped_early = True
        return True

    def _settled_here(
        self,
        command: int,
        flags: int,
        cookie: bytes,
        offset: int,
        length: int,
        payload_bytes: int,
    ) -> bool:
        """Handle the request at `_start` if it needs no backend, and return whether it was handled.

        This covers DISC, invalid requests and empty requests. `_start` moves past a handled one.
        """
        if command == NBD_CMD_DISC:
            self.disconnect_asked = True
            self._start = self._end
            return True
        fault = self._legality.judge(command, flags, offset, length)
        if fault is None:
            return False
        request = Request(self._connection, command, flags, cookie, offset, length)
        self._refuse(request, fault, payload_bytes)
        return True

    def _refuse(self, request: Request, fault: Fault, payload_bytes: int) -> None:
        """Refuse the request at `_start`. The refusal is recorded once its payload is skipped."""
        self._start += self._header_bytes
        self._refused = request, fault
        self._skip_bytes = payload_bytes
        self._skip_refused()

    def _skip_refused(self) -> bool:
        """Skip a refused request's payload. At its end, record the refusal and return True."""
        if not self._skip():
            return False
        assert self._refused is not None
        self.refusals.append(self._refused)
        self._refused = None
        return True
