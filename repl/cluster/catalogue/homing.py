"""When a primary returns to the node of the volume's holder, whose requests then stay local.

The return is an ordinary switch, so no mistake here costs data. It undoes only what has happened
during the hold: a node that attaches a volume as its secondary does not draw the primary. A
node that stays after a migration does.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from repl.cluster.catalogue.entries import NodeState, VolumeEntry
from repl.cluster.catalogue.reports import ClusterView

#: The holder's node must be ready for this long. Each attempt doubles that, up to the maximum.
STEADY_S: Final = 30.0
STEADY_MAX_S: Final = 3600.0
#: After this long without an attempt, the wait is `STEADY_S` again.
FORGET_S: Final = 6 * 3600.0


@dataclass(frozen=True, slots=True)
class Sight:
    """What a node with a replica sees of a held volume."""

    holder: str
    generation: int
    is_primary: bool
    #: An operator's command has made this node the primary since the last sight.
    is_chosen: bool
    #: The holder's node has a replica in sync, a failover would work, and nothing forbids a switch.
    is_ready: bool
    #: The holder is the one that stayed of two.
    has_migrated: bool = False


def may_take(view: ClusterView, volume: VolumeEntry, node: str) -> bool:
    """Return whether the catalogue lets that node become the primary unasked."""
    return (
        node in volume.nodes
        and view.is_up(node)
        and view.state_of(node) is NodeState.ACTIVE
        and volume.settings.get("prefer", "") in ("", node)
        # A switch would restart the services.
        and not volume.settings.get("start")
        and not (volume.move or volume.relocation or volume.creation or volume.is_deleted)
    )


class Homing:
    """One node's decision on when to switch a held volume to its holder's node."""

    def __init__(self) -> None:
        self._first: Sight | None = None
        self._is_displaced = self._is_chosen = False
        self._ready_s = math.inf
        self._wait_s, self._tried_s = STEADY_S, -math.inf

    def observe(self, now_s: float, sight: Sight | None) -> bool:
        """Return whether to switch to the holder's node now.

        `sight` is None without a holder, and while two nodes hold the volume.
        """
        if sight is None or self._first is None or sight.holder != self._first.holder:
            self._first, self._ready_s = sight, math.inf
            self._is_displaced = self._is_chosen = False
        if sight is None or self._first is None:
            return False
        self._is_displaced |= not sight.is_ready or sight.generation != self._first.generation
        self._is_displaced |= sight.has_migrated
        self._is_chosen = sight.is_primary and (self._is_chosen or sight.is_chosen)
        is_wanted = sight.is_primary and self._is_displaced and not self._is_chosen
        self._ready_s = min(self._ready_s, now_s) if is_wanted and sight.is_ready else math.inf
        if now_s - self._tried_s > FORGET_S:
            self._wait_s = STEADY_S
        return now_s - self._ready_s >= self._wait_s

    def on_attempt(self, now_s: float) -> None:
        """Double the wait before the next switch to the holder, even if this one succeeds."""
        self._ready_s, self._tried_s = math.inf, now_s
        self._wait_s = min(2 * self._wait_s, STEADY_MAX_S)
