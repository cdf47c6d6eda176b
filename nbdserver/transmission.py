"""Parsing of requests from a byte stream, sans-IO. This is the hot path.

The caller receives into `room()`, reports the byte count with `received()`, and collects the
complete requests with `take_requests()`. A payload is not copied in Python: it is a slice of the
chunk that the kernel filled.

Invalid requests never reach a backend. They are collected in `refusals`, and the caller replies to
them. Input that breaks the framing raises TransmissionViolation.

For speed there is no logging, task or f-string per request, and the parsing loop binds attributes
to locals. `ReceiveWindow` manages the buffer, and `RequestReader` parses compact headers.
`ExtendedRequestReader` parses extended headers, and shares everything but the parsing loop.

Spec: proto.md, "Transmission phase", "Request types", "Command flags"; its branch
extension-ext-header, "Extended request message".
"""

from __future__ import annotations

from typing import Final

from nbdserver.buffers import CHUNK_BYTES, Chunk, ChunkPool
from nbdserver.errors import TransmissionViolation
from nbdserver.export import ExportInfo
from nbdserver.protocol import (
    EXTENDED_REQUEST,
    EXTENDED_REQUEST_BYTES,
    NBD_CMD_BLOCK_STATUS,
    NBD_CMD_DISC,
    NBD_CMD_FLAG_FUA,
    NBD_CMD_FLAG_PAYLOAD_LEN,
    NBD_CMD_READ,
    NBD_CMD_WRITE,
    NBD_EINVAL,
    NBD_EXTENDED_REQUEST_MAGIC,
    NBD_REQUEST_MAGIC,
    REQUEST,
    REQUEST_BYTES,
    U32,
    U64,
)
from nbdserver.requests import Request, Responder, StatusRequest
from nbdserver.terms import Terms
from nbdserver.wire.validation import COMMAND_NAMES, Fault, RequestValidator

# With less free space than this, the system call would dominate the cost of a receive, so the next
# chunk is started.
ROOM_BYTES_MIN: Final = 32 << 10
# For requests of at least this size, it pays to end a receive at a request boundary, so that the
# next request does not straddle the end of the chunk.
LARGE_REQUEST_BYTES: Final = 64 << 10
# At a request boundary, the next request is assumed to be as large as the last one, up to this
# size.
EXPECTED_REQUEST_BYTES_MAX: Final = 4 << 20
# A request of at least this size has a chunk to itself. It is placed so that its payload begins on
# a page, where a disk can take it without a copy.
ALIGNED_REQUEST_BYTES_MIN: Final = 512 << 10
_PAGE_BYTES: Final = 4096


class ReceiveWindow:
    """The received but unparsed bytes of one connection, from `_start` to `_end` in `_chunk`.

    The kernel receives directly into chunks, and payloads are slices of them. Python copies only
    the received part of a request that would straddle the end of a chunk, and copies it once.

    `_wanted_bytes` is the length of the request at `_start`, or at a request boundary the expected
    length of the next one. `_skip_bytes` is the number of incoming bytes to discard. `header_bytes`
    is the minimum size of a request.
    """

    __slots__ = (
        "_chunk",
        "_end",
        "_header_bytes",
        "_pool",
        "_skip_bytes",
        "_start",
        "_wanted_bytes",
    )

    def __init__(self, pool: ChunkPool, header_bytes: int) -> None:
        self._pool = pool
        self._header_bytes = header_bytes
        self._chunk: Chunk | None = None
        self._start = 0
        self._end = 0
        self._wanted_bytes = header_bytes
        self._skip_bytes = 0
        pool.on_shortage = self._release_unused
        pool.on_idle = self._release_empty

    @property
    def in_mid_request(self) -> bool:
        """True if the bytes received so far end inside a request."""
        return self._start != self._end or self._skip_bytes > 0

    @property
    def waits_for_large_payload(self) -> bool:
        """True while a chunk larger than `CHUNK_BYTES` is held for an incomplete payload."""
        return (
            self._start != self._end
            and self._chunk is not None
            and self._chunk.capacity > CHUNK_BYTES
        )

    def room(self) -> memoryview | None:
        """Return a non-empty buffer to receive into, or None if the pool's limits allow none.

        If a limit has left complete requests unparsed, take those before calling this.
        """
        view, start, end = self.room_in_chunk()
        return None if view is None else view[start:end]

    def room_in_chunk(self) -> tuple[memoryview | None, int, int]:
        """Return `room` as a whole chunk and a range in it, which saves the slice."""
        chunk, wanted = self._chunk, self._wanted_bytes
        if chunk is None or not self._fits(chunk, wanted):
            chunk = self._make_space(chunk, wanted)
            if chunk is None:
                return None, 0, 0
        start, end = self._start, self._end
        # Cap the receive so that the unparsed bytes either fit into an ordinary chunk, or are a
        # single request that fits into this one. `_release_unused` relies on that to move them when
        # other clients need memory.
        limit = start + (CHUNK_BYTES if start == end else max(wanted, CHUNK_BYTES))
        if wanted >= LARGE_REQUEST_BYTES and start + 2 * wanted > chunk.capacity:
            # A second request of this size would straddle the end of the chunk and need copying.
            limit = min(limit, start + wanted)
        return chunk.view, end, min(limit, chunk.capacity)

    def received(self, count_bytes: int) -> None:
        """Record that `count_bytes` were received into the start of the last `room()`."""
        self._end += count_bytes

    def close(self) -> None:
        """Release the current chunk and discard all unparsed input."""
        self._release_chunk()
        self._skip_bytes = 0

    def _release_chunk(self) -> None:
        """Release the window's reference to the chunk. Requests in it keep their own references."""
        chunk, self._chunk = self._chunk, None
        self._start = self._end = 0
        if chunk is not None:
            chunk.release()

    def _release_empty(self) -> None:
        """Release the chunk, unless it has unparsed input."""
        if self._start == self._end:
            self._wanted_bytes = self._header_bytes
            self._release_chunk()

    def _release_unused(self) -> None:
        """Release a chunk that is charged to the shared budget, because other clients need memory.

        The chunk is kept if a parsed request still refers to it, or if it is receiving a large
        request that fits into it. A partial request that needs only an ordinary chunk, or a larger
        chunk than this one, is moved to a chunk that is not charged to the budget.
        """
        chunk = self._chunk
        if chunk is None or not chunk.charged_bytes or chunk.holders != 1:
            return
        start, end = self._start, self._end
        pending = end - start
        if not pending:
            self._wanted_bytes = self._header_bytes
            self._release_chunk()
        elif pending <= CHUNK_BYTES and not CHUNK_BYTES < self._wanted_bytes <= chunk.capacity:
            fresh = self._pool.exchange(chunk)
            if fresh is not None:
                fresh.view[:pending] = chunk.view[start:end]
                self._chunk, self._start, self._end = fresh, 0, pending

    def _fits(self, chunk: Chunk, wanted: int) -> bool:
        if self._start == self._end and chunk.holders == 1:
            # All received requests are parsed and replied to, so reuse the chunk from its start.
            self._start = self._end = self._first_position(wanted, chunk.capacity)
        capacity = chunk.capacity
        if self._start + wanted > capacity:
            return False
        if capacity - self._end >= ROOM_BYTES_MIN:
            return True
        return self._start != self._end and wanted > ROOM_BYTES_MIN

    def _make_space(self, chunk: Chunk | None, wanted: int) -> Chunk | None:
        """Move the incomplete request, if any, to a place where `wanted` bytes fit.

        Returns the chunk to receive into, or None if the pool's limits allow none.
        """
        start, end = self._start, self._end
        pending = end - start
        if chunk is not None:
            if chunk.holders == 1 and wanted <= chunk.capacity:
                # No request refers to this chunk, so reuse it. The two slices may overlap.
                first = self._first_position(max(wanted, pending), chunk.capacity)
                chunk.view[first : first + pending] = chunk.view[start:end]
                self._start, self._end = first, first + pending
                return chunk
            if not pending:
                # Release the chunk first: it may be the only one that the pool can hand out.
                self._release_chunk()
                chunk = None
        padding = _PAGE_BYTES - self._header_bytes if wanted > CHUNK_BYTES else 0
        fresh = self._pool.take(wanted + padding)
        if fresh is None and not pending:
            # `wanted` is only a prediction here. The next request may fit into a smaller chunk.
            fresh = self._pool.take(self._header_bytes)
        if fresh is None:
            return None
        chunk = self._chunk  # `take` may have exchanged it through `_release_unused`
        first = self._first_position(max(wanted, pending), fresh.capacity)
        if chunk is not None:
            fresh.view[first : first + pending] = chunk.view[self._start : self._end]
            chunk.release()
        self._chunk = fresh
        self._start, self._end = first, first + pending
        return fresh

    def _first_position(self, wanted: int, capacity: int) -> int:
        """Return where a request of `wanted` bytes begins in an otherwise empty chunk."""
        position = _PAGE_BYTES - self._header_bytes
        return position if ALIGNED_REQUEST_BYTES_MIN <= wanted <= capacity - position else 0

    def _stop_at(self, position: int, wanted: int) -> None:
        """Record that parsing stopped at `position`.

        `wanted` is the length of the request there, or at a request boundary the expected length.
        """
        self._start = position
        if position == self._end and wanted > EXPECTED_REQUEST_BYTES_MAX:
            # Do not keep a very large buffer just in case another such request follows.
            wanted = self._header_bytes
            self._release_chunk()
        self._wanted_bytes = wanted
        if self._pool.budget.contended:
            # A waiting client has already asked for unused buffers, but this one was in use then.
            self._release_unused()

    def _skip(self) -> bool:
        """Discard received bytes up to `_skip_bytes`. Return True once all have been skipped."""
        skipped = min(self._skip_bytes, self._end - self._start)
        self._start += skipped
        self._skip_bytes -= skipped
        self._wanted_bytes = self._header_bytes
        return not self._skip_bytes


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
        "_payload_bytes_max",
        "_refused",
        "_size_bytes",
        "_validator",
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
        connection: Responder | None = None,
        terms: Terms | None = None,
        header_bytes: int = REQUEST_BYTES,
    ) -> None:
        super().__init__(pool, header_bytes)
        terms = terms or Terms()
        self._connection = connection
        self._validator = RequestValidator(export, terms)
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

    def set_export(self, export: ExportInfo) -> None:
        """Take the export's new size. Nothing else of it may have changed."""
        self._size_bytes = export.size_bytes
        self._validator.export = export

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
            magic, flags, command, cookie, offset, length = REQUEST.unpack_from(view, position)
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
                if self._stop_if_turn_is_full(len(requests), count_max):
                    break
                self._start = position
                # Only a WRITE has a payload, regardless of the length field of other commands.
                payload_bytes = length if command == NBD_CMD_WRITE else 0
                if self._handle_without_backend(
                    command, flags, cookie, offset, length, payload_bytes
                ):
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
        self._stop_at(position, wanted)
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

    def _stop_if_turn_is_full(self, taken: int, count_max: int) -> bool:
        """Return whether this turn has taken or refused `count_max` requests, and if so stop it.

        Refusals count because each costs more time than an accepted request, and other clients wait
        meanwhile.
        """
        if taken + len(self.refusals) < count_max:
            return False
        self.stopped_early = True
        return True

    def _handle_without_backend(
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
        fault = self._validator.validate(command, flags, offset, length)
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


#: The largest payload of a refused request that is skipped. A client that announces more is
#: disconnected.
SKIPPED_PAYLOAD_BYTES_MAX: Final = (1 << 32) - 1
#: The largest accepted BLOCK_STATUS payload: a length and 1024 context ids.
STATUS_PAYLOAD_BYTES_MAX: Final = U64.size + 1024 * U32.size
_STATUS_PAYLOAD_BYTES_MIN: Final = U64.size + U32.size


class ExtendedRequestReader(RequestReader):
    """The `RequestReader` for extended headers: 32 bytes each, with 64-bit lengths.

    A WRITE always has a payload. The specification has the client say so with the PAYLOAD_LEN
    flag, as libnbd does, but QEMU leaves the flag out.

    Any other command has a payload only with that flag, so the server can skip even an unknown
    one. Of those, only BLOCK_STATUS takes a payload, which names a subset of the selected contexts.
    """

    __slots__ = ()

    def __init__(
        self,
        export: ExportInfo,
        pool: ChunkPool,
        connection: Responder | None = None,
        terms: Terms | None = None,
    ) -> None:
        super().__init__(export, pool, connection, terms, EXTENDED_REQUEST_BYTES)

    def take_requests(self, count_max: int, bytes_max: int, read_bytes_max: int) -> list[Request]:
        """Return the complete requests that fit the limits; see `RequestReader.take_requests`."""
        requests: list[Request] = []
        self.stopped_early, self.taken_bytes, self.taken_read_bytes = False, 0, 0
        self.stopped_by_reads = False
        chunk = self._chunk
        if chunk is None or (self._skip_bytes and not self._skip_refused()):
            return requests
        view, position, end = chunk.view, self._start, self._end
        wanted = self._wanted_bytes if position == end else EXTENDED_REQUEST_BYTES
        while end - position >= EXTENDED_REQUEST_BYTES:
            header = EXTENDED_REQUEST.unpack_from(view, position)
            magic, flags, command, cookie, offset, length = header
            if magic != NBD_EXTENDED_REQUEST_MAGIC:
                self._reject(f"request magic 0x{magic:08x} is wrong", bool(requests))
                break
            if command == NBD_CMD_WRITE:
                payload_bytes = length
                flags &= ~NBD_CMD_FLAG_PAYLOAD_LEN
            else:
                payload_bytes = length if flags & NBD_CMD_FLAG_PAYLOAD_LEN else 0
            if payload_bytes > SKIPPED_PAYLOAD_BYTES_MAX:
                self._reject(f"a payload of {payload_bytes} bytes is too large", bool(requests))
                break
            if self._stop_if_turn_is_full(len(requests), count_max):
                break
            self._start = position
            is_plain = (
                command <= self._fast_command_max
                and flags <= NBD_CMD_FLAG_FUA
                and 0 < length <= self._payload_bytes_max
                and offset + length <= self._size_bytes
            )
            if not is_plain and self._handle_extended_without_backend(
                command, flags, cookie, offset, length, payload_bytes
            ):
                position = self._start
                continue
            if not self._fits_limits(command, length, bytes_max, read_bytes_max):
                self.stopped_early = True
                break
            body = position + EXTENDED_REQUEST_BYTES
            wanted = EXTENDED_REQUEST_BYTES + payload_bytes
            if end - body < payload_bytes:
                break
            position = body + payload_bytes
            wanted = wanted if command == NBD_CMD_WRITE else EXTENDED_REQUEST_BYTES
            flags &= ~NBD_CMD_FLAG_PAYLOAD_LEN
            if command == NBD_CMD_WRITE:
                chunk.holders += 1
                payload = view[body:position]
                self.taken_bytes += length
                request = Request(
                    self._connection, command, flags, cookie, offset, length, payload, chunk
                )
            elif command == NBD_CMD_BLOCK_STATUS:
                self._start = body
                found = self._parse_status(flags, cookie, offset, length, view[body:position])
                if found is None:
                    continue
                request = found
            else:
                if command == NBD_CMD_READ:
                    self.taken_bytes += length
                    self.taken_read_bytes += length
                request = Request(self._connection, command, flags, cookie, offset, length)
            requests.append(request)
        self._stop_at(position, wanted)
        return requests

    def _fits_limits(self, command: int, length: int, bytes_max: int, read_bytes_max: int) -> bool:
        if command not in (NBD_CMD_READ, NBD_CMD_WRITE):
            return True
        if self.taken_bytes + length > bytes_max:
            return False
        self.stopped_by_reads = (
            command == NBD_CMD_READ and self.taken_read_bytes + length > read_bytes_max
        )
        return not self.stopped_by_reads

    def _handle_extended_without_backend(
        self,
        command: int,
        flags: int,
        cookie: bytes,
        offset: int,
        length: int,
        payload_bytes: int,
    ) -> bool:
        """Handle the request at `_start` here if it does not need the backend.

        Returns True if it was handled. `_start` has then been advanced past the request.
        """
        fault = None
        if flags & NBD_CMD_FLAG_PAYLOAD_LEN and command != NBD_CMD_DISC:
            name = COMMAND_NAMES.get(command, f"command {command}")
            if command != NBD_CMD_BLOCK_STATUS or not self._contexts:
                fault = Fault(NBD_EINVAL, f"{name} takes no payload on this connection")
            elif not _STATUS_PAYLOAD_BYTES_MIN <= payload_bytes <= STATUS_PAYLOAD_BYTES_MAX:
                fault = Fault(NBD_EINVAL, f"{name}: invalid payload of {payload_bytes} bytes")
            else:
                # The range and the contexts are in the payload. `_parse_status` validates them once
                # it has arrived.
                return False
        if fault is None:
            return self._handle_without_backend(
                command, flags, cookie, offset, length, payload_bytes
            )
        self._refuse(
            Request(self._connection, command, flags, cookie, offset, length), fault, payload_bytes
        )
        return True

    def _parse_status(
        self, flags: int, cookie: bytes, offset: int, length: int, payload: memoryview
    ) -> StatusRequest | None:
        """Build a BLOCK_STATUS request from its header and `payload`, which may be empty.

        If the payload is invalid, queues a refusal and returns None.
        """
        request = self._status(flags, cookie, offset, length)
        if not payload:
            return request
        (request.length,) = U64.unpack_from(payload)
        ids = [each for (each,) in U32.iter_unpack(payload[U64.size : _whole_ids_end(payload)])]
        fault: Fault | None = Fault(
            NBD_EINVAL, "BLOCK_STATUS: the payload must be a length and selected context ids"
        )
        well_formed = _whole_ids_end(payload) == len(payload) and len(set(ids)) == len(ids)
        if well_formed and all(each in self._contexts for each in ids):
            request.contexts = {each: self._contexts[each] for each in ids}
            fault = self._validator.validate(NBD_CMD_BLOCK_STATUS, flags, offset, request.length)
        if fault is None:
            return request
        self.refusals.append((request, fault))
        return None


def _whole_ids_end(payload: memoryview) -> int:
    """Return the offset in `payload` at which the last complete context id ends."""
    return len(payload) - (len(payload) - U64.size) % U32.size
