"""A simulated node's side of its clients, as the engine does it: requests in, one answer each.

Holds every answer against the promises: who must hold the write, that this node is the only
primary, that what is read may be read, that no request is answered twice or let go of twice.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from repl.core.model.holder import Dismissal
from tests.sim.cells import Event
from tests.sim.disk import SECTOR_BYTES
from tests.sim.ledger import WRITES, Op, OpKind
from tests.sim.limits import Limiter
from tests.sim.peer_port import UNSENT_BYTES_MAX
from tests.sim.requests import give
from tests.sim.violation import Rule, Violation

if TYPE_CHECKING:
    from tests.sim.client import Client
    from tests.sim.lane.driver import SimulatedDriver
    from tests.sim.node import Node

_EVENTS = {
    OpKind.WRITE: Event.WRITE,
    OpKind.ZERO: Event.ZERO,
    OpKind.TRIM: Event.ZERO,
    OpKind.FLUSH: Event.FLUSH,
    OpKind.READ: Event.READ,
}
#: How often a read finds its blocks in the cache, and is answered within the turn.
CACHED = 0.7
#: How often the requests of a dismissed holder are counted.
_DISMISSAL_POLL_S = 0.003


class ClientPort:
    """The clients of one process and their requests in flight."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.clients: list[Client] = []
        self._in_flight: set[Op] = set()
        #: Requests that wait until the peer's socket has taken more, as in the engine.
        self._stalled: list[Op] = []
        self.limiter = Limiter(node, self._pass_limit)

    @property
    def in_flight(self) -> int:
        return len(self._in_flight)

    @property
    def writes_in_flight(self) -> bool:
        return any(op.kind in WRITES for op in self._in_flight)

    @property
    def writes(self) -> list[Op]:
        """The writes that may still have an effect."""
        writes = [op for op in self._in_flight if op.kind in WRITES]
        return [op for op in writes if self._lane is None or not self._lane.will_drop(op)]

    @property
    def _lane(self) -> SimulatedDriver | None:
        return self._node.lane if self._node.client_port is self else None

    @property
    def ghosts(self) -> int:
        """Requests of closed connections that may still have an effect."""
        return sum(1 for op in self._in_flight if not cast("Client", op.owner).holds(op))

    @property
    def client_count(self) -> int:
        """The clients for which a primary that stops will resume its role."""
        return len(self.clients)

    @property
    def is_drained(self) -> bool:
        return not self._in_flight

    def attach(self, client: Client) -> None:
        self.clients.append(client)

    def detach(self, client: Client, noticed_s: float | None = None) -> None:
        self.clients.remove(client)
        if self._lane is not None:
            self._lane.on_client_left(client)

    # What only a gateway acts on.

    def tick(self) -> None:
        """The core's timers have run."""

    def on_stopping(self) -> None:
        """A clean stop begins."""

    def poll(self) -> None:
        """The core's outbox is about to be taken."""

    def before_writes(self, ops: list[Op]) -> None:
        """These writes are about to reach the disk."""

    # Requests.

    def submit(self, op: Op) -> None:
        """A request of a client that is attached here."""
        self.enter(op)
        if self._lane is not None:
            self._lane.submit(op)
        else:
            self._node.backlog.unless_frozen(lambda: self.take(op))

    def enter(self, op: Op) -> None:
        """The request is in flight from now on."""
        self._in_flight.add(op)
        self._node.ledger.submitted(op)
        if op.kind in WRITES and self._node.running:
            self._node.laws.requested(op.offset, op.length)

    @property
    def _must_stall(self) -> bool:
        return bool(self._stalled) or self._node.port.congested

    @property
    def credit_bytes(self) -> int:
        """The payload that the lane may send."""
        return 0 if self._must_stall else UNSENT_BYTES_MAX

    def take(self, op: Op) -> None:
        """The Python path receives a request."""
        if op not in self._in_flight or not self._node.running:
            return  # it waited in a socket that was closed meanwhile
        if self.limiter.keeps(op.owner, op, is_device=bool(getattr(op.owner, "holder", ""))):
            return
        if self._must_stall:
            self._stalled.append(op)
        else:
            self._node.turn(lambda: self._feed(op))

    def _pass_limit(self, op: Op) -> None:
        """No I/O limit holds the request back any more. This is a part of a turn."""
        if self._must_stall:
            self._stalled.append(op)
        else:
            self._feed(op)

    def resume(self) -> None:
        """The turn is over: what was stalled goes on if the socket has room."""
        node = self._node
        if self._stalled and (not node.port.congested or node.core.is_changing_holder):
            node.later(0.0, self._feed_stalled)

    def _feed_stalled(self) -> None:
        stalled, self._stalled = self._stalled, []
        for op in stalled:
            self._feed(op)

    def _feed(self, op: Op) -> None:
        if self._node.core.serving:
            self._node.note(_EVENTS[op.kind])
        give(self._node.core, op)

    def reply(self, op: Op) -> None:
        """The core says that the request is done."""
        node = self._node
        if op not in self._in_flight:
            raise Violation(Rule.OPS, f"{node.name}: {op} was answered twice")
        self._in_flight.discard(op)
        client = cast("Client", op.owner)
        ledger = op.ledger
        assert ledger is not None
        if not client.holds(op):
            node.laws.forgotten(op)
            node.world.lines.told_nobody(node)
            ledger.given_up(op)
            return
        members = node.laws.answered(op)
        node.world.check_serves(node, op)
        if ledger is not node.ledger:
            raise Violation(Rule.KEPT, f"{node.name}: {op} answered by another line of copies")
        if op.kind in WRITES:
            node.world.lines.answered_under.add(node.laws.record.generation.id)
        was_behind = node.peer in ledger.behind
        follower_id = node.laws.record.generation.follower
        follower = min(node.world.names_of([follower_id])) if follower_id else ""
        made = ledger.answered(op, node.world.names_of(members), follower)
        if not was_behind and node.peer in ledger.behind:
            node.world.lines.fell_behind(node.peer, node)
        node.world.check_answer(node, op, members, made)
        client.answered(op)

    def read(self, op: Op) -> None:
        """The core lets a read go: from the cache at once, or from the disk a little later.

        A slow one may return what was there when it began, whatever happened since.
        """
        node = self._node
        before = self.begin_read(op)
        if node.world.dice.disks.random() < CACHED:
            self._read(op, before)
        else:
            node.later(node.world.disk_delay_s(node), lambda: self._read(op, before))

    def begin_read(self, op: Op) -> bytearray:
        """Check that a read may begin, and return what the disk shows now."""
        node = self._node
        node.world.check_serves(node, op)
        if node.laws.record.inconsistent:
            raise Violation(Rule.INCONSISTENT, f"{node.name}: {op} from an inconsistent copy")
        before = node.data.image[op.offset : op.offset + op.length]
        assert op.ledger is not None
        op.ledger.check(before, f"{op} on {node.name}", op.offset)
        return before

    def has_bad_sector(self, op: Op) -> bool:
        """Seeds with bad sectors replace this."""
        return False

    def _read(self, op: Op, before: bytearray) -> None:
        node = self._node
        if op not in self._in_flight:
            return
        try:
            found = node.data.pread(op.offset, op.length)
        except OSError as error:
            node.disk_failed(f"read: {error}")
            node.core.forget(op)
            return
        if cast("Client", op.owner).holds(op):
            self.check_read(op, before, found)
        self.end_read(op, found)

    def end_read(self, op: Op, found: bytes) -> None:
        """Send a read's data to its client."""
        self._in_flight.discard(op)
        assert op.ledger is not None
        client = cast("Client", op.owner)
        if client.holds(op):
            op.acked, op.found = True, found
            client.answered(op)
        op.ledger.given_up(op)

    def check_read(self, op: Op, before: bytearray, found: bytes) -> None:
        assert op.ledger is not None
        what = f"{op} on {self._node.name}"
        for place in range(0, op.length, SECTOR_BYTES):
            sector = found[place : place + SECTOR_BYTES]
            if sector != before[place : place + SECTOR_BYTES]:
                op.ledger.check(sector, what, op.offset + place)

    def forget(self, op: Op) -> None:
        """Nothing of this request happened; its client's connection is closed."""
        if op not in self._in_flight:
            raise Violation(Rule.OPS, f"{self._node.name}: {op} was let go of twice")
        client = cast("Client", op.owner)
        if client.holds(op):
            self.close(client)
        self.free(op)

    def close(self, client: Client) -> None:
        """Close one client's connection without an answer."""
        self.clients.remove(client)
        client.detached()
        for op in self.limiter.remove(client):
            self.free(op)
        if self._lane is not None:
            self._lane.close_clients(client)

    def dismiss(self, dismissal: Dismissal) -> None:
        """Close one holder's connections, and tell the core when their requests have ended."""
        node = self._node
        for client in [each for each in self.clients if each.holder == dismissal.node]:
            self.close(client)
        left = [op for op in self._in_flight if getattr(op.owner, "holder", "") == dismissal.node]

        def look() -> None:
            if self._in_flight.isdisjoint(left):
                node.core.holding.on_dismissed(dismissal)
            else:
                node.later(_DISMISSAL_POLL_S, look)

        node.later(0.0, look)

    def reject(self, op: Op) -> None:
        """A write has changed nothing, and gets an error."""
        client = cast("Client", op.owner)
        self.free(op)
        if client.holds(op):
            client.answered(op)

    def free(self, op: Op) -> None:
        """The engine is done with a request that nobody waits for."""
        self._in_flight.discard(op)
        self._node.laws.forgotten(op)
        assert op.ledger is not None
        op.ledger.given_up(op)

    def abandon(self) -> None:
        """Close every client's connection without an answer."""
        for client in list(self.clients):
            client.detached()
        self.clients.clear()
        for op in self.limiter.remove_all():
            self.free(op)
        if self._lane is not None:
            self._lane.close_clients()

    def end(self, *, silent: bool) -> None:
        """The process is gone, with all that it had not answered; `silent`: with its machine."""
        self.abandon()
        for op in list(self._in_flight):
            self.free(op)
