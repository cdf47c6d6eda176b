"""When a primary moves to the node of the volume's holder, whose requests then stay local.

A holder with a current replica then needs no link to another replica's node. The move is an
ordinary switch, so no mistake here costs data.

Beside a node of release 0.5 or older, the move undoes only what has happened during the hold, and
follows a migration. That node could not complete a release that the switch interrupts.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from repl.cluster.catalogue.model.entries import NodeState, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView

#: Before the first attempt, the holder's node must be ready for this long, which ends its attach.
FIRST_S: Final = 1.0
#: Before a later one it must be ready for this long, doubled for each attempt up to the maximum.
STEADY_S: Final = 30.0
STEADY_MAX_S: Final = 3600.0
_DOUBLINGS_MAX: Final = math.ceil(math.log2(STEADY_MAX_S / STEADY_S))
#: After this long without an attempt, the next one is a first one again.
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
    #: The number of its hold.
    number: int = 0
    #: A node with a replica runs release 0.5 or an older one.
    has_older_node: bool = False

    def has_hold_of(self, other: Sight) -> bool:
        return (self.holder, self.number) == (other.holder, other.number)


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
        #: The first and the latest sight of the present hold.
        self._first: Sight | None = None
        self._last: Sight | None = None
        self._is_displaced = False
        self._is_chosen = False
        self._ready_s = math.inf
        self._attempts = 0
        self._tried_s = -math.inf

    def observe(self, now_s: float, sight: Sight | None) -> bool:
        """Return whether to switch to the holder's node now.

        `sight` is None without a holder, and while two nodes hold the volume.
        """
        if sight is None or self._first is None or not sight.has_hold_of(self._first):
            self._on_hold_change(sight)
        self._last = sight
        if sight is None or self._first is None:
            return False
        self._is_displaced |= not sight.is_ready or sight.generation != self._first.generation
        self._is_displaced |= sight.has_migrated
        self._is_chosen = sight.is_primary and (self._is_chosen or sight.is_chosen)
        is_drawn = self._is_displaced or not sight.has_older_node
        is_wanted = sight.is_primary and is_drawn and not self._is_chosen
        self._ready_s = min(self._ready_s, now_s) if is_wanted and sight.is_ready else math.inf
        if now_s - self._tried_s > FORGET_S:
            self._attempts = 0
        return now_s - self._ready_s >= self._wait_s(sight)

    def _on_hold_change(self, sight: Sight | None) -> None:
        # The role has stayed away until the hold ended, so the holder's node was not unstable.
        # A guest that migrates back and forth must not wait longer each time.
        if self._last is not None and not self._last.is_primary:
            self._attempts = 0
        self._first = sight
        self._ready_s = math.inf
        self._is_displaced = False
        self._is_chosen = False

    def _wait_s(self, sight: Sight) -> float:
        if not (self._attempts or sight.has_older_node):
            return FIRST_S
        return min(STEADY_S * (1 << self._attempts), STEADY_MAX_S)

    def on_attempt(self, now_s: float) -> None:
        """Double the wait before the next switch to the holder, even if this one succeeds."""
        self._ready_s = math.inf
        self._tried_s = now_s
        self._attempts = min(self._attempts + 1, _DOUBLINGS_MAX)
