"""The messages between the gateways of two nodes.

They travel on the link, which keeps their order and may break at any moment. The gateway of the
primary is the host, and the other one is the forwarder. A session begins with four messages:
`Offer`, `Join`, `Welcome` and `Ready`. It ends with `End`, with an `Offer` of either node, or with
the link.
"""

from __future__ import annotations

from dataclasses import dataclass

from repl.core.model.lineage import Lineage

#: (number, offset, length) of a write that is unanswered and may have taken effect.
Doubt = tuple[int, int, int]


@dataclass(frozen=True, slots=True)
class Doubts:
    """The sender's writes in doubt."""

    writes: tuple[Doubt, ...]
    #: The id of the session in which the sender was last a forwarder, if it has given no request to
    #: any primary since. Otherwise 0.
    session: int


@dataclass(frozen=True, slots=True)
class Account:
    """What the sender did as primary while the receiver was away."""

    #: The numbers of the receiver's writes in doubt that the sender never started.
    unstarted: tuple[int, ...]
    #: The numbers of those whose range the sender's clients may have written since.
    overwritten: tuple[int, ...]
    #: A client of the sender began to write, and the receiver was not asked.
    new_writer: bool
    #: The account covers only generations with a higher counter. The sender's worker began then.
    after_counter: int


@dataclass(frozen=True, slots=True)
class Offer:
    """The sender is primary. `term` identifies this period of it."""

    term: int
    volume_id: int
    size_bytes: int
    doubts: Doubts


@dataclass(frozen=True, slots=True)
class Decline:
    """The sender holds another volume, and will not join."""


@dataclass(frozen=True, slots=True)
class Join:
    """The sender asks for a session in the offered term."""

    term: int
    session: int
    doubts: Doubts
    account: Account


@dataclass(frozen=True, slots=True)
class Welcome:
    """The host has finished the requests of all earlier sessions, and accepts new ones."""

    session: int
    lineage: Lineage
    account: Account


@dataclass(frozen=True, slots=True)
class Ready:
    """The forwarder has acted on the host's account, and has sent all that it replays."""


@dataclass(frozen=True, slots=True)
class End:
    """The sender's term is over. It will answer no request that is still open."""


@dataclass(frozen=True, slots=True)
class Generations:
    """The host's lineage has changed. This precedes every reply under the new one."""

    lineage: Lineage


@dataclass(frozen=True, slots=True)
class NewWriter:
    """A client of the sender waits with its first write."""

    token: int


@dataclass(frozen=True, slots=True)
class Settled:
    """The reply to `NewWriter`: no client that has left the sender will start another write."""

    token: int


@dataclass(frozen=True, slots=True)
class AskHeard:
    """A write waits on the host for the forwarder's next `Heard`."""


@dataclass(frozen=True, slots=True)
class Ping:
    """A sign of life, with the number of the sender's clients that can ride through."""

    clients: int


# The next three are made for each request or batch, and a frozen class is slow to create.


@dataclass(slots=True, eq=False)
class Forward:
    """A request of the forwarder. `writes` says whether it changes the given range."""

    number: int
    op: object
    writes: bool
    offset: int
    length: int


@dataclass(slots=True, eq=False)
class Reply:
    """The host's reply to the request `number`."""

    number: int
    result: object


@dataclass(slots=True, eq=False)
class Heard:
    """The forwarder has received the first `count` replies to writes in this session."""

    count: int


Control = (
    Offer
    | Decline
    | Join
    | Welcome
    | Ready
    | End
    | Generations
    | NewWriter
    | Settled
    | AskHeard
    | Ping
)
Message = Forward | Reply | Heard | Control
