"""The values that pass between the core and its caller for automatic failover."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Self

from repl.core.model import advice_frames
from repl.core.wire import Fields, PeerError
from repl.messages.steps import NO_ADVICE, Advice

#: The engine under which a cluster manager promotes, and fencing is the arbiter.
PACEMAKER: Final = "pacemaker"
LEASE_DEFAULT_S: Final = 2.0
FENCE_AFTER_DEFAULT_S: Final = 15.0
#: The longest text that one node's supervisor may send to the other's.
NOTICE_CHARACTERS_MAX: Final = 4000
TEXT_CHARACTERS_MAX: Final = 500
#: The longest value of the register that a frame carries. An ordinary one has about 200.
RECORD_CHARACTERS_MAX: Final = 2000


@dataclass(frozen=True, slots=True)
class FailoverPolicy:
    """One volume's settings for failover."""

    engine: str = "manual"
    #: Identifies the arbiter. Two nodes rely on it only if they name the same. Empty for "manual".
    arbiter_id: str = ""
    lease_s: float = LEASE_DEFAULT_S
    #: The node to promote when the pair is in sync and has no primary, or "".
    prefer: str = ""
    #: Under Pacemaker: how long a primary waits for its peer's consent before it has it fenced.
    fence_after_s: float = FENCE_AFTER_DEFAULT_S
    #: How long a node without proof waits for its peer before it serves anyway; 0 for ever.
    serve_after_outage_s: float = 0.0


class LogPosition(NamedTuple):
    """How far the register's log has come. Each entry raises the revision by one at most.

    `revision_before`, `raft_index` and `revision_after` are measured in that order. Each includes
    the entries that the one before it includes, and all that were committed before the first.
    """

    cluster_id: int
    #: The term of the entry at `raft_index`, or 0 if it is not known.
    term: int
    revision_before: int
    #: The number of committed entries.
    raft_index: int
    revision_after: int


class LentArming(NamedTuple):
    """What an armed primary has last seen of the register. Its new secondary arms with that."""

    value: str
    position: LogPosition | None

    def to_frame(self) -> dict[str, Any]:
        """Return the fields for a STATUS frame."""
        fields: dict[str, Any] = {"armed_at": self.value}
        if self.position is not None:
            # A cluster id has 64 bits, one more than a frame's numbers.
            fields["armed_position"] = ",".join(map(str, self.position))
        return fields

    @classmethod
    def from_frame(cls, fields: Fields) -> Self:
        """Invert `to_frame`. Raises `PeerError`."""
        value = fields.text("armed_at", RECORD_CHARACTERS_MAX)
        if not fields.has("armed_position"):
            return cls(value, None)
        parts = fields.text("armed_position", TEXT_CHARACTERS_MAX).split(",")
        if len(parts) != len(LogPosition._fields) or not all(map(str.isdecimal, parts)):
            raise PeerError("STATUS: armed_position is no position of a log")
        return cls(value, LogPosition(*map(int, parts)))


class RegisterRequest(NamedTuple):
    """A request to the arbiter's register. The caller reports its end with `register_done`.

    Without `value` it is a linearizable read. With `value` it is a compare-and-swap, which must
    succeed only if the whole stored value equals `expected`. None stands for a missing key.
    """

    number: int
    key: str
    expected: str | None = None
    value: str | None = None
    #: The result's `position` must be measured after the request took effect. Otherwise a read may
    #: have one from a moment ago, and a swap needs none.
    needs_fresh_position: bool = False


class RegisterResult(NamedTuple):
    """The end of a `RegisterRequest`. After an `error`, a swap may still take effect."""

    number: int
    #: The value that a read found; None if the key is missing.
    value: str | None = None
    swapped: bool = False
    error: str = ""
    #: None if the register did not give it. Its measurement is that of an earlier result, or began
    #: after those of all earlier results had ended.
    position: LogPosition | None = None
    #: What an operator should do about the `error`, if the register has named its cause.
    remedy: Advice = NO_ADVICE


class PacemakerRequest(NamedTuple):
    """A request to Pacemaker. The caller reports its end with `pacemaker_done`.

    The caller publishes `note` for the peer to read, or withdraws the last one if it is empty. With
    `fence` it also starts to fence the peer, unless that is under way, and does not wait for the
    end. Then it reads a `PacemakerView`. That read must begin after the request arrived.
    """

    number: int
    peer: str
    note: str = ""
    fence: bool = False


class PacemakerView(NamedTuple):
    """What Pacemaker knows of the peer. After an `error`, the other fields mean nothing."""

    number: int
    #: How often the peer was confirmed as fenced, or its volume as stopped. The count never falls
    #: while the daemon runs, and includes no event twice.
    stops: int = 0
    #: A fencing of the peer has begun and not ended.
    is_fencing: bool = False
    #: The note that the peer publishes, or "".
    note: str = ""
    error: str = ""


class Arming(NamedTuple):
    """Whether a replica may claim the volume, and what it has last seen of the arbiter.

    Under Pacemaker, `serial` is the count of the peer's stops that no longer prove anything.

    The caller hands the last one to the next worker of the same daemon. Under etcd, it may also
    hand it to a later daemon of the same boot and arbiter, but then without `is_armed`. It never
    stores it on disk. It must take effect before anything else in its outbox.
    """

    node_id: int
    is_armed: bool
    serial: int
    #: The register was found restored, and the replica has not been armed since.
    has_seen_restore: bool = False
    position: LogPosition | None = None
    #: When the node last ran while it was armed, on the volume's clock. None if a later daemon must
    #: not arm without its peer.
    alive_s: float | None = None
    #: Identifies the volume record that was stored last.
    fingerprint: int = 0


class Notice(NamedTuple):
    """A text from the peer's supervisor. The core carries it and does not interpret it."""

    peer: str
    text: str


class Blocker(NamedTuple):
    """A reason why a failover would not work now. `repl.api.blockers` lists the codes.

    It is worded, because that is how it travels to the peer and comes from there.
    """

    code: str
    why: str
    advice: Advice

    def to_json(self) -> dict[str, Any]:
        """Return the object for the status."""
        return {"code": self.code, "why": self.why, **self.advice.to_json()}

    def to_frame(self) -> dict[str, Any]:
        """Return the object for a STATUS frame."""
        advice = advice_frames.to_frame(self.advice, TEXT_CHARACTERS_MAX)
        return {"code": self.code, "why": self.why[:TEXT_CHARACTERS_MAX], **advice}

    @classmethod
    def from_frame(cls, fields: Fields) -> Self:
        """Invert `to_frame`. Raises `PeerError`."""
        advice = advice_frames.from_frame(fields, TEXT_CHARACTERS_MAX)
        return cls(fields.text("code", 40), fields.text("why"), advice)


FailoverMessage = RegisterRequest | PacemakerRequest | Arming | Notice
