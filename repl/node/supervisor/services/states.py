"""What is demanded of a volume's services, and the states that they can be in."""

from __future__ import annotations

import enum


class Duty(enum.Enum):
    """What the volume's state demands of its services."""

    RUN = enum.auto()
    #: The worker is silent, or may resume as primary. The services stay as they are.
    WAIT = enum.auto()
    #: This node does not serve the volume, so its device answers no request.
    LEAVE = enum.auto()
    #: This node may have been replaced. It lets go as for `LEAVE`, but the role may return.
    YIELD = enum.auto()

    @property
    def lets_go(self) -> bool:
        return self in (Duty.LEAVE, Duty.YIELD)


class StopReason(enum.Enum):
    """A reason to keep the services stopped on a primary."""

    OPERATOR = enum.auto()
    DEMOTION = enum.auto()
    CLOSING = enum.auto()


class State(enum.Enum):
    """The state of one service, or of all. Status shows the value."""

    STOPPED = "stopped"
    STARTING = "starting"
    RUNNING = "running"
    STOPPING = "stopping"
    FAILED = "failed"
    UNFORMATTED = "unformatted"
    #: Of one service: a crashed daemon has left it.
    UNKNOWN = "unknown"
    #: Of all: an operator has stopped them on the primary.
    HELD = "held"
    #: Of all: another volume that they mount has no primary, or an operator must accept a fork.
    WAITING = "waiting"
