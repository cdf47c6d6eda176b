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

import struct
from collections.abc import Iterable
from typing import Final

from nbdserver.protocol import (
    NBD_CMD_READ,
    NBD_ESHUTDOWN,
    NBD_SIMPLE_REPLY_MAGIC,
    SIMPLE_REPLY,
    SIMPLE_REPLY_BYTES,
)

#: No request is taken from the client while this many bytes are outstanding.
PENDING_BYTES_MAX: Final = 64 << 20
#: The most that is received from the server at once, unless one reply is larger.
RECEIVE_BYTES: Final = 256 << 10

#: Where a request has its cookie.
COOKIE: Final = slice(8, 16)
#: The command and the length in a request's header.
_COMMAND_AND_LENGTH: Final = struct.Struct(">6xH16xI")

#: A request, the error in its reply, and the data in its reply.
Answer = tuple[bytes, int, memoryview]


class ServerViolation(Exception):
    """The server sent something that requires dropping its connection."""


def read_bytes_of(request: bytes) -> int:
    """Return the length of the data in the successful reply to a request."""
    command, length = _COMMAND_AND_LENGTH.unpack_from(request)
    return length if command == NBD_CMD_READ else 0


class ReplayBuffer:
    """One client's outstanding requests, and the partly received reply.

    The native loop adds to `requests`, removes from it and counts `free_bytes`, by the same rules.
    """

    def __init__(self) -> None:
        #: Complete requests by cookie, in order of arrival.
        self.requests: dict[bytes, bytes] = {}
        #: `PENDING_BYTES_MAX`, less the memory that those requests and their replies need.
        self.free_bytes = PENDING_BYTES_MAX
        #: Its bytes from `_start` to `_end` are the beginning of a reply.
        self._from_server = memoryview(bytearray(RECEIVE_BYTES))
        self._usual_space = self._from_server
        self._start = 0
        self._end = 0
        #: The length of that reply, or 0 until its header is complete.
        self._awaited_bytes = 0

    @property
    def full(self) -> bool:
        """Whether reading from the client must pause until a reply arrives."""
        return self.free_bytes <= 0

    def keep(self, request: bytes) -> None:
        """Keep a complete and valid request, with an unused cookie, until its reply arrives."""
        self.requests[request[COOKIE]] = request
        self.free_bytes -= len(request) + read_bytes_of(request)

    def space(self) -> memoryview:
        """Return the place for the server's next bytes. It reuses that of the former replies.

        The space for a large reply ends after the next header, so little has to move afterwards.
        """
        former = self._from_server
        held = self._end - self._start
        if not held:
            self._start = self._end = 0
            return self._usual_space
        end = max(RECEIVE_BYTES, self._awaited_bytes + SIMPLE_REPLY_BYTES)
        if end > len(former):
            self._from_server = memoryview(bytearray(end))
            self._usual_space = self._from_server[:RECEIVE_BYTES]
        if self._start or self._from_server is not former:
            self._from_server[:held] = former[self._start : self._end]
        self._start = 0
        self._end = held
        return self._from_server[held:end]

    def lend(self) -> tuple[memoryview, int]:
        """Return the whole buffer for replies, and the length of the partial one at its start.

        That reply is now the caller's, who leaves what it still holds there for `on_received`.
        """
        self.space()
        held_bytes = self._end
        self._end = 0
        return self._from_server, held_bytes

    def on_received(self, count: int) -> Iterable[Answer]:
        """Consume `count` bytes in `space`. Return the answers, valid until its next call.

        Raises ServerViolation. The caller must then drop the connection and call `on_server_lost`.
        """
        buffer = self._from_server
        position = self._start
        filled = self._end + count
        answers: dict[bytes, Answer] = {}
        freed_bytes = 0
        self._awaited_bytes = 0
        while filled - position >= SIMPLE_REPLY_BYTES:
            magic, error, cookie = SIMPLE_REPLY.unpack_from(buffer, position)
            if magic != NBD_SIMPLE_REPLY_MAGIC:
                raise ServerViolation(f"reply magic 0x{magic:08x}")
            request = self.requests.get(cookie)
            if request is None:
                raise ServerViolation(f"a reply to the unknown cookie {cookie.hex()}")
            if cookie in answers:
                raise ServerViolation(f"two replies to cookie {cookie.hex()}")
            if error == NBD_ESHUTDOWN:
                # Not an I/O error: the request is resent on the next connection.
                raise ServerViolation("the server is shutting down")
            read_bytes = read_bytes_of(request)
            start = position + SIMPLE_REPLY_BYTES
            end = start if error else start + read_bytes
            if filled < end:
                self._awaited_bytes = end - position
                break
            answers[cookie] = (request, error, buffer[start:end])
            freed_bytes += len(request) + read_bytes
            position = end
        # Retire requests only now: after a violation no reply is forwarded, so all are resent.
        for cookie in answers:
            del self.requests[cookie]
        self.free_bytes += freed_bytes
        self._start = position
        self._end = filled
        return answers.values()

    def on_server_lost(self) -> None:
        """Discard the partial reply of a closed connection."""
        self._start = self._end = self._awaited_bytes = 0

    def unanswered(self) -> list[bytes]:
        """Return the requests to resend first on a new connection, in their original order."""
        return list(self.requests.values())
