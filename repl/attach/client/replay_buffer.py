"""The requests that a relay or a replay proxy keeps until their replies are complete. No I/O.

`repl/attach/client/replay_proxy.py` states the invariants.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from nbdserver.protocol import (
    NBD_CMD_DISC,
    NBD_CMD_READ,
    NBD_CMD_TRIM,
    NBD_CMD_WRITE,
    NBD_CMD_WRITE_ZEROES,
    NBD_ESHUTDOWN,
    NBD_REQUEST_MAGIC,
    NBD_SIMPLE_REPLY_MAGIC,
    PAYLOAD_BYTES_MAX,
    REQUEST,
    REQUEST_BYTES,
    SIMPLE_REPLY,
    SIMPLE_REPLY_BYTES,
)

#: No request is taken from the client while this many bytes are outstanding.
PENDING_BYTES_MAX: Final = 64 << 20
#: The most that is received from the server at once, unless one reply is larger.
RECEIVE_BYTES: Final = 256 << 10

_unpack_reply: Final[Callable[[memoryview, int], tuple[int, int, bytes]]] = SIMPLE_REPLY.unpack_from


class ClientViolation(Exception):
    """The client sent an invalid request."""


class ServerViolation(Exception):
    """The server sent something that requires dropping its connection."""


class Kept:
    """A request, the length of the data in its reply, and later that reply."""

    def __init__(self, cookie: bytes, request: bytes, read_bytes: int) -> None:
        self.cookie = cookie
        self.request = request
        self.read_bytes = read_bytes
        self.error = 0
        self.data: bytes | memoryview = b""
        #: The number of the receive that completed the reply.
        self.answered_in = 0


class ReplayBuffer:
    """One client's outstanding requests, and the partly received messages of both sides."""

    def __init__(self) -> None:
        #: Complete requests by cookie, in order of arrival.
        self._pending: dict[bytes, Kept] = {}
        #: The memory that they and their replies need.
        self._pending_bytes = 0
        self._from_client = bytearray()
        #: Its bytes from `_start` to `_end` are the beginning of a reply.
        self._from_server = memoryview(bytearray(RECEIVE_BYTES))
        self._usual_room = self._from_server
        self._receives = 0
        self._start = 0
        self._end = 0
        #: The length of that reply, or 0 until its header is complete.
        self._awaited_bytes = 0
        #: The client has sent NBD_CMD_DISC. Anything after it is ignored.
        self.left = False

    @property
    def full(self) -> bool:
        """Whether reading from the client must pause until a reply arrives."""
        return self._pending_bytes >= PENDING_BYTES_MAX

    @property
    def outstanding(self) -> int:
        """The number of requests without a reply."""
        return len(self._pending)

    def requests_in(self, received: bytes) -> list[bytes]:
        """Consume bytes from the client and return the completed requests, to be forwarded.

        Raises ClientViolation. NBD_CMD_DISC sets `left`, and no later request is returned.
        """
        buffer = self._from_client
        buffer += received
        position, whole = 0, []
        while not self.left and len(buffer) - position >= REQUEST_BYTES:
            magic, flags, command, cookie, offset, length = REQUEST.unpack_from(buffer, position)
            if magic != NBD_REQUEST_MAGIC:
                raise ClientViolation(f"request magic 0x{magic:08x}")
            if command == NBD_CMD_DISC:
                self.left = True
                break
            payload_bytes = length if command == NBD_CMD_WRITE else 0
            if payload_bytes > PAYLOAD_BYTES_MAX:
                raise ClientViolation(f"a write of {payload_bytes} bytes")
            end = position + REQUEST_BYTES + payload_bytes
            if len(buffer) < end:
                break
            if cookie in self._pending:
                raise ClientViolation(f"cookie {cookie.hex()} is in use")
            if command == NBD_CMD_TRIM:
                request = REQUEST.pack(magic, flags, NBD_CMD_WRITE_ZEROES, cookie, offset, length)
            else:
                with memoryview(buffer) as view:
                    request = bytes(view[position:end])
            self.keep(Kept(cookie, request, length if command == NBD_CMD_READ else 0))
            whole.append(request)
            position = end
        del buffer[:position]
        return whole

    def keep(self, kept: Kept) -> None:
        """Keep a complete and valid request, with an unused cookie, until its reply arrives."""
        self._pending[kept.cookie] = kept
        self._pending_bytes += len(kept.request) + kept.read_bytes

    def room(self, at_least_bytes: int = 0) -> memoryview:
        """Return the place for the server's next bytes. It reuses that of the former replies.

        The room for a large reply ends after the next header, so little has to move afterwards.
        """
        former, held = self._from_server, self._end - self._start
        if not held and not at_least_bytes:
            self._start = self._end = 0
            return self._usual_room
        end = max(RECEIVE_BYTES, self._awaited_bytes + SIMPLE_REPLY_BYTES, held + at_least_bytes)
        if end > len(former):
            self._from_server = memoryview(bytearray(end))
            self._usual_room = self._from_server[:RECEIVE_BYTES]
        if held and (self._start or self._from_server is not former):
            self._from_server[:held] = former[self._start : self._end]
        self._start, self._end = 0, held
        return self._from_server[held:end]

    def replies_in_room(self, count: int) -> list[Kept]:
        """Consume `count` bytes in `room`. Return the answered requests, valid until its next call.

        Raises ServerViolation. The caller must then drop the connection and call `on_server_lost`.
        """
        buffer, position, filled = self._from_server, self._start, self._end + count
        whole: list[Kept] = []
        self._awaited_bytes = 0
        self._receives += 1
        while filled - position >= SIMPLE_REPLY_BYTES:
            magic, error, cookie = _unpack_reply(buffer, position)
            kept = self._request_of(magic, error, cookie)
            start = position + SIMPLE_REPLY_BYTES
            end = start if error else start + kept.read_bytes
            if filled < end:
                self._awaited_bytes = end - position
                break
            kept.answered_in, kept.error = self._receives, error
            kept.data = buffer[start:end] if end > start else b""
            whole.append(kept)
            position = end
        # Retire requests only now: after a violation no reply is forwarded, so all are resent.
        for kept in whole:
            del self._pending[kept.cookie]
            self._pending_bytes -= len(kept.request) + kept.read_bytes
        self._start, self._end = position, filled
        return whole

    def replies_in(self, received: bytes) -> list[bytes]:
        """Do as `replies_in_room` for bytes from elsewhere, and return the replies."""
        count = len(received)
        self.room(count)[:count] = received
        return [
            SIMPLE_REPLY.pack(NBD_SIMPLE_REPLY_MAGIC, kept.error, kept.cookie) + kept.data
            for kept in self.replies_in_room(count)
        ]

    def _request_of(self, magic: int, error: int, cookie: bytes) -> Kept:
        """Return the request that a reply header answers. Raises ServerViolation."""
        if magic != NBD_SIMPLE_REPLY_MAGIC:
            raise ServerViolation(f"reply magic 0x{magic:08x}")
        kept = self._pending.get(cookie)
        if kept is None:
            raise ServerViolation(f"a reply to the unknown cookie {cookie.hex()}")
        if kept.answered_in == self._receives:
            raise ServerViolation(f"two replies to cookie {cookie.hex()}")
        if error == NBD_ESHUTDOWN:
            # Not an I/O error: the request is resent on the next connection.
            raise ServerViolation("the server is shutting down")
        return kept

    def on_server_lost(self) -> None:
        """Discard the partial reply of a closed connection."""
        self._start = self._end = self._awaited_bytes = 0

    def unanswered(self) -> list[bytes]:
        """Return the requests to resend first on a new connection, in their original order."""
        return [kept.request for kept in self._pending.values()]
