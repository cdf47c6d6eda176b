"""A gateway's requests and clients, and the effects that it asks its caller to carry out."""

from __future__ import annotations

import enum
from collections.abc import Hashable

from repl.core.forwarding.messages import Message


class CloseReason(enum.Enum):
    """Why a gateway closes a client. The values appear in the status and the metrics."""

    #: An operator promoted a replica with `--lose-data`.
    DATA_LOST = "data-lost"
    #: The primary lacks a generation under which the client was served.
    HISTORY_LOST = "history-lost"
    #: An operator has rolled the volume back to a snapshot.
    ROLLED_BACK = "rolled-back"
    #: A client may have begun to write on the other node while the two were apart.
    SUPERSEDED = "superseded"
    #: The other node may have written over an unanswered write of this client.
    OVERWRITTEN = "overwritten"
    #: This node is not primary, and its peer has no gateway.
    CANNOT_FORWARD = "cannot-forward"
    #: The client must stay on the primary, and this node no longer is.
    NOT_PRIMARY = "not-primary"


class GatewayClient:
    """One client of this node. `handle` is the caller's name for it."""

    __slots__ = ("gone", "handle", "pinned", "served", "token", "writer")

    def __init__(self, handle: Hashable, pinned: bool) -> None:
        self.handle = handle
        #: It never rides through to the other node.
        self.pinned = pinned
        #: A request of it has been given to a primary.
        self.served = False
        #: It has sent a write.
        self.writer = False
        #: While its first write waits for the other node: the token of `NewWriter`. Otherwise 0.
        self.token = 0
        self.gone = False


class GatewayEntry:
    """A request from its arrival until its node has the reply. `client` is None for the peer's."""

    __slots__ = (
        "claimed",
        "client",
        "in_doubt",
        "length",
        "number",
        "offset",
        "op",
        "queued",
        "started",
        "writes",
    )

    def __init__(
        self,
        number: int,
        client: GatewayClient | None,
        op: object,
        writes: bool,
        offset: int,
        length: int,
    ) -> None:
        self.number = number
        self.client = client
        self.op = op
        self.writes = writes
        self.offset = offset
        self.length = length
        #: It holds its range in `WriteOrder`, or waits there for it.
        self.claimed = False
        self.queued = False
        #: It is with the current primary.
        self.started = False
        #: It is a write that a primary may have carried out.
        self.in_doubt = False


class Job:
    """One attempt at a request on the local volume. Use it as the volume's `Op`.

    `entry` and `op` are None for a flush of the gateway's own. `session` is 0 unless the request is
    the peer's.
    """

    __slots__ = ("entry", "op", "session", "term")

    def __init__(self, entry: GatewayEntry | None, term: int, session: int) -> None:
        self.entry = entry
        self.op = None if entry is None else entry.op
        self.term = term
        self.session = session


class Effects:
    """What the caller must do, in the order of the fields."""

    __slots__ = (
        "answers",
        "close",
        "discarded",
        "drop_link",
        "new_generation",
        "new_writers",
        "released",
        "send",
        "submit",
    )

    def __init__(self) -> None:
        #: Close the link for this reason. The gateway already counts it as down.
        self.drop_link = ""
        #: Clients to disconnect without a further reply. The gateway has already forgotten them.
        self.close: list[tuple[Hashable, CloseReason]] = []
        #: Messages for the link.
        self.send: list[Message] = []
        #: (op, result): the replies for this node's clients.
        self.answers: list[tuple[object, object]] = []
        #: Requests of disconnected clients that get no reply.
        self.released: list[object] = []
        #: Results that no request needs any more.
        self.discarded: list[object] = []
        #: Requests for the local volume. Report each with `Gateway.done` or `Gateway.dropped`.
        self.submit: list[Job] = []
        #: Tokens of the peer's new writers. For each, report the clients that have left by now
        #: with `Gateway.disconnect`, and then call `Gateway.settled`.
        self.new_writers: list[int] = []
        #: Give the volume `actions.LeavePeerBehind`.
        self.new_generation = False

    @property
    def empty(self) -> bool:
        """Whether there is nothing to do."""
        return not (
            self.send
            or self.answers
            or self.submit
            or self.close
            or self.released
            or self.discarded
            or self.new_writers
            or self.drop_link
            or self.new_generation
        )
