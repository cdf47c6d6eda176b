"""What a peer has made known of itself: in a handshake, in STATUS, and when it went away."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, NamedTuple

from repl.core.model.lineage import Lineage
from repl.core.model.sides import Sides, sides_from
from repl.core.model.throttle import ThrottleSettings, settings_from
from repl.core.model.undo import Room, room_from
from repl.core.wire import Fields

UNKNOWN: Final = "unknown"
#: The code of the GOODBYE frame with which one of three nodes declines to replicate with another.
DECLINED: Final = "NOT_A_SOURCE"


class HandshakeTerms(NamedTuple):
    """The peer's settings in the last agreed handshake. They outlive its connection."""

    #: Whether the peer named this node's arbiter; None before the first such handshake.
    shares_arbiter: bool | None = None
    #: The read lease that the peer announced, or 0.
    lease_s: float = 0.0
    #: Whether the peer allowed wide write intents.
    allows_wide: bool = False
    #: As in the peer's HELLO.
    failover_level: int = 0


class ReportedStatus(NamedTuple):
    """What the STATUS frames of one connection have said."""

    role: str = UNKNOWN
    disk_state: str = UNKNOWN
    throttle: ThrottleSettings = ThrottleSettings()
    #: The room in the peer's undo area; None if the peer reports none.
    undo_room: Room | None = None
    offers_rest: bool = False
    #: What limits the resync of which the peer is the source, and that resync's priority.
    resync_limited_by: str = ""
    resync_priority: str = ""
    #: With three replicas: the nodes that the peer sees in sync.
    in_sync: tuple[str, ...] = ()
    #: With three replicas: the sides of a split-brain that the peer has seen.
    sides: Sides = ()

    def updated(self, fields: Fields) -> ReportedStatus:
        """Return the status after another STATUS frame. Raises `PeerError`."""
        return ReportedStatus(
            fields.text("role", 40),
            fields.text("disk_state", 40),
            settings_from(fields),
            room_from(fields),
            fields.flag("rests") if fields.has("rests") else self.offers_rest,
            _text_or(fields, "resync_limited_by", self.resync_limited_by),
            _text_or(fields, "resync_priority", self.resync_priority),
            _names(fields, "in_sync"),
            sides_from(fields) if fields.has("sides") else self.sides,
        )


def _names(fields: Fields, name: str) -> tuple[str, ...]:
    text = fields.text(name, 200) if fields.has(name) else ""
    return tuple(text.split(",")) if text else ()


def _text_or(fields: Fields, name: str, former: str) -> str:
    return fields.text(name, 40) if fields.has(name) else former


class ShownReplica(NamedTuple):
    """The state of another node's replica, as in its HELLO."""

    node_id: int
    lineage: Lineage
    is_primary: bool = False
    cache_lost: bool = False
    inconsistent: bool = False
    outdated: bool = False


class Sighting(NamedTuple):
    """With three replicas: what a node has shown in a handshake that was then declined."""

    #: When that connection began, and when the handshake was decided.
    connected_s: float
    at_s: float
    #: It may serve, or may have writes that this node lacks.
    has_better_claim: bool
    replica: ShownReplica


@dataclass(slots=True)
class PeerAbsence:
    """Since when a peer is away, and the signs that tell whether it is alive meanwhile."""

    #: When the peer was last established or joining, or last showed a newer generation, on the
    #: volume's monotonic clock. `reconnect_grace_s` counts from here.
    since_s: float
    #: The reason and code of the peer's last refusal. Cleared when its HELLO arrives.
    refusal: str = ""
    refusal_code: str = ""
    #: This node refused the peer's last HELLO, which showed a replica without history.
    shows_replacement: bool = False
    #: When the peer's machine last held a connection of this node that it had not taken.
    offer_waited_s: float = -math.inf
    #: The peer has announced a clean stop, and sent no HELLO since. For display only.
    has_stopped: bool = False
    #: The peer was stopped as a primary with clients, and will ask for that role again.
    will_resume: bool = False
    #: None again once a handshake is accepted.
    sighting: Sighting | None = None
    #: The third node's last HELLO showed that an operator has promoted it in this node's place.
    is_successor: bool = False
