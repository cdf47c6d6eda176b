"""Whether a new connection may replace an established one. This module does no I/O.

When a new connection arrives, the node pings the established one. That one stays if it answers,
and is replaced only after it has been silent for `SILENCE_S`. A machine that has rebooted resets
the old connection as soon as the ping arrives, so the wait is needed only if that reset is lost.
"""

from __future__ import annotations

from enum import Enum
from typing import Final, NamedTuple

#: A restarted peer dials within 0.3 s, and must be connected within a second.
SILENCE_S: Final = 0.5


class Outcome(Enum):
    """What becomes of the established connection."""

    KEEP = "keep"
    REPLACE = "replace"
    UNDECIDED = "undecided"


class Signs(NamedTuple):
    """What the established connection has shown since the ping."""

    waited_s: float
    has_answered: bool
    #: The time since the kernel last received data on it, which may predate the ping.
    silent_s: float
    #: Whether received data waits for this node, as when its own disk is slow.
    has_unread_data: bool
    has_hung_up: bool


def decide(signs: Signs) -> Outcome:
    """Decide on the established connection."""
    if signs.has_hung_up:
        return Outcome.REPLACE
    if signs.has_answered:
        return Outcome.KEEP
    # The answer may be queued behind other data. That data alone keeps no connection, because a
    # dead peer's last frames may still be on their way.
    if signs.has_unread_data or min(signs.waited_s, signs.silent_s) < SILENCE_S:
        return Outcome.UNDECIDED
    return Outcome.REPLACE
