"""A simulated node's side of its clients with `export = "any"`: the real `Gateway` before the core.

`ClientPort` judges each attempt on the local volume. This port adds the connections, the link, and
the rules of a gateway's caller: one end for each request and each result, and a true reason for
each client that is closed. As in the worker, a holder's device bypasses the gateway.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import TYPE_CHECKING

from repl.core import actions
from repl.core.forwarding.effects import CloseReason, Effects, Job
from repl.core.forwarding.gateway import Gateway, GatewayRoute
from repl.core.forwarding.messages import Forward, Heard, Ping, Reply
from repl.core.wire import PeerError
from repl.node.worker.forwarding import control
from tests.sim.client_port import ClientPort
from tests.sim.forwarding.history import Request, Session
from tests.sim.forwarding.link import PREAMBLE, LinkEnd
from tests.sim.ledger import WRITES, Op, OpKind
from tests.sim.network import Loop
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.client import Client
    from tests.sim.node import Node

#: How long a node may take to notice that a client has left. The last stands for a lost FIN.
NOTICED_S = (0.0, 0.0, 0.01, 8.0)


@dataclass(eq=False)
class Attempt:
    """One job on the local volume. For `ClientPort` it stands in for the client of `op`."""

    port: GatewayPort
    job: Job
    op: Op
    term: int

    @property
    def is_current(self) -> bool:
        """Whether the node has been serving ever since the job began."""
        return self.term == self.port.term

    def holds(self, _op: Op) -> bool:
        return self.is_current

    def answered(self, _op: Op) -> None:
        """`GatewayPort` reports the result, also where `ClientPort` finds no client to tell."""


class GatewayPort(ClientPort):
    """The gateway of one process."""

    def __init__(self, node: Node) -> None:
        super().__init__(node)
        self._world = world = node.world
        self._history = world.history
        node.core.enable_forwarding()
        self._view = node.core.forwarding_view()
        self.gateway = Gateway(self._view, world.random_id, node.core.now, world.timeouts)
        self.began = self._history.now()
        self._accepts_from_s = world.clock.now_s + world.timeouts.meeting_s
        self.loop = Loop(world.clock, node.backlog)
        #: The link that the gateway uses, and all open ends, including those without a preamble.
        self.link: LinkEnd | None = None
        self.ends: list[LinkEnd] = []
        self._sessions: dict[Client, Session] = {}
        #: Sessions whose clients have left, and of which the gateway has not been told.
        self._unnoticed: list[Session] = []
        #: Those of which it has been told.
        self._forgotten: set[Session] = set()
        #: Requests and results that the gateway has taken and not yet returned.
        self._requests: set[Request] = set()
        self._results: set[Attempt] = set()
        self._attempts: dict[Op, Attempt] = {}
        #: Counts the periods in which this process serves.
        self.term = 0
        #: The last moment at which the peer is known to have been in a session with this gateway.
        self._together_at = 0

    # Clients.

    @property
    def ghosts(self) -> int:
        """Only those of devices. The gateway must order its clients' writes by itself."""
        direct = self._in_flight.difference(self._attempts)
        return sum(1 for op in direct if not op.owner.holds(op))

    @property
    def accepts(self) -> bool:
        """Whether the worker takes a client that can be forwarded."""
        node = self._node
        is_ready = self._world.clock.now_s >= self._accepts_from_s or node.serving
        is_refused = self._view.peer_forwards is False and not node.serving
        return is_ready and not (is_refused or node.stopping or node.backlog.frozen)

    @property
    def client_count(self) -> int:
        return len(self.clients) + self.gateway.peer_clients

    def attach(self, client: Client) -> None:
        super().attach(client)
        if client.holder:
            return
        session = self._history.on_connected(client, self._node.name, not client.rides)
        self._sessions[client] = session
        self._in_turn(lambda: self.gateway.connect(session, session.pinned))

    def detach(self, client: Client, noticed_s: float | None = None) -> None:
        if client.holder:
            super().detach(client)
            return
        session = self._end_session(client)
        self._unnoticed.append(session)
        if noticed_s is None:
            noticed_s = self._world.dice.forwarding.choice(NOTICED_S)
        if noticed_s and not self._node.backlog.frozen:
            self._node.later(noticed_s, lambda: self._notice([session]))
        else:
            # A frozen process finds the end of the connection right behind its last requests.
            self._in_turn(lambda: self._notice([session]))

    def close(self, client: Client) -> None:
        if client.holder:
            super().close(client)
        else:
            client.leave()

    def _end_session(self, client: Client) -> Session:
        self.clients.remove(client)
        session = self._sessions.pop(client)
        self._history.on_ended(session)
        return session

    def _notice(self, sessions: list[Session]) -> None:
        for session in sessions:
            if session in self._unnoticed:
                self._unnoticed.remove(session)
                self._forgotten.add(session)
                self.gateway.disconnect(session)

    def submit(self, op: Op) -> None:
        if op.owner.holder:
            if op.kind in WRITES:
                self._history.on_bypassing(op)
            super().submit(op)
            return
        session = self._sessions[op.owner]
        request = self._history.on_request(session, op)

        def give() -> None:
            if session.first_wrote == request.began:
                # The NBD server probes the other connections before a connection's first write.
                self._notice([each for each in self._unnoticed if each.ended < session.began])
            self._requests.add(request)
            self.gateway.request(session, request, op.kind in WRITES, op.offset, op.length)

        self._in_turn(give)

    def _in_turn(self, action) -> None:
        node = self._node
        node.backlog.unless_frozen(lambda: node.client_port is self and node.turn(action))

    # The volume.

    def on_reopened(self) -> None:
        """The process has a new core, for a replica that was discarded."""
        self._node.core.enable_forwarding()
        self.loop.move_to(self._node.backlog)
        self._stalled.clear()
        self.limiter.remove_all()
        for op in list(self._in_flight):
            self.forget(op)

    def tick(self) -> None:
        self.gateway.tick(self._node.core.now)

    def _observe(self) -> None:
        before, self._view = self._view, self._node.core.forwarding_view()
        if before.serving and not self._view.serving:
            self.term += 1
        self.gateway.observe(self._view)

    def _begin(self, job: Job) -> None:
        request = job.op
        op = Op(0, OpKind.FLUSH, 0, 0, False) if request is None else request.op.again()
        op.owner = self._attempts[op] = Attempt(self, job, op, self.term)
        self.enter(op)
        client = None if request is None or job.session else request.session
        if not self.limiter.keeps(client, op, is_device=client is not None and client.pinned):
            super()._pass_limit(op)

    def _pass_limit(self, op: Op) -> None:
        self._observe()
        attempt = self._attempts.get(op)
        if attempt is None or attempt.job.term == self.gateway.term:
            super()._pass_limit(op)
        else:
            self.forget(op)

    def before_writes(self, ops: list[Op]) -> None:
        node = self._node
        for op in ops:
            if attempt := self._attempts.get(op):
                self._history.check_landing(attempt.job.op, node.name, node.data.image)

    def reply(self, op: Op) -> None:
        self._observe()
        super().reply(op)
        self._done(op)

    def read(self, op: Op) -> None:
        self._observe()
        super().read(op)

    def _read(self, op: Op, before: bytearray) -> None:
        self._observe()
        was_in_flight = op in self._in_flight
        super()._read(op, before)
        if was_in_flight and op not in self._in_flight:
            self._done(op)

    def _done(self, op: Op) -> None:
        attempt = self._attempts.pop(op, None)
        if attempt is None:
            return  # it is a device's
        if attempt.job.op is not None:
            self._results.add(attempt)
        self.gateway.done(attempt.job, attempt)

    def forget(self, op: Op) -> None:
        self._observe()
        if op not in self._attempts:
            super().forget(op)
            return
        if op not in self._in_flight:
            raise Violation(Rule.OPS, f"{self._node.name}: {op} was let go of twice")
        self.free(op)
        self.gateway.dropped(self._attempts.pop(op).job)

    def abandon(self) -> None:
        """Close the devices. The gateway decides which of its own clients a demotion closes."""
        for device in [each for each in self.clients if each.holder]:
            self.close(device)
        for op in self.limiter.remove_all():
            self.forget(op)

    def on_stopping(self) -> None:
        """The worker closes its clients and its link before it hands over."""
        for client in list(self._sessions):
            self.gateway.disconnect(self._end_session(client))
            client.detached()
        self._lose_link()
        for end in list(self.ends):
            self.on_link_lost(end)

    def end(self, *, silent: bool) -> None:
        for session in self._sessions.values():
            self._history.on_ended(session)
        super().abandon()
        super().end(silent=silent)
        self.loop.stop()
        for end in self.ends:
            end.close(silent=silent)
        self.ends.clear()

    # The link.

    def on_messages(self, end: LinkEnd, messages: list) -> None:
        def receive() -> None:
            for message in messages:
                if message is PREAMBLE:
                    self._close_link()
                    self.link = end
                    self._node.say("has a link")
                    self.gateway.link_up()
                elif end is self.link:
                    self._receive(*message)

        self._node.turn(receive)

    def _receive(self, message, in_session_at: int) -> None:
        node = self._node
        if isinstance(message, (Forward, Reply)) and self.gateway.is_in_session:
            self._together_at = max(self._together_at, in_session_at)
        if node.world.verbose and not isinstance(message, Ping):
            node.say(f"  ⇐ {_shown(message)}")
        try:
            if not isinstance(message, (Forward, Reply, Heard, Ping)):
                message = control.decode(memoryview(control.encode(message)), node.core.size_bytes)
            self.gateway.receive(message)
        except PeerError as error:
            self._world.peer_error(node, str(error))
        for listener in list(self._world.on_message):
            listener(node, message)

    def on_link_lost(self, end: LinkEnd) -> None:
        if end is self.link:
            self._node.turn(self._lose_link)
        if end in self.ends:
            self.ends.remove(end)
            end.close()

    def disconnect(self) -> None:
        self._lose_link()

    def _lose_link(self) -> None:
        self._close_link()
        self.gateway.link_down()

    def _close_link(self) -> None:
        if self.link is not None:
            self._node.say("loses its link")
            self.ends.remove(self.link)
            self.link.close()
            self.link = None

    # The gateway's effects.

    def poll(self) -> None:
        self._observe()
        while not (effects := self.gateway.take()).empty:
            self._carry_out(effects)
            self._observe()
        if self.gateway.route is not GatewayRoute.WAITING:
            self._accepts_from_s = 0.0
        elif any(each.session in self._forgotten for each in self._requests):
            text = f"{self._node.name} has no primary, and keeps requests of a client that has left"
            raise Violation(Rule.KEPT_REQUESTS, text)
        if len(self._requests) != len(self.gateway.kept):
            text = f"{len(self._requests)} requests are open, {len(self.gateway.kept)} are kept"
            raise Violation(Rule.KEPT_REQUESTS, f"{self._node.name}: {text}")

    def _carry_out(self, effects: Effects) -> None:
        node = self._node
        if effects.drop_link:
            self._close_link()
        for session, reason in effects.close:
            self._close(session, reason)
        for message in effects.send:
            if not isinstance(message, Ping):
                node.effect()
            if isinstance(message, Reply):
                self._results.discard(message.result)
            self.link.send((message, self._history.now() if self.gateway.is_in_session else 0))
        for request, attempt in effects.answers:
            node.effect()
            self._results.discard(attempt)
            self._answer(request, attempt)
        for request in effects.released:
            self._return(request)
            if not request.session.ended:
                raise Violation(Rule.RIDES, f"{node.name} drops {request}, which is connected")
        for attempt in effects.discarded:
            self._results.discard(attempt)
        for job in effects.submit:
            self._begin(job)
        for token in effects.new_writers:
            self._notice(list(self._unnoticed))
            self.gateway.settled(token)
        if effects.new_generation:
            node.core.command(0, actions.LeavePeerBehind())

    def _return(self, request: Request) -> None:
        if request not in self._requests:
            raise Violation(Rule.OPS, f"{self._node.name}: {request} has ended twice")
        self._requests.remove(request)

    def _answer(self, request: Request, attempt: Attempt) -> None:
        self._return(request)
        session, name = request.session, self._node.name
        if attempt.job.op is not request or not attempt.op.acked:
            raise Violation(Rule.OPS, f"{name} answers {request}, which no primary has answered")
        if session.pinned and attempt.port is not self:
            raise Violation(Rule.PINNED, f"{name} has forwarded {request}, a block device")
        if not session.ended:
            self._history.on_answer(request, attempt.op)
            host = attempt.port._node
            if attempt.is_current and host.gateway_port is attempt.port:
                primary = (attempt.port, attempt.term, host.ledger)
                self._history.audit(session, primary, host.name, host.data.image)
            request.op.acked = True
            session.client.answered(request.op)

    def _close(self, session: Session, reason: CloseReason) -> None:
        node = self._node
        if session in self._unnoticed:
            self._unnoticed.remove(session)
        if session.ended:
            return
        node.say(f"closes a client: {reason.value}")
        if not self._is_true(reason, session):
            raise Violation(
                Rule.RIDES, f"{node.name} closes a client without cause: {reason.value}"
            )
        self._end_session(session.client)
        session.client.closed_for = reason.value
        session.client.detached()

    def _is_true(self, reason: CloseReason, session: Session) -> bool:
        """Whether what has really happened could justify this reason."""
        world, peer = self._world, self._world.other(self._node)
        if reason is CloseReason.NOT_PRIMARY:
            return session.pinned
        if reason is CloseReason.CANNOT_FORWARD:
            return not isinstance(peer.client_port, GatewayPort)
        if reason in (CloseReason.DATA_LOST, CloseReason.HISTORY_LOST):
            return len(world.lines.all) > 1 or bool(world.ledger.reset_at)
        if reason is CloseReason.ROLLED_BACK:
            return self._node.snapshots is not None and world.snapshots.has_marked
        since = self._together_at
        others = [each for each in self._history.sessions if each.node == peer.name]
        if reason is CloseReason.OVERWRITTEN:
            return any(each.last_landed > since for each in others)
        if peer.gateway_port is None or peer.gateway_port.began > since:
            return True  # a new process cannot say what its predecessor did
        return any(each.first_wrote and not 0 < each.first_landed < since for each in others)

    @property
    def is_drained(self) -> bool:
        """Whether the gateway holds no request and no result."""
        return not (self._requests or self._results or self._in_flight)


def _shown(message) -> str:
    if isinstance(message, Forward):
        return f"Forward {message.number} {message.op.op}"
    if isinstance(message, Reply):
        return f"Reply {message.number} {message.result.op}"
    if isinstance(message, Heard):
        return f"Heard {message.count}"
    names = (field.name for field in dataclasses.fields(message))
    fields = {name: getattr(message, name) for name in names if name != "lineage"}
    return f"{type(message).__name__} {fields or ''}"
