"""The NBD backend of a volume with `export = "any"`: feed the gateway, and carry out its effects.

This is a hot path, with one turn per wake-up. A request stays in its client's receive buffer until
it is answered, so the client's limits bound the memory for kept requests. The gateway in the core
makes all decisions.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Final

from nbdserver.connection import Connection
from nbdserver.limits import Limits
from nbdserver.ordering.reconnect_barrier import ReconnectBarrier
from nbdserver.requests import Request, StatusRequest
from repl.core import actions
from repl.core.forwarding.effects import CloseReason, Effects, Job
from repl.core.forwarding.gateway import Gateway
from repl.core.forwarding.messages import Forward, Message, Reply
from repl.core.model.timeouts import Timeouts
from repl.core.wire import PeerError
from repl.node.clock import volume_now_s
from repl.node.contexts import OUT_OF_SYNC_PREFIX
from repl.node.worker.datapath.loop import DataPath
from repl.node.worker.forwarding import result as results
from repl.node.worker.forwarding.attempts import Attempts, Finished
from repl.node.worker.forwarding.frames import changes_data
from repl.node.worker.forwarding.link import ForwardingLink
from repl.node.worker.forwarding.result import RequestResult
from repl.system.tls.stream import TlsSocket

#: A batch of forwarded reads moves on in slices of this many, unless only a few would be left. A
#: whole batch would go round from the client to the forwarder to the host, and keep one busy at
#: a time.
SLICE_READS: Final = 16
SLICE_REST_MIN: Final = 4


class ForwardingBackend:
    """The clients and the link of one gateway. It implements nbdserver's `Backend`.

    `on_change` follows a change of the clients or the route. `on_closed` gets the clients that the
    gateway has closed, and `on_link_lost` the reason why a link has ended.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        data_path: DataPath,
        limits: Limits,
        random_id: Callable[[], int],
        *,
        on_change: Callable[[], None],
        on_closed: Callable[[CloseReason, list[str]], None],
        on_link_lost: Callable[[str], None],
    ) -> None:
        volume = data_path.volume
        self._loop = loop
        #: None while the volume is being opened again.
        self.data_path: DataPath | None = data_path
        self._size_bytes = volume.size_bytes
        self._timeouts = volume.timeouts
        self._peer_contexts = {OUT_OF_SYNC_PREFIX + name for name in volume.peer_names}
        self._on_change = on_change
        self._on_closed = on_closed
        self._on_link_lost = on_link_lost
        self.gateway = Gateway(volume.forwarding_view(), random_id, volume_now_s(), volume.timeouts)
        self._route = self.gateway.route
        #: Each connected client, and whether it must stay on the primary.
        self.clients: dict[Connection, bool] = {}
        self._barrier = ReconnectBarrier(loop, limits.leave_s, lambda _gone: None)
        self.link: ForwardingLink | None = None
        self._attempts: Attempts | None = None
        #: Jobs that have not been given to the data path yet.
        self._jobs: list[Job] = []
        self._running = False

    def tick(self) -> None:
        """Run the gateway's timers."""
        self._observe()
        self.gateway.tick(volume_now_s())
        self._run()

    def on_volume_changed(self) -> None:
        """Act on a change of the local volume. The data path may be in the middle of a turn."""
        self._observe()
        self._run(in_data_path=True)

    def _observe(self) -> None:
        if self.data_path is not None:
            volume = self.data_path.volume
            if volume.size_bytes != self._size_bytes:
                self._size_bytes = volume.size_bytes
                if self.link is not None:
                    self.link.set_size(volume.size_bytes)
            view = volume.forwarding_view()
            self.gateway.observe(view)
            if not view.serving and self._attempts is not None:
                self._attempts.close()
                self._attempts = None

    # Clients.

    def set_timeouts(self, timeouts: Timeouts) -> None:
        """Take the timeouts of a reload."""
        self._timeouts = timeouts
        self.gateway.set_timeouts(timeouts)

    def add_client(self, connection: Connection, pinned: bool) -> None:
        """Serve a negotiated client, once no request of a closed connection can take effect."""
        self.clients[connection] = pinned
        if pinned and self.data_path is not None:
            # It blocks a demotion, and is closed by one.
            self.data_path.clients.connections.add(connection)
        self._barrier.begin(connection)
        self._observe()
        self.gateway.connect(connection, pinned)
        self._run()
        self._on_change()

    def submit(self, connection: Connection, requests: Sequence[Request]) -> None:
        """Run a turn for a client's requests."""
        if self.data_path is not None and not self.gateway.term:
            self.data_path.lane.share.on_forwarded(volume_now_s())
        gateway, reads, left = self.gateway, 0, len(requests)
        for request in requests:
            writes = changes_data(request.command)
            gateway.request(connection, request, writes, request.offset, request.length)
            reads += not writes
            left -= 1
            if reads >= SLICE_READS and left >= SLICE_REST_MIN and not gateway.term:
                reads = 0
                self._run()
        self._run()

    def disconnected(self, connection: Connection) -> None:
        """Remove a disconnected client."""
        self.clients.pop(connection, None)
        if self.data_path is not None:
            self.data_path.clients.connections.discard(connection)
        self.gateway.disconnect(connection)
        self._run(in_data_path=True)
        self._on_change()

    def abandon_clients(self) -> None:
        """Close all client connections without replying to their pending requests."""
        for connection in list(self.clients):
            connection.abandon("the volume is not served here any more")

    # The link.

    def add_link(self, sock: socket.socket | TlsSocket) -> None:
        """Start using a new link, in place of the old one."""
        self.drop_link()
        timeout_s = self._timeouts.peer_timeout_s
        self.link = ForwardingLink(
            self._loop, sock, self._size_bytes, timeout_s, self._on_messages, self._on_lost
        )
        self.gateway.link_up()
        self._run()

    def drop_link(self) -> None:
        """Close the link, if there is one."""
        self._close_link()
        self.gateway.link_down()
        self._run()

    def on_peer_changed(self, name: str) -> None:
        """Close the link to the former peer, after a move."""
        self._peer_contexts.add(OUT_OF_SYNC_PREFIX + name)
        self.drop_link()

    def _close_link(self) -> None:
        link, self.link = self.link, None
        if link is not None:
            link.close()

    def _on_lost(self, reason: str) -> None:
        self.drop_link()
        self._on_link_lost(reason)

    def _on_messages(self, messages: list[Message]) -> None:
        gateway, reads, left = self.gateway, 0, len(messages)
        gateway.link_alive()
        for message in messages:
            if isinstance(message, Reply):
                self._check_reply(message)
                reads += message.result is not None
            elif isinstance(message, Forward):
                reads += not message.writes
            gateway.receive(message)
            left -= 1
            if reads >= SLICE_READS and left >= SLICE_REST_MIN:
                reads = 0
                self._run()
            if not gateway.is_linked:
                break
        self._run()

    def _check_reply(self, reply: Reply) -> None:
        """Make the peer's reply fit for this node's client. Raises PeerError."""
        request, result = self.gateway.forwarded(reply.number), reply.result
        if not isinstance(request, Request):
            return
        assert result is None or isinstance(result, RequestResult)
        if not results.fits(request, result):
            raise PeerError(f"the reply to the request {reply.number} does not fit it")
        if result is None:
            return
        connection = request.connection
        if isinstance(request, StatusRequest) and result.statuses is not None:
            # The client asks what this node's peer lacks. That is the primary, which lacks nothing.
            result.statuses = {
                context: [(request.length, 0)]
                if request.contexts[context] in self._peer_contexts
                else extents
                for context, extents in result.statuses.items()
            }
        elif isinstance(connection, Connection) and connection.unsent_bytes:
            # The client reads slowly. Each slice would keep a whole receive buffer alive.
            result.parts = [part if isinstance(part, int) else bytes(part) for part in result.parts]

    # The local data path.

    def _on_finished(self, finished: Finished) -> None:
        self._observe()
        gateway = self.gateway
        for job, result in finished:
            gateway.done(job, result)
        self._run(in_data_path=True)

    def _on_dropped(self, job: Job) -> None:
        self._observe()
        self.gateway.dropped(job)
        self._run(in_data_path=True)

    def _submit_jobs(self) -> None:
        jobs, self._jobs = self._jobs, []
        term, attempts, data_path = self.gateway.term, self._attempts, self.data_path
        if not term or data_path is None:
            return
        if attempts is None or attempts.term != term:
            attempts = self._attempts = Attempts(term, self._on_finished, self._on_dropped)
        requests = [attempts.begin(job) for job in jobs if job.term == term]
        size_bytes = 0
        for request in requests:
            size_bytes += request.length
        data_path.clients.execute(requests, len(attempts.jobs), size_bytes)

    # The turn.

    def _run(self, in_data_path: bool = False) -> None:
        """Carry out the gateway's effects until there are none.

        The data path's turns do not nest. Inside one, new jobs wait for the loop's next round.
        """
        if self._running:
            return
        self._running = True
        try:
            while True:
                effects = self.gateway.take()
                if not effects.empty:
                    self._carry_out(effects)
                elif self._jobs and not in_data_path:
                    self._submit_jobs()
                else:
                    break
        finally:
            self._running = False
        if self._jobs:
            self._loop.call_soon(self._run)
        if self.gateway.route is not self._route:
            self._route = self.gateway.route
            self._on_change()

    def _carry_out(self, effects: Effects) -> None:
        if effects.drop_link:
            self._close_link()
            self._on_link_lost(effects.drop_link)
        if effects.close:
            self._close_clients(effects.close)
        if effects.send:
            assert self.link is not None
            self.link.send_messages(effects.send)
        if effects.answers:
            _answer(effects.answers)
        for request in effects.released:
            assert isinstance(request, Request) and request.connection is not None
            assert request.connection.closed, "a client would get a reply that no primary gave"
            request.connection.reply(request)
        for result in effects.discarded:
            results.discard(result)
        self._jobs += effects.submit
        for token in effects.new_writers:
            self._close_dead_new_writers()
            self._barrier.on_foreign_writer(partial(self._on_settled, token))
        if effects.new_generation:
            self._loop.call_soon(self._leave_peer_behind)

    def _close_clients(self, closed: list[tuple[Hashable, CloseReason]]) -> None:
        names: dict[CloseReason, list[str]] = {}
        for connection, reason in closed:
            assert isinstance(connection, Connection)
            names.setdefault(reason, []).append(connection.peer_name)
            connection.abandon(reason.value)
        for reason, each in names.items():
            self._on_closed(reason, each)

    def _close_dead_new_writers(self) -> None:
        """Drop the first writes of clients that are gone. The peer's may wait for them in turn."""
        for connection in self.gateway.waiting_writers:
            assert isinstance(connection, Connection)
            if connection.client_has_left and not connection.disconnect_asked:
                connection.abandon("it has disconnected and is delaying a new writer")

    def _on_settled(self, token: int) -> None:
        self.gateway.settled(token)
        self._run(in_data_path=True)

    def _leave_peer_behind(self) -> None:
        if self.data_path is not None and not self.gateway.is_in_session:
            self.data_path.volume.command(0, actions.LeavePeerBehind())
            self.data_path.run()


def _answer(answers: list[tuple[object, object]]) -> None:
    answered = set()
    for request, result in answers:
        assert isinstance(request, Request)
        connection = request.connection
        assert connection is not None
        if isinstance(result, RequestResult):
            results.deliver(connection, request, result)
        else:
            connection.reply(request)
        answered.add(connection)
    for connection in answered:
        connection.send_replies()
