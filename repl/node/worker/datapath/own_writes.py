"""The requests with which a rollback writes. They take a client's way, but have no client."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from nbdserver.buffers import Chunk
from nbdserver.net.sendfile import FileData
from nbdserver.protocol import NBD_CMD_TRIM, NBD_CMD_WRITE
from nbdserver.requests import Data, Extents, Part, Request, Responder


class OwnWrites(Responder):
    """A connection that discards every reply. The core knows when its writes have ended."""

    def __init__(self) -> None:
        super().__init__("a rollback", False)

    def request(self, offset: int, length: int, data: bytes | None) -> Request:
        """Return a request that writes `data`, or zeroes without it."""
        if data is None:
            return Request(self, NBD_CMD_TRIM, 0, b"", offset, length)
        return Request(self, NBD_CMD_WRITE, 0, b"", offset, length, memoryview(data))

    @property
    def closed(self) -> bool:
        return False

    def reply(
        self,
        request: Request,
        error: int = 0,
        data: Data | Sequence[Data] | None = None,
        hold: Chunk | None = None,
        text: str = "",
        at: int | None = None,
    ) -> None:
        assert not error, "a write waits or is abandoned, but never fails"

    def reply_done(self, requests: Sequence[Request], first: int = 0) -> int:
        return first + 1

    def send_replies(self) -> None:
        """There is nothing to send."""

    def abandon(self, reason: str = "abandoned", limit: str = "") -> None:
        """The next primary repeats the writes."""

    def fail(self, bug: Exception, requests: Sequence[Request] = ()) -> None:
        raise bug

    def sends_at_once(self, length: int) -> bool:
        return False

    def reply_sparse(
        self, request: Request, parts: Sequence[Part], hold: Chunk | None = None
    ) -> None:
        raise AssertionError("a rollback does not read")

    def reply_status(self, request: Request, statuses: Mapping[int, Extents]) -> None:
        raise AssertionError("a rollback does not read")

    def reply_file(self, request: Request, data: FileData) -> None:
        raise AssertionError("a rollback does not read")
