"""The NBD clients of a data path: their connections, and the turns for their requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from nbdserver.connection import Connection
from nbdserver.ordering.reconnect_barrier import ReconnectBarrier
from nbdserver.requests import Request
from repl.core.model.holder import Dismissal
from repl.core.model.io_limits import LimitQueue
from repl.core.volume import Volume
from repl.node.worker.datapath.busy_poll import BusyPoll
from repl.node.worker.datapath.feeder import RequestFeeder
from repl.node.worker.datapath.lane.driver import LaneDriver
from repl.node.worker.datapath.limiter import Limiter
from repl.node.worker.datapath.pacing import Pacer
from repl.node.worker.datapath.turns import Turns


class Clients:
    """The clients of one volume. It implements nbdserver's `Backend`.

    A request passes `Limiter`, `Pacer` and `RequestFeeder`, and may wait in the first two.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        volume: Volume,
        turns: Turns,
        *,
        limit_queue: LimitQueue[Request],
        pacer: Pacer,
        feeder: RequestFeeder,
        lane: LaneDriver,
        spin: BusyPoll,
        leave_s: float,
        on_change: Callable[[], None],
    ) -> None:
        self._loop = loop
        self._volume = volume
        self._turns = turns
        self._pacer = pacer
        self._feeder = feeder
        self._lane = lane
        self._spin = spin
        self._on_change = on_change
        self.limiter = Limiter(loop, limit_queue, self._on_released)
        self.connections: set[Connection] = set()
        #: The names of the clients that reach the volume through `execute` only.
        self.other_names: list[str] = []
        #: A new client waits here until no request of a departed client can still take effect.
        self._reconnect_barrier = ReconnectBarrier(loop, leave_s, lambda _gone: None)

    # Connections.

    @property
    def names(self) -> list[str]:
        """The names of the connected clients, for display."""
        return sorted(connection.peer_name for connection in self.connections)

    def add(self, connection: Connection, holder: str = "") -> None:
        """Serve a negotiated client, once no request of a closed connection can take effect.

        `holder` is the node of a holder's device.
        """
        if not self._volume.serving:
            connection.abandon("this node is not primary any more")
            return
        self.connections.add(connection)
        self._lane.watch(connection)
        self._reconnect_barrier.begin(connection, holder)
        self._on_change()

    def disconnected(self, connection: Connection) -> None:
        """Remove a disconnected client. Its requests in flight complete without a reply."""
        self.connections.discard(connection)
        self.limiter.on_closed(connection)
        if not self._turns.is_closed:
            self._loop.call_soon(self._on_change)

    def abandon_all(self) -> None:
        """Close all connections without replying to their pending requests."""
        for connection in list(self.connections):
            connection.abandon("the volume is not served here any more")

    def dismiss(self, dismissal: Dismissal) -> None:
        """Close a holder's connections. Tell the core when their requests have no more effect."""
        report = partial(self._report_dismissed, dismissal)
        self._reconnect_barrier.dismiss(dismissal.node, "its hold is ending", report)

    def _report_dismissed(self, dismissal: Dismissal) -> None:
        feed = partial(self._volume.holding.on_dismissed, dismissal)
        self._loop.call_soon(self._turns.run_turn, feed)

    # Requests.

    def submit(self, connection: Connection, requests: Sequence[Request]) -> None:
        """Run a turn for a client's requests."""
        self.execute(requests, connection.requests_in_flight, connection.bytes_in_flight)

    def execute(self, requests: Sequence[Request], in_flight: int, size_bytes: int) -> None:
        """Like `submit`, for requests of any `Responder`. The numbers describe its load."""
        turns = self._turns
        turns.begin()
        self._lane.on_python_requests(len(requests))
        if self.limiter.is_on:
            requests = self.limiter.admit(requests)
            if not requests:
                self._spin.stop()
                turns.run()
                return
        self._feeder.feed(self._pacer.admit(requests, not turns.is_running))
        count = max(in_flight, len(self._volume.writes_in_flight))
        turns.run()
        self._spin.after_turn(self._volume.now, count, size_bytes)

    def take_waiting(self) -> list[Request]:
        """Remove and return the requests that have yet to reach the core."""
        return self._pacer.take_all_writes() + self.limiter.take_all()

    def _on_released(self, requests: Sequence[Request]) -> None:
        """Run a turn for requests that have waited for an I/O limit."""
        self._turns.run_turn(partial(self._feed_released, requests))

    def _feed_released(self, requests: Sequence[Request]) -> None:
        self._feeder.feed(self._pacer.admit(requests, not self._turns.is_running))
