"""The requests that the relay keeps until their replies are complete. No I/O.

A restart of the daemon must block a filesystem's I/O, not fail it. So the relay resends the kept
requests on the next connection. That is safe for three reasons: requests are idempotent; they are
resent in their original order; and the server applies nothing from an abandoned connection once it
has admitted the next one.

Invariants:

- A reply reaches the client completely or not at all.
- Each request gets exactly one reply.
- The server's I/O errors are passed on. No other failure is turned into one.

Spec: proto.md, "Transmission phase", simple replies only.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from nbdserver.protocol import (
    NBD_ESHUTDOWN,
    NBD_SIMPLE_REPLY_MAGIC,
    SIMPLE_REPLY,
    SIMPLE_REPLY_BYTES,
)

#: No request is taken from the client while this many bytes are outstanding.
PENDING_BYTES_MAX: Final = 64 << 20
#: The most that is received from the server at once, unless one reply is larger.
RECEIVE_BYTES: Final = 256 << 10

_unpack_reply: Final[Callable[[memoryview, int], tuple[int, int, bytes]]] = SIMPLE_REPLY.unpack_from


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
    """One client's outstanding requests, and the partly received reply."""

    def __init__(self) -> None:
        #: Complete requests by cookie, in order of arrival.
        self._pending: dict[bytes, Kept] = {}
        #: The memory that they and their replies need.
        self._pending_bytes = 0
        #: Its bytes from `_start` to `_end` are the beginning of a reply.
        self._from_server = memoryview(bytearray(RECEIVE_BYTES))
        self._usual_room = self._from_server
        self._receives = 0
        self._start = 0
        self._end = 0
        #: The length of that reply, or 0 until its header is complete.
        self._awaited_bytes = 0

    @property
    def full(self) -> bool:
        """Whether reading from the client must pause until a reply arrives."""
        return self._pending_bytes >= PENDING_BYTES_MAX

    @property
    def outstanding(self) -> int:
        """The number of requests without a reply."""
        return len(self._pending)

    def keep(self, kept: Kept) -> None:
        """Keep a complete and valid request, with an unused cookie, until its reply arrives."""
        self._pending[kept.cookie] = kept
        self._pending_bytes += len(kept.request) + kept.read_bytes

    def room(self) -> memoryview:
        """Return the place for the server's next bytes. It reuses that of the former replies.

        The room for a large reply ends after the next header, so little has to move afterwards.
        """
        former, held = self._from_server, self._end - self._start
        if not held:
            self._start = self._end = 0
            return self._usual_room
        end = max(RECEIVE_BYTES, self._awaited_bytes + SIMPLE_REPLY_BYTES)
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
