"""The gateway's jobs in the local data path, to which they look like the requests of one client.

A client's own `Request` never enters the data path. Each attempt gets a stand-in with the same
payload. The data path can therefore drop an attempt, or finish it late, while the request itself
is sent elsewhere.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from nbdserver.buffers import Chunk
from nbdserver.net.sendfile import FileData
from nbdserver.protocol import NBD_CMD_FLUSH
from nbdserver.requests import Data, Extents, Part, Request, Responder, StatusRequest
from repl.core.forwarding.effects import Job
from repl.node.worker.forwarding.result import RequestResult, block_status, discard, failure

Finished = list[tuple[Job, RequestResult | None]]


class Attempts(Responder):
    """The jobs of one term as primary.

    `on_finished` gets each batch of replies. If the data path drops a job, `on_dropped` gets one of
    the jobs, and all replies are discarded from then on.
    """

    def __init__(
        self,
        term: int,
        on_finished: Callable[[Finished], None],
        on_dropped: Callable[[Job], None],
    ) -> None:
        super().__init__("the gateway", tells_holes=True)
        self.term = term
        self.jobs: dict[Request, Job] = {}
        self._on_finished = on_finished
        self._on_dropped = on_dropped
        self._finished: Finished = []
        self._closed = False

    def begin(self, job: Job) -> Request:
        """Return the request that carries out `job`."""
        op = job.op
        if not isinstance(op, Request):
            request = Request(self, NBD_CMD_FLUSH, 0, b"", 0, 0)
        elif job.session:
            request = op  # the peer's request is attempted only once
            request.connection = self
        elif isinstance(op, StatusRequest):
            request = StatusRequest(
                self, op.command, op.flags, b"", op.offset, op.length, op.contexts
            )
        else:
            chunk = op.chunk
            if chunk is not None:
                chunk.retain()
            request = Request(
                self, op.command, op.flags, b"", op.offset, op.length, op.payload, chunk
            )
        self.jobs[request] = job
        return request

    def close(self) -> None:
        """Discard the queued replies and all later ones, because the term is over."""
        self._closed = True
        for _, result in self._finished:
            discard(result)
        self._finished = []

    def _finish(self, request: Request, result: RequestResult | None) -> None:
        job = self.jobs.pop(request)
        request.connection = None
        if request.chunk is not None:
            request.chunk.release()
        if self._closed:
            discard(result)
        else:
            self._finished.append((job, result))

    # The `Responder` interface, which is documented there.

    @property
    def closed(self) -> bool:
        return self._closed

    def reply(
        self,
        request: Request,
        error: int = 0,
        data: Data | Sequence[Data] | None = None,
        hold: Chunk | None = None,
        text: str = "",
        at: int | None = None,
    ) -> None:
        if data is not None and not error:
            is_whole = isinstance(data, (bytes, bytearray, memoryview))
            self._finish(request, RequestResult([data] if is_whole else data, hold))  # type: ignore[list-item]
            return
        if hold is not None:
            hold.release()
        self._finish(request, failure(error, text, at) if error else None)

    def reply_done(self, requests: Sequence[Request], first: int = 0) -> int:
        for index in range(first, len(requests)):
            if requests[index].connection is not self:
                return index
            self._finish(requests[index], None)
        return len(requests)

    def reply_sparse(
        self, request: Request, parts: Sequence[Part], hold: Chunk | None = None
    ) -> None:
        self._finish(request, RequestResult(parts, hold))

    def reply_status(self, request: Request, statuses: Mapping[int, Extents]) -> None:
        self._finish(request, block_status(statuses))

    def sends_at_once(self, length: int) -> bool:
        return False

    def reply_file(self, request: Request, data: FileData) -> None:
        raise AssertionError("`sends_at_once` is never true")

    def send_replies(self) -> None:
        finished, self._finished = self._finished, []
        if finished:
            self._on_finished(finished)

    def abandon(self, reason: str = "abandoned", limit: str = "") -> None:
        if not self._closed:
            self.close()
            self._on_dropped(Job(None, self.term, 0))

    def fail(self, bug: Exception, requests: Sequence[Request] = ()) -> None:
        raise bug


def original_of(request: Request) -> Request:
    """Return the client's request for which `request` stands in, or else `request` itself."""
    attempts = request.connection
    if isinstance(attempts, Attempts) and isinstance(op := attempts.jobs[request].op, Request):
        return op
    return request
