"""Holding clients' requests back for `iops_limit` and `bandwidth_limit`.

`Limiter` stands before everything else in the data path. The core has not seen a request that
waits here, so it checks the lease and the hold afterwards, and nothing that drains the volume waits
for the request. `LimitQueue` has the rule, and docs/internals/io-limits.md the reasons.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Sequence
from typing import Final

from nbdserver.connection import Connection
from nbdserver.protocol import NBD_CMD_FLUSH, NBD_CMD_READ, NBD_CMD_WRITE
from nbdserver.requests import Request
from repl.core.model.io_limits import IoLimits, LimitQueue, Waiting
from repl.node.clock import volume_now_s
from repl.node.worker.datapath.split_writes import payload_bytes

#: The loop's timers count whole milliseconds, and may fire a little early.
TIMER_MARGIN_S: Final = 0.001


class Limiter:
    """The waiting requests of one volume. `begin` runs a turn for those whose wait has ended."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        queue: LimitQueue[Request],
        begin: Callable[[Sequence[Request]], None],
        now_s: Callable[[], float] = volume_now_s,
    ) -> None:
        self._loop = loop
        self._begin = begin
        self._now_s = now_s
        self._queue = queue
        #: Whether a limit applies. While none does, the data path does not call `admit`.
        self.is_on = False
        #: Returns the request as its client has sent it. A gateway submits stand-ins.
        self.original_of: Callable[[Request], Request] = lambda request: request
        #: The requests that have begun after a wait, and the sum of those waits.
        self.delayed_requests = 0
        self.waited_s = 0.0
        self._devices: set[Connection] = set()
        self._backlogged: set[Hashable] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_s: float | None = None

    @property
    def waiting_requests(self) -> int:
        return len(self._queue)

    def has_waiting(self, connection: Connection) -> bool:
        """Return whether a request of this client waits for a limit."""
        return self._queue.has_waiting(connection)

    def set_limits(self, limits: IoLimits) -> None:
        """Apply other limits, and begin the waiting requests that they allow."""
        self._queue.set_limits(limits)
        self.is_on = limits.has_any
        self._release()

    def add_device(self, connection: Connection) -> None:
        """Note that a new client is a block device, whose requests must not time out."""
        self._devices = {each for each in self._devices if not each.closed}
        self._devices.add(connection)

    def admit(self, requests: Sequence[Request]) -> list[Request]:
        """Keep new requests, and return all that may begin now."""
        now_s = self._now_s()
        flushes: list[Request] = []
        for request in requests:
            if request.command == NBD_CMD_FLUSH:
                flushes.append(request)  # it covers only acknowledged writes, so it may overtake
                continue
            client = self.original_of(request).connection
            waiting = Waiting(request, now_s, _transfer_bytes(request), payload_bytes(request))
            self._queue.add(client, waiting, is_device=client in self._devices)
        return self._take_due(now_s) + flushes

    def on_closed(self, connection: Connection) -> None:
        """Drop the requests of a closed connection, so that nothing waits for them."""
        dropped = self._queue.remove(connection)
        self._follow_queue()
        for waiting in dropped:
            connection.reply(waiting.op)

    def take_all(self) -> list[Request]:
        """Remove and return the waiting requests, because their clients are being closed."""
        taken = self._queue.remove_all()
        self._follow_queue()
        return [waiting.op for waiting in taken]

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_due_s = None
        self._release()

    def _release(self) -> None:
        if requests := self._take_due(self._now_s()):
            self._begin(requests)

    def _take_due(self, now_s: float) -> list[Request]:
        due = self._queue.take_due(now_s)
        self._follow_queue()
        requests: list[Request] = []
        for waiting in due:
            request = waiting.op
            assert request.connection is not None
            if request.connection.closed:
                # The gateway's term has ended, and it may have sent this request elsewhere.
                request.connection.reply(request)
                continue
            if now_s > waiting.arrived_s:
                self._count_wait(request, now_s - waiting.arrived_s)
            requests.append(request)
        return requests

    def _count_wait(self, request: Request, waited_s: float) -> None:
        self.delayed_requests += 1
        self.waited_s += waited_s
        # The latency must not include the wait: it steers background work, and alerts watch it.
        self.original_of(request).arrived_s += waited_s

    def _follow_queue(self) -> None:
        """Set the timer for the next request, and stop reading from backlogged clients."""
        due_s = self._queue.next_due_s
        if due_s != self._timer_due_s:
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            if due_s is not None:
                delay_s = max(due_s - self._now_s(), 0.0) + TIMER_MARGIN_S
                self._timer = self._loop.call_later(delay_s, self._on_timer)
            self._timer_due_s = due_s
        backlogged = self._queue.backlogged()
        for client in backlogged ^ self._backlogged:
            if isinstance(client, Connection):
                client.set_backlogged(client in backlogged)
        self._backlogged = backlogged


def _transfer_bytes(request: Request) -> int:
    """Return what counts against `bandwidth_limit`. A trim or a zeroing transfers no data."""
    return request.length if request.command in (NBD_CMD_READ, NBD_CMD_WRITE) else 0
