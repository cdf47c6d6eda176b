"""One history of the reads and writes of all clients on both nodes, as the clients see it.

The ledger judges each attempt at a request on a primary's volume, and takes a replay for a new
write. This history knows which attempts belong to one request, and which requests to one
connection. It trusts nothing that a gateway says about either.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field

from tests.sim.disk import SECTOR_BYTES
from tests.sim.ledger import WRITES, Op, OpKind, describe, version_in
from tests.sim.violation import Rule, Violation


@dataclass(eq=False)
class Session:
    """One connection of a client. Points in time are moments of the history, and 0 is never."""

    client: object
    node: str
    pinned: bool
    began: int
    first_wrote: int = 0
    #: When its first write, and its latest, landed on a primary.
    first_landed: int = 0
    last_landed: int = 0
    ended: int = 0
    #: By sector: the newest acknowledged write that this client has made or read.
    seen: dict[int, Request] = field(default_factory=dict)
    #: The primary whose whole replica was last compared with `seen`.
    audited_on: object = None


@dataclass(eq=False)
class Request:
    """One request of a client, however often it is attempted."""

    op: Op
    session: Session
    began: int
    #: When a primary first gave it to its disk.
    landed: int = 0
    acked: int = 0
    #: The attempt that the client got as its answer.
    answered_by: Op | None = None

    def precedes(self, other: Request) -> bool:
        return 0 < self.acked < other.began

    def __repr__(self) -> str:
        return f"{self.op} of a client of {self.session.node}"


def _sectors(op: Op) -> range:
    return range(op.offset // SECTOR_BYTES, (op.offset + op.length) // SECTOR_BYTES)


def _at(image, sector: int, start: int = 0):
    place = sector * SECTOR_BYTES - start
    return image[place : place + SECTOR_BYTES]


class History:
    """All sessions and requests of one world."""

    def __init__(self) -> None:
        self.moment = 0
        self.sessions: list[Session] = []
        #: By sector: its writes, in the order in which they began.
        self._writes: defaultdict[int, list[Request]] = defaultdict(list)
        self._versions: dict[int, Request] = {}
        #: By sector: the writes of rollbacks and of holders, each with its moment.
        self._bypassed: defaultdict[int, list[tuple[int, Op]]] = defaultdict(list)

    def now(self) -> int:
        self.moment += 1
        return self.moment

    def on_connected(self, client: object, node: str, pinned: bool) -> Session:
        self.sessions.append(Session(client, node, pinned, self.now()))
        return self.sessions[-1]

    def on_ended(self, session: Session) -> None:
        session.ended = session.ended or self.now()

    def on_request(self, session: Session, op: Op) -> Request:
        request = Request(op, session, self.now())
        if op.kind in WRITES:
            session.first_wrote = session.first_wrote or request.began
            for sector in _sectors(op):
                self._writes[sector].append(request)
        if op.kind is OpKind.WRITE:
            self._versions[op.number] = request
        return request

    def on_bypassing(self, op: Op) -> None:
        """A rollback or a holder writes past the gateways. Only a later client may see that."""
        for sector in _sectors(op):
            self._bypassed[sector].append((self.now(), op))

    def check_landing(self, request: Request, node: str, image) -> None:
        """A primary is about to write `request` over `image`. It must not replace newer data."""
        left = request.session.ended if not request.acked else 0
        for sector in _sectors(request.op) if request.landed or left else ():
            other = self._versions.get(version_in(_at(image, sector)))
            if other is None or other is request:
                continue
            if 0 < request.landed < other.began:
                text = f"{node} repeats {request} over {other}, which began after it first landed"
                raise Violation(Rule.REPLAY, text)
            if 0 < left < other.session.began:
                text = f"{node} writes {request} over {other}, whose client came after it had left"
                raise Violation(Rule.REPLAY, text)
        session = request.session
        session.last_landed = self.now()
        session.first_landed = session.first_landed or self.moment
        request.landed = request.landed or self.moment

    def on_answer(self, request: Request, attempt: Op) -> None:
        """The client gets the result of `attempt` as its answer."""
        request.acked, request.answered_by = self.now(), attempt
        if attempt.kind in WRITES:
            for sector in _sectors(attempt):
                self._see(request.session, sector, request)
        elif attempt.kind is OpKind.READ:
            for sector in _sectors(attempt):
                self._check_read(request, sector, _at(attempt.found, sector, attempt.offset))

    def audit(self, session: Session, primary: object, node: str, image) -> None:
        """A primary serves the client. A new one must hold what the client has seen."""
        if session.audited_on != primary:
            session.audited_on = primary
            for sector, write in session.seen.items():
                found = _at(image, sector)
                if not self._may_follow(write, sector, found):
                    text = f"{node} serves a client that has seen {write}, and holds "
                    raise Violation(Rule.UNSEEN_LOSS, text + describe(found, sector))

    def _check_read(self, read: Request, sector: int, found) -> None:
        assert read.answered_by is not None
        line = read.answered_by.ledger
        if any(op.sector(sector) == found for _moment, op in self._bypassed.get(sector, ())):
            seen = read.session.seen.get(sector)
            if seen is None or not seen.precedes(read) or self._may_follow(seen, sector, found):
                return
        earlier = [write for write in self._writes.get(sector, ())[-16:] if write.precedes(read)]
        seen = read.session.seen.get(sector)
        if seen is not None and seen.precedes(read) and not self._may_follow(seen, sector, found):
            text = f"{read} returns {describe(found, sector)}; that client has seen {seen}"
            raise Violation(Rule.UNSEEN_LOSS, text)
        kept = [write for write in earlier if line.must_hold(write.answered_by)]
        if kept and not self._may_follow(kept[-1], sector, found):
            text = f"{read} returns {describe(found, sector)} after {kept[-1]} was acknowledged"
            raise Violation(Rule.STALE_READ, text)
        shown = self._versions.get(version_in(found))
        if shown is not None and shown.precedes(read):
            self._see(read.session, sector, shown)

    def _may_follow(self, write: Request, sector: int, found) -> bool:
        """Whether a sector that has held `write` may hold `found` now."""
        return any(
            not other.precedes(write) and other.op.sector(sector) == found
            for other in reversed(self._writes[sector])
        )

    @staticmethod
    def _see(session: Session, sector: int, write: Request) -> None:
        before = session.seen.get(sector)
        if before is None or before.began < write.began:
            session.seen[sector] = write
