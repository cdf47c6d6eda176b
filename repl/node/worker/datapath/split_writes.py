"""The client writes that wait for the link, and the pieces of one that it cannot take at once.

To the core, each piece is a write of its own. The client gets its reply when all pieces have
theirs. Until then the write may have taken effect in part, as NBD allows for any write in flight.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence

from nbdserver.buffers import Chunk
from nbdserver.net.sendfile import FileData
from nbdserver.protocol import NBD_CMD_WRITE
from nbdserver.requests import Data, Extents, Part, Request, Responder
from repl.core.model.link_load import PIECE_BYTES_MIN


class SplitWrite(Responder):
    """The connection of the pieces of one write. The pieces borrow the write's payload."""

    def __init__(self, whole: Request) -> None:
        client = whole.connection
        assert client is not None
        super().__init__(client.peer_name, False)
        self._whole = whole
        self._client = client
        #: Where the next piece begins, and how much is left from there.
        self.offset = whole.offset
        self.left_bytes = whole.length
        self._unanswered = 0
        #: The first error of any piece.
        self._error = 0
        self._error_text = ""

    def take(self, length: int) -> Request:
        """Return the next piece. It has the flags of the whole write, such as FUA."""
        whole = self._whole
        assert whole.payload is not None and 0 < length <= self.left_bytes
        start = self.offset - whole.offset
        payload = whole.payload[start : start + length]
        piece = Request(
            self, NBD_CMD_WRITE, whole.flags, b"", self.offset, length, payload, whole.chunk
        )
        self.offset += length
        self.left_bytes -= length
        self._unanswered += 1
        return piece

    # The `Responder` interface, which is documented there.

    @property
    def closed(self) -> bool:
        return self._client.closed

    def reply(
        self,
        request: Request,
        error: int = 0,
        data: Data | Sequence[Data] | None = None,
        hold: Chunk | None = None,
        text: str = "",
        at: int | None = None,
    ) -> None:
        request.connection = None
        self._unanswered -= 1
        if error and not self._error:
            self._error = error
            self._error_text = text
        if not (self._unanswered or self.left_bytes):
            self._client.reply(self._whole, self._error, text=self._error_text)

    def reply_done(self, requests: Sequence[Request], first: int = 0) -> int:
        self.reply(requests[first])
        return first + 1

    def send_replies(self) -> None:
        if not (self._unanswered or self.left_bytes):
            self._client.send_replies()

    def abandon(self, reason: str = "abandoned", limit: str = "") -> None:
        self._client.abandon(reason, limit)

    def fail(self, bug: Exception, requests: Sequence[Request] = ()) -> None:
        raise bug

    def sends_at_once(self, length: int) -> bool:
        return False

    def reply_sparse(
        self, request: Request, parts: Sequence[Part], hold: Chunk | None = None
    ) -> None:
        raise AssertionError("a write has no data in its reply")

    def reply_status(self, request: Request, statuses: Mapping[int, Extents]) -> None:
        raise AssertionError("a write has no data in its reply")

    def reply_file(self, request: Request, data: FileData) -> None:
        raise AssertionError("a write has no data in its reply")


class WaitingWrites:
    """The writes, zeroings and trims that wait for the link, in arrival order."""

    def __init__(self) -> None:
        self._requests: deque[Request] = deque()
        #: The first of them, once a piece has been taken from it.
        self._split: SplitWrite | None = None

    @property
    def is_empty(self) -> bool:
        return not self._requests

    def append(self, request: Request) -> None:
        self._requests.append(request)

    def needed_bytes(self, piece_bytes: int) -> int:
        """Return the credit with which `take` returns something. It must not be empty."""
        return min(self._first_bytes(), piece_bytes)

    def _first_bytes(self) -> int:
        if self._split is not None:
            return self._split.left_bytes
        return payload_bytes(self._requests[0])

    def take(self, credit_bytes: int, piece_bytes: int) -> list[Request]:
        """Remove and return the first requests, with payloads of at most `credit_bytes` in all.

        The last may be a piece, if at least `piece_bytes` of credit are left for it.
        """
        assert piece_bytes >= PIECE_BYTES_MIN
        taken: list[Request] = []
        while self._requests and self._first_bytes() <= credit_bytes:
            credit_bytes -= self._first_bytes()
            taken.append(self._take_first())
        if self._requests and credit_bytes >= piece_bytes:
            if self._split is None:
                self._split = SplitWrite(self._requests[0])
            # A cut inside a block would make two partial writes of it.
            beyond_bytes = (self._split.offset + credit_bytes) % PIECE_BYTES_MIN
            taken.append(self._split.take(credit_bytes - beyond_bytes))
        return taken

    def take_all(self) -> list[Request]:
        """Remove and return all requests, or what is left of them."""
        return [self._take_first() for _ in range(len(self._requests))]

    def _take_first(self) -> Request:
        request = self._requests.popleft()
        split = self._split
        self._split = None
        return request if split is None else split.take(split.left_bytes)


def payload_bytes(request: Request) -> int:
    """Return how much data a request sends to the peer."""
    return request.length if request.command == NBD_CMD_WRITE else 0
