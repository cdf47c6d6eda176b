"""Requests as a backend sees them. Offsets and lengths are in bytes.

A `RequestReader` creates each request, and a `Backend` executes it and replies exactly once through
its `Responder`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence

from nbdserver.buffers import Chunk
from nbdserver.net.sendfile import FileData

Data = bytes | bytearray | memoryview
#: A part of a READ's result: data, or the length of a hole.
Part = Data | int
#: (length, status) of consecutive ranges, starting at the offset of a BLOCK_STATUS.
Extents = Sequence[tuple[int, int]]


class Responder(ABC):
    """A connection as a backend sees it: the methods that complete requests.

    Each request gets exactly one reply, on the connection that it came from. A reply on a closed
    connection is discarded but still completes its request.

    `peer_name` names the client in logs. `tells_holes` says whether a READ reply can encode holes,
    and so whether the backend should look for them.
    """

    __slots__ = ("peer_name", "tells_holes")

    def __init__(self, peer_name: str, tells_holes: bool) -> None:
        self.peer_name = peer_name
        self.tells_holes = tells_holes

    @property
    @abstractmethod
    def closed(self) -> bool:
        """Whether the socket is closed. Requests may still be in flight."""

    @abstractmethod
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

    @abstractmethod
    def reply_done(self, requests: Sequence[Request], first: int = 0) -> int:
        """Queue success replies without data, starting at `requests[first]`.

        Stops at the first request of another connection and returns its index, or `len(requests)`
        if there is none. Raises LocalError unless `requests[first]` is in flight on this
        connection.
        """

    @abstractmethod
    def reply_sparse(
        self, request: Request, parts: Sequence[Part], hold: Chunk | None = None
    ) -> None:
        """Queue the reply to a READ whose range contains holes.

        `parts` lists, in order, a buffer for each data extent and a length for each hole. Otherwise
        it behaves like `reply`.
        """

    @abstractmethod
    def reply_status(self, request: Request, statuses: Mapping[int, Extents]) -> None:
        """Queue the reply to a BLOCK_STATUS.

        `statuses` maps the id of each requested context to (length, status) pairs for consecutive
        ranges, starting at the request's offset.
        """

    @abstractmethod
    def sends_at_once(self, length: int) -> bool:
        """Return whether the socket is likely to accept a reply of `length` bytes in this turn.

        File data that the socket does not accept has to be copied into a buffer in the same turn.
        """

    @abstractmethod
    def reply_file(self, request: Request, data: FileData) -> None:
        """Queue the reply to a READ whose data is sent straight from the page cache.

        Call this only if `sends_at_once` is true, and call `send_replies` before waiting for
        anything. Otherwise it behaves like `reply`.
        """

    @abstractmethod
    def send_replies(self) -> None:
        """Send the queued replies. Call this once after each batch of replies."""

    @abstractmethod
    def abandon(self, reason: str = "abandoned", limit: str = "") -> None:
        """Close the connection now, without sending any more replies.

        If a limit is the cause, pass its name as `limit` to have it counted.
        """

    @abstractmethod
    def fail(self, bug: Exception, requests: Sequence[Request] = ()) -> None:
        """Log a server bug with its traceback, and close this connection without replying.

        `requests` are taken out of flight. None of them may have a reply yet.
        """


class Request:
    """One request that passed validation.

    `command` and `flags` are `NBD_CMD_*` and `NBD_CMD_FLAG_*` values. `cookie` is the client's
    8-byte request id. `payload` (WRITE only) is a slice of `chunk`. `connection` becomes None once
    the backend has replied. `arrived_s` belongs to `RequestLatency`.
    """

    __slots__ = (
        "arrived_s",
        "chunk",
        "command",
        "connection",
        "cookie",
        "flags",
        "length",
        "offset",
        "payload",
    )

    def __init__(
        self,
        connection: Responder | None,
        command: int,
        flags: int,
        cookie: bytes,
        offset: int,
        length: int,
        payload: memoryview | None = None,
        chunk: Chunk | None = None,
    ) -> None:
        self.connection = connection
        self.command = command
        self.flags = flags
        self.cookie = cookie
        self.offset = offset
        self.length = length
        self.payload = payload
        self.chunk = chunk
        self.arrived_s = 0.0

    def __repr__(self) -> str:
        return f"Request({self.command}, 0x{self.flags:x}, {self.offset}+{self.length})"


class StatusRequest(Request):
    """A BLOCK_STATUS request. `contexts` maps the ids of the queried contexts to their names."""

    __slots__ = ("contexts",)

    def __init__(
        self,
        connection: Responder | None,
        command: int,
        flags: int,
        cookie: bytes,
        offset: int,
        length: int,
        contexts: dict[int, str],
    ) -> None:
        super().__init__(connection, command, flags, cookie, offset, length)
        self.contexts = contexts
