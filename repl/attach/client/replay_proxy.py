"""A proxy that keeps one NBD client's requests alive across reconnections to the server.

A restart of the daemon must block a filesystem's I/O, not fail it, and neither nbdfuse nor
nbd-client reconnects. So the proxy keeps each request until its complete reply has arrived, and
resends it on the next connection. That is safe for three reasons: requests are idempotent; they are
resent in their original order; and the server guarantees that it applies nothing from an abandoned
connection once it has admitted the next one.

Invariants:

- A reply reaches the client completely or not at all.
- Each request gets exactly one reply.
- The server's I/O errors are passed on. No other failure is turned into one.

TRIM is forwarded as WRITE_ZEROES. The loop driver zeroes a range by punching a hole in its file,
and nbdfuse turns every punch into TRIM, which a server may ignore. WRITE_ZEROES without NO_HOLE
frees the same space and guarantees that the range reads as zeroes.

`ReplayBuffer` is the sans-IO state. `ReplayProxy` connects it to the two sockets.

Spec: proto.md, "Transmission phase", simple replies only.
"""

from __future__ import annotations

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

#: The proxy stops reading from the client while this many bytes are outstanding.
PENDING_BYTES_MAX: Final = 64 << 20


class ClientViolation(Exception):
    """The client sent an invalid request."""


class ServerViolation(Exception):
    """The server sent something that requires dropping its connection."""


class Relay:
    """One client's outstanding requests, and the partly received messages of both sides."""

    def __init__(self) -> None:
        #: Complete requests by cookie, in order of arrival.
        self._pending: dict[bytes, bytes] = {}
        self._pending_bytes = 0
        self._from_client = bytearray()
        self._from_server = bytearray()
        #: The client has sent NBD_CMD_DISC. Anything after it is ignored.
        self.left = False

    @property
    def idle(self) -> bool:
        """Whether no request is outstanding."""
        return not self._pending

    @property
    def full(self) -> bool:
        """Whether reading from the client must pause until a reply arrives."""
        return self._pending_bytes >= PENDING_BYTES_MAX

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
            self._pending[cookie] = request
            self._pending_bytes += _weight_bytes(request)
            whole.append(request)
            position = end
        del buffer[:position]
        return whole

    def replies_in(self, received: bytes) -> list[bytes]:
        """Consume bytes from the server and return the completed replies, to be forwarded.

        Raises ServerViolation. The caller must then drop the connection and call `on_server_lost`.
        """
        buffer = self._from_server
        buffer += received
        position, whole = 0, []
        answered: set[bytes] = set()
        while len(buffer) - position >= SIMPLE_REPLY_BYTES:
            magic, error, cookie = SIMPLE_REPLY.unpack_from(buffer, position)
            if cookie in answered:
                raise ServerViolation(f"two replies to cookie {cookie.hex()}")
            end = position + SIMPLE_REPLY_BYTES + self._payload_bytes(magic, error, cookie)
            if len(buffer) < end:
                break
            with memoryview(buffer) as view:
                whole.append(bytes(view[position:end]))
            answered.add(cookie)
            position = end
        # Retire requests only now: after a violation no reply is forwarded, so all are resent.
        for cookie in answered:
            self._pending_bytes -= _weight_bytes(self._pending.pop(cookie))
        del buffer[:position]
        return whole

    def _payload_bytes(self, magic: int, error: int, cookie: bytes) -> int:
        """Return the length of the payload after a reply header. Raises ServerViolation."""
        if magic != NBD_SIMPLE_REPLY_MAGIC:
            raise ServerViolation(f"reply magic 0x{magic:08x}")
        request = self._pending.get(cookie)
        if request is None:
            raise ServerViolation(f"a reply to the unknown cookie {cookie.hex()}")
        if error == NBD_ESHUTDOWN:
            # Not an I/O error: the request is resent on the next connection.
            raise ServerViolation("the server is shutting down")
        _, _, command, _, _, length = REQUEST.unpack_from(request)
        return int(length) if command == NBD_CMD_READ and not error else 0

    def server_lost(self) -> None:
        """Discard the partial reply of a closed connection."""
        self._from_server.clear()

    def unanswered(self) -> list[bytes]:
        """Return the requests to resend first on a new connection, in their original order."""
        return list(self._pending.values())


def _weight_bytes(request: bytes) -> int:
    """Return the memory that a request and its reply need."""
    _, _, command, _, _, length = REQUEST.unpack_from(request)
    return len(request) + (int(length) if command == NBD_CMD_READ else 0)
