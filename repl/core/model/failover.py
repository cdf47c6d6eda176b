"""The values that pass between the core and its caller for automatic failover."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

LEASE_DEFAULT_S: Final = 2.0
#: The longest text that one node's supervisor may send to the other's.
NOTICE_CHARACTERS_MAX: Final = 4000


@dataclass(frozen=True, slots=True)
class FailoverPolicy:
    """One volume's settings for failover."""

    engine: str = "manual"
    #: Identifies the arbiter. Two nodes rely on it only if they name the same. Empty for "manual".
    arbiter_id: str = ""
    lease_s: float = LEASE_DEFAULT_S
    #: The node to promote when the pair is in sync and has no primary, or "".
    prefer: str = ""


class RegisterRequest(NamedTuple):
    """A request to the arbiter's register. The caller reports its end with `register_done`.

    Without `value` it is a linearizable read. With `value` it is a compare-and-swap, which must
    succeed only if the whole stored value equals `expected`. None stands for a missing key.
    """

    number: int
    key: str
    expected: str | None = None
    value: str | None = None


class RegisterResult(NamedTuple):
    """The end of a `RegisterRequest`. After an `error`, a swap may still take effect."""

    number: int
    #: The value that a read found; None if the key is missing.
    value: str | None = None
    swapped: bool = False
    error: str = ""


class Arming(NamedTuple):
    """Whether a replica may claim the volume, and the highest serial that it has read.

    The caller hands the last one to the next worker of the same daemon, and never stores it on
    disk. It must take effect before anything else in its outbox.
    """

    node_id: int
    is_armed: bool
    serial: int


class Notice(NamedTuple):
    """A text from the peer's supervisor. The core carries it and does not interpret it."""

    peer: str
    text: str


class Blocker(NamedTuple):
    """A reason why a failover would not work now. `repl.api.blockers` lists the codes."""

    code: str
    why: str
    next_step: str


FailoverMessage = RegisterRequest | Arming | Notice
