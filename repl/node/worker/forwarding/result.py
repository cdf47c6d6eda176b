"""The result of a request, which a gateway passes from the primary's data path to the client."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from nbdserver.buffers import Chunk
from nbdserver.protocol import NBD_CMD_READ
from nbdserver.requests import Data, Extents, Part, Request, Responder, StatusRequest


class RequestResult:
    """An error, the parts of a READ, or block status. A plain success is None instead.

    `hold` is a reference to the buffer of `parts`, which whoever uses the result must release.
    """

    __slots__ = ("at", "error", "hold", "parts", "statuses", "text")

    def __init__(self, parts: Sequence[Part] = (), hold: Chunk | None = None) -> None:
        self.parts = parts
        self.hold = hold
        self.statuses: Mapping[int, Extents] | None = None
        self.error = 0
        self.text = ""
        self.at: int | None = None


def failure(error: int, text: str, at: int | None) -> RequestResult:
    """Return the result of a request that failed; the arguments are `Responder.reply`'s."""
    result = RequestResult()
    result.error, result.text, result.at = error, text, at
    return result


def block_status(statuses: Mapping[int, Extents]) -> RequestResult:
    """Return the result of a BLOCK_STATUS."""
    result = RequestResult()
    result.statuses = statuses
    return result


def discard(result: object) -> None:
    """Release the buffer of a result that no client gets."""
    if isinstance(result, RequestResult) and result.hold is not None:
        result.hold.release()


def fits(request: Request, result: RequestResult | None) -> bool:
    """Return whether `result`, which the peer sent, can be the reply to `request`."""
    if result is None:
        return request.command != NBD_CMD_READ and not isinstance(request, StatusRequest)
    if result.error:
        return True
    statuses = result.statuses
    if isinstance(request, StatusRequest):
        return (
            statuses is not None
            and statuses.keys() == request.contexts.keys()
            and all(sum(size for size, _ in each) <= request.length for each in statuses.values())
        )
    size_bytes = 0
    for part in result.parts:
        size_bytes += part if isinstance(part, int) else len(part)
    return request.command == NBD_CMD_READ and size_bytes == request.length


def deliver(connection: Responder, request: Request, result: RequestResult) -> None:
    """Queue `result` as the reply to `request`."""
    parts = result.parts
    if result.error:
        connection.reply(request, result.error, None, None, result.text, result.at)
    elif result.statuses is not None:
        connection.reply_status(request, result.statuses)
    elif len(parts) == 1 and not isinstance(parts[0], int):
        data: Data = parts[0]
        connection.reply(request, 0, data, result.hold)
    else:
        connection.reply_sparse(request, parts, result.hold)
