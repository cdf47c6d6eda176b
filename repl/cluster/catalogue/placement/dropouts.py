"""When a replica counts as one that keeps dropping out, and for how long it was unusable.

This module does no I/O, and guards no data. docs/internals/catalogue.md gives the reasons.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

#: A dropout is forgotten this long after it began.
MEMORY_S: Final = 86400.0
#: A replica with so many dropouts keeps dropping out.
DROPOUTS_MIN: Final = 3
#: The losses within this time of a dropout's start belong to it, as when a cable is replugged.
SAME_DROPOUT_S: Final = 30.0
#: If a replica is back on another network path within this time, only the old path has failed.
PATH_CHANGE_S: Final = 15.0
#: A replica has recovered after this time without a dropout, or after twice its recent intervals.
RECOVERED_S: Final = 3600.0
#: Of a longer time between two observations, only this much counts: the observer was paused.
STEP_S_MAX: Final = 5.0


class Presence(enum.Enum):
    """Another replica, as this node sees it at one moment."""

    IN_SYNC = enum.auto()
    #: It is connected, and not in sync yet.
    CATCHING_UP = enum.auto()
    #: It is not connected. That has only just begun, or no node has taken over from it yet.
    AWAITED = enum.auto()
    #: It is not connected to this primary, and has announced nothing.
    LOST = enum.auto()
    #: Its absence says nothing about it: that is planned, or this node is the cause.
    EXCUSED = enum.auto()


class Series(NamedTuple):
    """The dropouts of the last day."""

    dropouts: int
    #: Their total time, without that in which the primary reached no other node either.
    unusable_s: float


@dataclass(frozen=True, slots=True)
class _Dropout:
    began_s: float
    ended_s: float
    unusable_s: float = 0.0
    #: The rest of its time, in which the primary reached no other node either.
    cut_off_s: float = 0.0

    def joined(self, later: _Dropout) -> _Dropout:
        unusable_s = self.unusable_s + later.unusable_s
        return _Dropout(self.began_s, later.ended_s, unusable_s, self.cut_off_s + later.cut_off_s)


class History:
    """The dropouts of one replica. Call `observe` at each change, and every few seconds."""

    def __init__(self) -> None:
        self._past: list[_Dropout] = []
        self._current: _Dropout | None = None
        #: Only a replica that has been in sync since its last excuse can drop out.
        self._has_joined = False

    def observe(self, now_s: float, presence: Presence, *, reaches_others: bool) -> None:
        """Note the replica's state, and whether this node is in contact with other nodes."""
        if presence is Presence.EXCUSED:
            # The reason for an absence may become known only after its start.
            self._current = None
            self._has_joined = False
        elif presence is Presence.LOST and self._has_joined:
            before = self._current or _Dropout(now_s, now_s)
            step_s = min(now_s - before.ended_s, STEP_S_MAX)
            unusable_s = step_s if reaches_others else 0.0
            self._current = before.joined(_Dropout(now_s, now_s, unusable_s, step_s - unusable_s))
        elif presence in (Presence.IN_SYNC, Presence.CATCHING_UP):
            self._has_joined |= presence is Presence.IN_SYNC
            if self._current is not None:
                self._past = self._recent(now_s)
                self._current = None

    def on_other_path(self) -> None:
        """Note that the replica has connected on another network path. Call it before `observe`."""
        if self._current and self._current.ended_s - self._current.began_s < PATH_CHANGE_S:
            self._current = None

    def series(self, now_s: float) -> Series | None:
        """Return the dropouts of the last day if the replica keeps dropping out, or else None."""
        recent = self._recent(now_s)
        if len(recent) < DROPOUTS_MIN:
            return None
        latest = pairwise(recent[-DROPOUTS_MIN:])
        interval_s = max(second.began_s - first.ended_s for first, second in latest)
        if now_s - recent[-1].ended_s >= max(RECOVERED_S, 2 * interval_s):
            return None
        return Series(len(recent), sum(each.unusable_s for each in recent))

    def was_cut_off(self, now_s: float) -> bool:
        """Return whether the primary reached no other node either, in most of the dropouts."""
        recent = self._recent(now_s)
        return 2 * sum(each.cut_off_s > each.unusable_s for each in recent) > len(recent)

    def _recent(self, now_s: float) -> list[_Dropout]:
        """Return the dropouts that are remembered, the current one included."""
        found = self._past
        if (current := self._current) is not None:
            if found and current.began_s - found[-1].began_s < SAME_DROPOUT_S:
                *found, last = found
                current = last.joined(current)
            found = [*found, current]
        return [each for each in found if now_s - each.began_s < MEMORY_S]
