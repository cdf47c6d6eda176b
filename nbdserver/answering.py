"""The reply side of a connection: the methods that a backend calls to complete requests.

It tracks the requests and bytes in flight, how often limits were hit, and this client's charge on
the shared `ByteBudget`. Each request gets exactly one reply, on the connection that it came from. A
reply on a closed connection is discarded but still completes its request. The last such reply makes
the connection idle.
"""

from __future__ import annotations

import asyncio
import socket
from abc import abstractmethod
from collections.abc import Mapping, Sequence

from nbdserver.buffers import ByteBudget, Chunk
from nbdserver.counters import TransmissionCounters
from nbdserver.errors import LocalError
from nbdserver.net.client_socket import ClientSocket
from nbdserver.net.sendfile import FILE_DATA_TURN_BYTES_MAX, FileData
from nbdserver.protocol import NBD_CMD_READ
from nbdserver.requests import Request
from nbdserver.wire.replies import Data, Extents, Part, ReplyQueue


class AnsweringHalf(ClientSocket):
    """The base class of `Connection` that queues replies and accounts for requests in flight."""

    __slots__ = (
        "_budget",
        "_charged_bytes",
        "_closed",
        "_counters",
        "_read_bytes_in_flight",
        "bytes_in_flight",
        "bytes_received",
        "errors",
        "limit_waits",
        "requests_in_flight",
    )

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        sock: socket.socket,
        leftover: bytes,
        replies: ReplyQueue,
        budget: ByteBudget,
        counters: TransmissionCounters | None,
        wire: socket.socket | None = None,
    ) -> None:
        super().__init__(loop, sock, leftover, replies, wire)
        self._budget = budget
        self._charged_bytes = 0
        self._closed = False
        self._counters = counters
        self._read_bytes_in_flight = 0
        self.requests_in_flight = 0
        self.bytes_in_flight = 0
        self.bytes_received = 0
        self.errors = 0
        self.limit_waits = 0

    @property
    def closed(self) -> bool:
        """Whether the socket is closed. Requests may still be in flight."""
        return self._closed

    def is_being_heard(self, quiet_s: float) -> bool:
        """Return whether more data from a TCP client may be in transit, with a FIN behind it.

        That is possible if the socket has unread data, or if data arrived less than `quiet_s` ago.
        Returns False if a disconnect would be seen at once anyway (`_shows_its_end`).
        """
        if self._shows_its_end() or not self._is_tcp():
            return False
        if self._unread_share() > 0:
            return True
        # If the client has sent no request yet, its latest data was only the handshake.
        asked = self.bytes_received > 0 or self._is_readable()
        return asked and self.tcp_progress().silent_s < quiet_s

    @property
    def may_hide_its_end(self) -> bool:
        """Whether a closed receive window may be holding back the client's FIN.

        If so, the server cannot see a disconnect until it has read more of the client's data.
        """
        # Linux never closes the window before half of the receive buffer is used. With the large
        # segments of a loopback interface, it does so soon after that.
        return not self._shows_its_end() and self._unread_share() > 0.5

    def _shows_its_end(self) -> bool:
        """Return whether the connection is closed, or a disconnect would be seen at once."""
        return self._closed or self._is_owed_answers()

    def reply(
        self,
        request: Request,
        error: int = 0,
        data: Data | Sequence[Data] | None = None,
        hold: Chunk | None = None,
        text: str = "",
        at: int | None = None,
    ) -> None:
        """Queue the reply to `request` and release the request's reference to its chunk.

        `error` is a Linux errno, `text` explains it, and `at` is the offset of the first failed
        byte. `text` and `at` are sent only if the negotiated reply format has room for them.

        `data` is the result of a READ: `request.length` bytes, in one buffer or several. The caller
        must not change it until it is sent. If it lies in a chunk, pass that as `hold`; the chunk
        is released once the data is sent.

        Raises LocalError if the request already has a reply or `data` has the wrong length.
        """
        if request.connection is not self:
            raise LocalError("a request was answered twice, or on another connection")
        try:
            if self._closed or error:
                if hold is not None:
                    hold.release()
                if error:
                    self.errors += 1
                    if not self._closed:
                        self._replies.add_error(request, error, text, at)
            elif request.command == NBD_CMD_READ:
                self._replies.add_data(request, data, hold)
            else:
                self._replies.add_success(request)
        finally:
            self._done(request)

    def sends_at_once(self, length: int) -> bool:
        """Return whether the socket is likely to accept a reply of `length` bytes in this turn.

        File data that the socket does not accept has to be copied into a buffer in the same turn.
        """
        return not self._writing and self._replies.unsent_bytes + length <= FILE_DATA_TURN_BYTES_MAX

    def reply_file(self, request: Request, data: FileData) -> None:
        """Queue the reply to a READ whose data is sent straight from the page cache.

        Call this only if `sends_at_once` is true, and call `send_replies` before waiting for
        anything. Otherwise it behaves like `reply`.
        """
        if request.connection is not self or self._writing:
            raise LocalError("a request was answered twice, or on another connection, or too early")
        try:
            if not self._closed:
                self._replies.add_file(request, data)
        finally:
            self._done(request)

    def reply_done(self, requests: Sequence[Request], first: int = 0) -> int:
        """Queue success replies without data, starting at `requests[first]`.

        Stops at the first request of another connection and returns its index, or `len(requests)`
        if there is none. Raises LocalError unless `requests[first]` is in flight on this
        connection.
        """
        if requests[first].connection is not self:
            raise LocalError("a request was answered twice, or on another connection")
        replies, closed = self._replies, self._closed
        for index in range(first, len(requests)):
            request = requests[index]
            if request.connection is not self:
                return index
            if not closed:
                replies.add_success(request)
            self._done(request)
        return len(requests)

    def reply_sparse(
        self, request: Request, parts: Sequence[Part], hold: Chunk | None = None
    ) -> None:
        """Queue the reply to a READ whose range contains holes.

        `parts` lists, in order, a buffer for each data extent and a length for each hole. Otherwise
        it behaves like `reply`.
        """
        if request.connection is not self:
            raise LocalError("a request was answered twice, or on another connection")
        try:
            if not self._closed:
                self._replies.add_parts(request, parts, hold)
            elif hold is not None:
                hold.release()
        finally:
            self._done(request)

    def reply_status(self, request: Request, statuses: Mapping[int, Extents]) -> None:
        """Queue the reply to a BLOCK_STATUS.

        `statuses` maps the id of each requested context to (length, status) pairs for consecutive
        ranges, starting at the request's offset.
        """
        if request.connection is not self:
            raise LocalError("a request was answered twice, or on another connection")
        try:
            if not self._closed:
                self._replies.add_status(request, statuses)
        finally:
            self._done(request)

    def _done(self, request: Request) -> None:
        """Take `request` out of flight, because it has its reply or will never get one."""
        request.connection = None
        self.requests_in_flight -= 1
        chunk = request.chunk
        if chunk is not None:
            self.bytes_in_flight -= request.length
            chunk.release()
        elif request.command == NBD_CMD_READ:
            self.bytes_in_flight -= request.length
            self._read_bytes_in_flight -= request.length
        if self._closed and not self.requests_in_flight:
            self._idle()

    def _recharge(self) -> None:
        """Update this client's charge on the shared budget: READs in flight plus unsent replies."""
        held = self._read_bytes_in_flight + self._replies.unsent_bytes
        change = held - self._charged_bytes
        self._charged_bytes = held
        if change > 0:
            self._budget.force(change)
        elif change:
            self._budget.give(-change)

    def _waits(self, limit: str) -> None:
        """Count that reading from the client is paused by the limit named `limit`."""
        self.limit_waits += 1
        self._met(limit)

    def _met(self, limit: str) -> None:
        if self._counters is not None:
            self._counters.limits[limit] += 1

    @abstractmethod
    def _idle(self) -> None:
        """Handle the moment when the connection is closed and no request is in flight any more."""
