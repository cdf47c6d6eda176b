"""The states of a volume and of a peer connection, and the legal transitions.

The values appear in the status output and are a public interface. `Phase` is the only state machine
of a peer connection, and `PHASE_TRANSITIONS` is its table. The coarser connection and replication
states derive from it. The sets in this module define what a phase permits; do not add flags for
that elsewhere.
"""

from __future__ import annotations

import enum


class Role(enum.Enum):
    PRIMARY = "primary"
    SECONDARY = "secondary"


class DiskState(enum.Enum):
    DISKLESS = "diskless"
    FAILED = "failed"
    INCONSISTENT = "inconsistent"
    OUTDATED = "outdated"
    CONSISTENT = "consistent"
    UP_TO_DATE = "up-to-date"


class ConnectionState(enum.Enum):
    DISCONNECTED = "disconnected"
    CONNECTING = "connecting"
    CONNECTED = "connected"
    SPLIT_BRAIN = "split-brain"
    REFUSED = "refused"


class ReplicationState(enum.Enum):
    OFF = "off"
    ESTABLISHED = "established"
    SETTLING = "settling"
    SYNC_SOURCE = "sync-source"
    SYNC_TARGET = "sync-target"
    PAUSED = "paused"
    VERIFY_SOURCE = "verify-source"
    VERIFY_TARGET = "verify-target"


class Ending(enum.Enum):
    """How a connection has ended."""

    #: The peer or the network has closed it, or a newer one has replaced it.
    CLOSED = enum.auto()
    #: This node has closed it, as a step of the protocol or on a command.
    CHOSEN = enum.auto()
    SILENT = enum.auto()
    #: The peer still sent something, but a request has timed out.
    SLOW = enum.auto()
    #: The peer's bytes were damaged or violated the protocol.
    BROKEN = enum.auto()


class Task(enum.Enum):
    """Which change of a node's role is under way."""

    ASKING = "asking the peer to agree"
    PROMOTING = "becoming primary"
    DEMOTING = "demoting"
    LEAVING = "leaving"
    COMPARING = "handing over for a full resync"


class ChangeKind(enum.Enum):
    """The kind of generation change in progress."""

    LOSE = "losing a peer"
    JOIN = "adding a peer"
    PROMOTE = "promotion"
    CREATE = "first generation"
    RENEW = "marking a rollback"


class Phase(enum.Enum):
    """The state of one connection to a peer."""

    DOWN = "down"
    #: Connected. The nodes exchange HELLO frames and each computes the handshake's decision.
    HANDSHAKE = "greeting"
    #: In these three, the handshake ended with no data to exchange. IDLE means that both replicas
    #: are fresh, or that this node waits for the peer to change its generation.
    IDLE = "idle"
    REFUSED = "refused"
    SPLIT_BRAIN = "split-brain"
    #: This node is the resync source. It first waits for the target's bitmap, then sends data.
    SOURCE_STARTING = "source-starting"
    SOURCE = "source"
    #: The generation that adds the peer is stored here and on its way to the peer. The source of a
    #: crash-recovery resync is also in this phase while it stores the end of that resync.
    JOINING = "joining"
    #: This node is the resync target.
    TARGET_STARTING = "target-starting"
    TARGET = "target"
    ESTABLISHED = "established"


PHASE_TRANSITIONS: dict[Phase, frozenset[Phase]] = {
    Phase.DOWN: frozenset({Phase.HANDSHAKE}),
    Phase.HANDSHAKE: frozenset(
        {
            Phase.DOWN,
            Phase.IDLE,
            Phase.REFUSED,
            Phase.SPLIT_BRAIN,
            Phase.SOURCE_STARTING,
            Phase.TARGET_STARTING,
        }
    ),
    Phase.IDLE: frozenset({Phase.DOWN}),
    Phase.REFUSED: frozenset({Phase.DOWN}),
    Phase.SPLIT_BRAIN: frozenset({Phase.DOWN}),
    Phase.SOURCE_STARTING: frozenset({Phase.DOWN, Phase.SOURCE}),
    Phase.SOURCE: frozenset({Phase.DOWN, Phase.JOINING, Phase.ESTABLISHED}),
    Phase.JOINING: frozenset({Phase.DOWN, Phase.ESTABLISHED}),
    Phase.TARGET_STARTING: frozenset({Phase.DOWN, Phase.TARGET}),
    Phase.TARGET: frozenset({Phase.DOWN, Phase.ESTABLISHED}),
    Phase.ESTABLISHED: frozenset({Phase.DOWN}),
}

#: Phases in which a primary mirrors its writes to the peer.
MIRRORING = frozenset({Phase.SOURCE, Phase.JOINING, Phase.ESTABLISHED})
#: Phases in which frames of the ordered stream may arrive from the peer.
RECEIVING = frozenset({Phase.TARGET, Phase.ESTABLISHED})
#: Phases after a handshake in which both nodes agreed on whose replica is current.
AGREED = MIRRORING | RECEIVING | {Phase.SOURCE_STARTING, Phase.TARGET_STARTING}


def check_transition(old: Phase, new: Phase) -> None:
    """Assert that `PHASE_TRANSITIONS` allows the transition. A violation is a bug in this node."""
    assert new in PHASE_TRANSITIONS[old], f"illegal transition {old.value} → {new.value}"
