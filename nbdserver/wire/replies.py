"""The queue of one connection's outgoing replies.

The queue encodes replies and sends them in order. It does not decide their outcome. READ data is
not copied: the queue keeps the backend's buffers until the kernel has taken them, and then releases
the `Chunk` that was passed with them, if any.

`ReplyQueue` encodes simple replies. `StructuredReplies` and `ExtendedReplies` encode chunked ones.
Those can carry holes, block status and detailed errors, and are batched like simple replies: a data
chunk is a header plus the backend's own buffer, and all chunks of a turn are sent in one system
call. A READ's reply is queued only when its whole result is known. Its last content chunk therefore
ends the reply, and no error chunk can follow data.

Spec: proto.md, "Simple reply message", "Structured reply chunk message", "Structured reply types".
The headers with 64-bit lengths are in its branch extension-ext-header.
"""

from __future__ import annotations

import errno
import socket
from collections import deque
from collections.abc import Mapping, Sequence
from struct import Struct
from typing import Final, cast

from nbdserver.buffers import Chunk
from nbdserver.errors import LocalError
from nbdserver.files.allocation import cut
from nbdserver.linux import calls
from nbdserver.net.sendfile import FileData, FileFailed
from nbdserver.protocol import (
    ERROR,
    EXTENDED_CHUNK,
    NBD_CMD_FLAG_DF,
    NBD_CMD_READ,
    NBD_EINVAL,
    NBD_EIO,
    NBD_ENOMEM,
    NBD_ENOSPC,
    NBD_ENOTSUP,
    NBD_EOVERFLOW,
    NBD_EPERM,
    NBD_ESHUTDOWN,
    NBD_EXTENDED_REPLY_MAGIC,
    NBD_REPLY_FLAG_DONE,
    NBD_REPLY_TYPE_BLOCK_STATUS,
    NBD_REPLY_TYPE_BLOCK_STATUS_EXT,
    NBD_REPLY_TYPE_ERROR,
    NBD_REPLY_TYPE_ERROR_OFFSET,
    NBD_REPLY_TYPE_NONE,
    NBD_REPLY_TYPE_OFFSET_DATA,
    NBD_REPLY_TYPE_OFFSET_HOLE,
    NBD_SIMPLE_REPLY_MAGIC,
    NBD_STRUCTURED_REPLY_MAGIC,
    OFFSET_HOLE,
    PAYLOAD_BYTES_MAX,
    SIMPLE_REPLY,
    SIMPLE_REPLY_BYTES,
    STATUS_DESCRIPTOR,
    STATUS_DESCRIPTOR_EXT,
    STRING_BYTES_MAX,
    STRUCTURED_CHUNK,
    U32,
    U64,
)
from nbdserver.requests import Data, Extents, Part, Request

#: An entry in the send queue.
Piece = Data | FileData

IOVECS_MAX: Final = 1024

#: The sendfile errors that come from the socket. Any other error is attributed to the file.
_SOCKET_ERRORS: Final = frozenset(
    (
        errno.EAGAIN,
        errno.EINTR,
        errno.EPIPE,
        errno.ECONNRESET,
        errno.ECONNABORTED,
        errno.ENOTCONN,
        errno.ETIMEDOUT,
        errno.EHOSTUNREACH,
        errno.ENETUNREACH,
        errno.ENETDOWN,
    )
)

_SUCCESS: Final = SIMPLE_REPLY.pack(NBD_SIMPLE_REPLY_MAGIC, 0, bytes(8))[:8]
_ZEROES: Final = memoryview(bytes(1 << 20))
_WIRE_ERRORS: Final = frozenset(
    (
        NBD_EPERM,
        NBD_EIO,
        NBD_ENOMEM,
        NBD_EINVAL,
        NBD_ENOSPC,
        NBD_EOVERFLOW,
        NBD_ENOTSUP,
        NBD_ESHUTDOWN,
    )
)


def wire_error(error: int) -> int:
    """Return `error` if the protocol defines it, and EIO otherwise."""
    return error if error in _WIRE_ERRORS else NBD_EIO


class ReplyQueue:
    """A queue of simple replies. `pieces` holds the unsent data in sending order."""

    __slots__ = (
        "_early_bytes",
        "_has_data",
        "_has_files",
        "_holds",
        "_queued_bytes",
        "pieces",
        "sent_bytes",
    )

    def __init__(self) -> None:
        self.pieces: list[Piece] = []
        self._has_data = False
        self._has_files = False
        #: Bytes of the next reply that were sent before that reply was queued.
        self._early_bytes = 0
        # Byte totals over the connection's lifetime. Each entry of `_holds` is (total, chunk): the
        # chunk is released when `sent_bytes` reaches that total.
        self._queued_bytes = self.sent_bytes = 0
        self._holds: deque[tuple[int, Chunk]] = deque()

    @property
    def unsent_bytes(self) -> int:
        """The number of queued bytes that the socket has not accepted yet."""
        return self._queued_bytes - self.sent_bytes

    @property
    def has_early_bytes(self) -> bool:
        """Whether the first bytes of the next reply have been sent already."""
        return self._early_bytes > 0

    def add_encoded(self, replies: Sequence[Data]) -> None:
        """Queue replies that other code has encoded, and may have begun to send."""
        assert not self._early_bytes
        self.pieces += replies
        self._has_data = True
        self._queued_bytes += sum(map(len, replies))

    def add_success(self, request: Request) -> None:
        """Queue a successful reply without data."""
        self.pieces.append(_SUCCESS + request.cookie)
        self._queued_bytes += SIMPLE_REPLY_BYTES

    def add_error(self, request: Request, error: int, text: str, at: int | None) -> None:
        """Queue an error reply.

        `text` is the reason and `at` the offset of the offending byte in the export. They are sent
        only in reply formats that have fields for them.
        """
        self.pieces.append(
            SIMPLE_REPLY.pack(NBD_SIMPLE_REPLY_MAGIC, wire_error(error), request.cookie)
        )
        self._queued_bytes += SIMPLE_REPLY_BYTES

    def add_data(
        self, request: Request, data: Data | Sequence[Data] | None, hold: Chunk | None
    ) -> None:
        """Queue a READ reply with its data, given as one buffer or several.

        `hold` is released once the reply is sent. Raises LocalError if the length of the data
        differs from the request's.
        """
        length = request.length
        if isinstance(data, (bytes, bytearray, memoryview)) and len(data) == length:
            self.pieces.append(_SUCCESS + request.cookie)
            self.pieces.append(data)
            self._has_data = True
            self._queued_bytes += SIMPLE_REPLY_BYTES + length
        else:
            self._add_pieces(_SUCCESS + request.cookie, length, data or ())
        if hold is not None:
            self._holds.append((self._queued_bytes, hold))

    def add_file(self, request: Request, data: FileData) -> None:
        """Queue a READ reply to be sent from the page cache. Call `send_to` in the same turn."""
        self._add_file(_SUCCESS + request.cookie, request.length, data)

    def _add_file(self, header: bytes, length: int, data: FileData) -> None:
        if len(data) != length:
            raise LocalError(f"{len(data)} bytes of a file for a READ of {length}")
        self.pieces += (header, data)
        self._has_files = True
        self._queued_bytes += len(header) + length

    def add_parts(self, request: Request, parts: Sequence[Part], hold: Chunk | None) -> None:
        """Queue a READ reply made of data and holes. Raises LocalError for a wrong length."""
        self.add_data(request, with_zeroes(parts), hold)

    def add_status(self, request: Request, statuses: Mapping[int, Extents]) -> None:
        """Queue a BLOCK_STATUS reply. `statuses` maps context ids to extents.

        Simple replies cannot express one, so this base version raises LocalError.
        """
        raise LocalError("a BLOCK_STATUS was accepted from a client with simple replies")

    def _add_pieces(self, header: bytes, length: int, data: Data | Sequence[Data]) -> None:
        """Queue `header` and the data of a READ of `length` bytes, or of a part of one."""
        pieces = (data,) if isinstance(data, (bytes, bytearray, memoryview)) else data
        count = sum(map(len, pieces))
        if count != length:
            raise LocalError(f"{count} bytes of data for a READ of {length}")
        self.pieces.append(header)
        self.pieces += pieces
        self._has_data = True
        self._queued_bytes += len(header) + count

    def _magic(self) -> int:
        """Return the magic number of a reply whose first bytes are sent early."""
        return NBD_SIMPLE_REPLY_MAGIC

    def send_byte_early(self, sock: socket.socket) -> bool:
        """Send the next byte of the next reply's magic number. Return whether a byte was sent.

        A request must be in flight, so that a reply is certain to follow. Raises OSError.
        """
        byte = self._magic().to_bytes(4, "big")[self._early_bytes : self._early_bytes + 1]
        if self.pieces or not byte:
            return False
        try:
            sock.send(byte)
        except (BlockingIOError, InterruptedError):
            return False
        self._early_bytes += 1
        return True

    def send_to(self, sock: socket.socket, bare_fd: int = -1) -> None:
        """Send as much as the non-blocking `sock` accepts.

        Buffers go out in a single system call if the socket accepts them all. Raises OSError for a
        socket error, and FileFailed if a file's data cannot be read. `bare_fd` is the socket's
        descriptor, if it may be used past the socket's methods, which cost more.
        """
        pieces = self.pieces
        if self._early_bytes and pieces:
            _drop_sent(pieces, self._early_bytes)
            self.sent_bytes += self._early_bytes
            self._early_bytes = 0
        while pieces:
            try:
                sent = self._send_files(sock) if self._has_files else self._send_some(sock, bare_fd)
            except (BlockingIOError, InterruptedError):
                break
            self.sent_bytes += sent
            if self.sent_bytes == self._queued_bytes:
                pieces.clear()
                self._has_data = self._has_files = False
            else:
                _drop_sent(pieces, sent)
        if self._has_files:
            # Copy the unsent file data now. Its pages could be evicted before the client reads on,
            # and sending would then block on the disk.
            for index, piece in enumerate(pieces):
                if isinstance(piece, FileData):
                    pieces[index] = piece.copied()
                    self._has_data = True
            self._has_files = False
        holds = self._holds
        while holds and holds[0][0] <= self.sent_bytes:
            holds.popleft()[1].release()

    def _send_some(self, sock: socket.socket, bare_fd: int) -> int:
        pieces = cast("list[Data]", self.pieces)
        if not self._has_data and len(pieces) > 1:
            pieces[:] = [b"".join(pieces)]
        if bare_fd >= 0:
            return calls.send_pieces(bare_fd, pieces)
        if not self._has_data:
            return sock.send(pieces[0])
        return sock.sendmsg(pieces if len(pieces) <= IOVECS_MAX else pieces[:IOVECS_MAX])

    def _send_files(self, sock: socket.socket) -> int:
        """Send the first piece if it is `FileData`, or else the buffers before the first one."""
        buffers: list[Data] = []
        for piece in self.pieces:
            if isinstance(piece, FileData):
                if not buffers:
                    return self._send_file(piece, sock)
                # MSG_MORE is safe only because the file's data follows at once. With nothing after
                # them, TCP would hold these bytes back for 200 ms.
                return sock.sendmsg(buffers, (), socket.MSG_MORE)
            if len(buffers) == IOVECS_MAX:
                break
            buffers.append(piece)
        return sock.sendmsg(buffers)

    def _send_file(self, piece: FileData, sock: socket.socket) -> int:
        try:
            return piece.send_to(sock)
        except FileFailed:
            raise
        except OSError as error:
            if error.errno in _SOCKET_ERRORS:
                raise
        # sendfile does not work for every file or at all times. An ordinary read may still succeed.
        data = piece.copied()
        self.pieces[0] = data
        self._has_data = True
        return sock.send(data)

    def discard(self) -> None:
        """Drop all queued replies and release their chunks, because the connection is closed."""
        self.pieces.clear()
        self._has_data = self._has_files = False
        self._queued_bytes = self.sent_bytes
        for _, chunk in self._holds:
            chunk.release()
        self._holds.clear()


def with_zeroes(parts: Sequence[Part]) -> list[Data]:
    """Return `parts` with each hole replaced by views of one shared buffer of zeroes."""
    pieces: list[Data] = []
    for part in parts:
        if isinstance(part, int):
            if not 0 < part <= PAYLOAD_BYTES_MAX:
                raise LocalError(f"a hole of {part} bytes in a READ")
            whole, rest = divmod(part, len(_ZEROES))
            pieces += [_ZEROES] * whole
            if rest:
                pieces.append(_ZEROES[:rest])
        else:
            pieces.append(part)
    return pieces


def _drop_sent(pieces: list[Piece], sent_bytes: int) -> None:
    """Remove the first `sent_bytes` from the queue."""
    whole = 0
    for piece in pieces:
        if len(piece) > sent_bytes:
            break
        sent_bytes -= len(piece)
        whole += 1
    del pieces[:whole]
    if sent_bytes:
        first = pieces[0]
        if isinstance(first, FileData):
            first.skip(sent_bytes)
        else:
            pieces[0] = memoryview(first)[sent_bytes:]


#: The most descriptors in one chunk (proto.md: "SHOULD NOT send more than 2^20").
DESCRIPTORS_MAX: Final = 1 << 20
_OFFSET_BYTES: Final = U64.size
_pack_data_chunk: Final = Struct(STRUCTURED_CHUNK.format + "Q").pack


class StructuredReplies(ReplyQueue):
    """The reply queue for a client that negotiated structured replies.

    A success without data is normally sent as a simple reply. The protocol allows that, and it is
    the cheapest form for both sides.
    """

    __slots__ = ()

    def _magic(self) -> int:
        return NBD_STRUCTURED_REPLY_MAGIC

    def add_success(self, request: Request) -> None:
        if request.command == NBD_CMD_READ or self._early_bytes:
            self._add_chunk(request, NBD_REPLY_TYPE_NONE)
        else:
            super().add_success(request)

    def add_error(self, request: Request, error: int, text: str, at: int | None) -> None:
        # Truncation may split a multi-byte character. Drop its remains to keep the text valid
        # UTF-8.
        encoded = text.encode()[:STRING_BYTES_MAX].decode(errors="ignore").encode()
        payload = ERROR.pack(wire_error(error), len(encoded)) + encoded
        if at is None or not request.offset <= at < request.offset + request.length:
            self._add_chunk(request, NBD_REPLY_TYPE_ERROR, payload)
        else:
            self._add_chunk(request, NBD_REPLY_TYPE_ERROR_OFFSET, payload + U64.pack(at))

    def add_data(
        self, request: Request, data: Data | Sequence[Data] | None, hold: Chunk | None
    ) -> None:
        length = request.length
        header = self._data_header(request, request.offset, length, NBD_REPLY_FLAG_DONE)
        if isinstance(data, (bytes, bytearray, memoryview)) and len(data) == length:
            self.pieces.append(header)
            self.pieces.append(data)
            self._has_data = True
            self._queued_bytes += len(header) + length
        else:
            self._add_pieces(header, length, data or ())
        if hold is not None:
            self._holds.append((self._queued_bytes, hold))

    def add_file(self, request: Request, data: FileData) -> None:
        length = request.length
        header = self._data_header(request, request.offset, length, NBD_REPLY_FLAG_DONE)
        self._add_file(header, length, data)

    def add_parts(self, request: Request, parts: Sequence[Part], hold: Chunk | None) -> None:
        if request.flags & NBD_CMD_FLAG_DF:
            self.add_data(request, with_zeroes(parts), hold)
            return
        lengths = [part if isinstance(part, int) else len(part) for part in parts]
        if sum(lengths) != request.length or min(lengths, default=0) < 1:
            raise LocalError(f"parts of {lengths} bytes for a READ of {request.length}")
        offset = request.offset
        flags = 0
        for number, (part, length) in enumerate(zip(parts, lengths, strict=True), 1):
            if number == len(parts):
                flags = NBD_REPLY_FLAG_DONE
            if isinstance(part, int):
                payload = OFFSET_HOLE.pack(offset, length)
                self._add_chunk(request, NBD_REPLY_TYPE_OFFSET_HOLE, payload, flags)
            else:
                self._add_pieces(self._data_header(request, offset, length, flags), length, part)
            offset += length
        if hold is not None:
            self._holds.append((self._queued_bytes, hold))

    def add_status(self, request: Request, statuses: Mapping[int, Extents]) -> None:
        left = len(statuses)
        for context, extents in statuses.items():
            if not 0 < len(extents) <= DESCRIPTORS_MAX:
                raise LocalError(f"{len(extents)} extents for a BLOCK_STATUS")
            left -= 1
            self._add_extents(request, context, extents, 0 if left else NBD_REPLY_FLAG_DONE)

    def _add_extents(self, request: Request, context: int, extents: Extents, flags: int) -> None:
        pack = STATUS_DESCRIPTOR.pack
        payload = U32.pack(context) + b"".join(pack(*extent) for extent in extents)
        self._add_chunk(request, NBD_REPLY_TYPE_BLOCK_STATUS, payload, flags)

    def _add_chunk(
        self, request: Request, kind: int, payload: bytes = b"", flags: int = NBD_REPLY_FLAG_DONE
    ) -> None:
        reply = self._header(request, kind, len(payload), flags) + payload
        self.pieces.append(reply)
        self._queued_bytes += len(reply)

    def _header(self, request: Request, kind: int, payload_bytes: int, flags: int) -> bytes:
        return STRUCTURED_CHUNK.pack(
            NBD_STRUCTURED_REPLY_MAGIC, flags, kind, request.cookie, payload_bytes
        )

    def _data_header(self, request: Request, offset: int, length: int, flags: int) -> bytes:
        """Return the header of an OFFSET_DATA chunk, plus the offset that starts its payload."""
        return _pack_data_chunk(
            NBD_STRUCTURED_REPLY_MAGIC,
            flags,
            NBD_REPLY_TYPE_OFFSET_DATA,
            request.cookie,
            _OFFSET_BYTES + length,
            offset,
        )


class ExtendedReplies(StructuredReplies):
    """The reply queue for extended headers, where every reply has a 32-byte header."""

    __slots__ = ()

    def _magic(self) -> int:
        return NBD_EXTENDED_REPLY_MAGIC

    def add_success(self, request: Request) -> None:
        self._add_chunk(request, NBD_REPLY_TYPE_NONE)

    def _add_extents(self, request: Request, context: int, extents: Extents, flags: int) -> None:
        pack = STATUS_DESCRIPTOR_EXT.pack
        payload = U32.pack(context) + U32.pack(len(extents))
        payload += b"".join(pack(*extent) for extent in extents)
        self._add_chunk(request, NBD_REPLY_TYPE_BLOCK_STATUS_EXT, payload, flags)

    def _header(self, request: Request, kind: int, payload_bytes: int, flags: int) -> bytes:
        return EXTENDED_CHUNK.pack(
            NBD_EXTENDED_REPLY_MAGIC, flags, kind, request.cookie, request.offset, payload_bytes
        )

    def _data_header(self, request: Request, offset: int, length: int, flags: int) -> bytes:
        size = _OFFSET_BYTES + length
        return self._header(request, NBD_REPLY_TYPE_OFFSET_DATA, size, flags) + U64.pack(offset)


def reply_read(request: Request, data: Data, holes: Extents | None, hold: Chunk | None) -> None:
    """Queue the reply to a READ. `hold` returns to its pool once the data is sent or discarded."""
    connection = request.connection
    assert connection is not None
    if holes is None:
        connection.reply(request, 0, data, hold)
    else:
        connection.reply_sparse(request, cut(memoryview(data), holes), hold)
