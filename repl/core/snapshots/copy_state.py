"""The state of this node's copy of each snapshot: its damage, and its comparison with the peer's.

The two parts change independently. A read can find damage whatever a comparison has shown, and a
heal has a comparison repeated while the damage stays. The states are kept in memory only. Whether
a copy is doubted, and so needs a comparison, is stored in the snapshot index.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Container
from dataclasses import dataclass, replace
from typing import Final


class Damage(enum.Enum):
    """Whether a copy counts as damaged, and what happens about that."""

    NONE = enum.auto()
    #: Only a verify or a comparison has found the damage. The copy stays until a heal.
    LISTED = enum.auto()
    #: A read has met the damage, or a heal was requested. The peer's copy is to replace this one.
    TO_REPLACE = enum.auto()


class Comparison(enum.Enum):
    """What comparing a doubted copy with the peer's has shown."""

    #: There is no result against the copy.
    NONE = enum.auto()
    #: The copies differ, or could not be compared. The comparison is not repeated.
    UNEQUAL = enum.auto()
    #: The copies differ, and the peer doubts its own too. Nothing shows which one is right.
    DISPUTED = enum.auto()
    #: The copy was disputed, and may be compared again. Equal copies then end its damage.
    REOPENED = enum.auto()


@dataclass(frozen=True, slots=True)
class CopyState:
    """The state of one copy. Each transition returns the next state."""

    damage: Damage = Damage.NONE
    comparison: Comparison = Comparison.NONE

    @property
    def is_damaged(self) -> bool:
        return self.damage is not Damage.NONE

    @property
    def is_in_dispute(self) -> bool:
        """Whether the copy is only known to differ from one that may be wrong itself."""
        return self.comparison in (Comparison.DISPUTED, Comparison.REOPENED)

    @property
    def has_bad_blocks(self) -> bool:
        """Whether the copy is damaged, and not merely in dispute."""
        return self.is_damaged and not self.is_in_dispute

    @property
    def is_comparable(self) -> bool:
        """Whether a comparison with the peer's copy could show something new."""
        has_result = self.comparison in (Comparison.UNEQUAL, Comparison.DISPUTED)
        return not has_result and not self.has_bad_blocks

    def after_damage(self, *, replaces: bool) -> CopyState:
        """Damage was found. With `replaces`, the repair does not wait for a heal."""
        if replaces:
            return replace(self, damage=Damage.TO_REPLACE)
        if self.is_damaged:
            return self
        return replace(self, damage=Damage.LISTED)

    def after_heal(self) -> CopyState:
        """A heal wants every damaged copy replaced."""
        damage = Damage.TO_REPLACE if self.is_damaged else Damage.NONE
        # Damage of a backing can make a comparison fail, and the heal may have ended that.
        comparison = Comparison.REOPENED if self.is_in_dispute else Comparison.NONE
        return CopyState(damage, comparison)

    def after_match(self) -> CopyState:
        """The peer's copy is equal. That ends only the damage which a dispute stood for."""
        if self.is_in_dispute:
            return replace(self, damage=Damage.NONE)
        return self

    def after_mismatch(self) -> CopyState:
        """A comparison has failed, or has shown a difference from a copy that the peer trusts."""
        comparison = Comparison.DISPUTED if self.is_in_dispute else Comparison.UNEQUAL
        return replace(self, comparison=comparison)

    def after_dispute(self) -> CopyState:
        """A comparison has shown a difference from a copy that the peer doubts too."""
        return replace(self, comparison=Comparison.DISPUTED)

    def after_fetch(self) -> CopyState:
        """The copy was replaced by another node's."""
        return replace(self, damage=Damage.NONE)

    def pruned(self, *, is_held: bool, is_doubted: bool) -> CopyState:
        """Drop what has lost its basis.

        Damage ends with the copy, a dispute with the damage, and a result with the doubt.
        """
        damage = self.damage if is_held else Damage.NONE
        has_result = is_doubted and self.comparison in (Comparison.UNEQUAL, Comparison.DISPUTED)
        if self.is_in_dispute and damage is not Damage.NONE:
            return CopyState(damage, Comparison.DISPUTED if has_result else Comparison.REOPENED)
        return CopyState(damage, Comparison.UNEQUAL if has_result else Comparison.NONE)


SOUND: Final = CopyState()


class CopyStates:
    """The state of each copy, by the snapshot's id. A copy that was never set is `SOUND`."""

    def __init__(self) -> None:
        self._states: dict[int, CopyState] = {}

    def __getitem__(self, snapshot_id: int) -> CopyState:
        return self._states.get(snapshot_id, SOUND)

    def __setitem__(self, snapshot_id: int, state: CopyState) -> None:
        if state == SOUND:
            self._states.pop(snapshot_id, None)
        else:
            self._states[snapshot_id] = state

    def ids_where(self, applies: Callable[[CopyState], bool]) -> set[int]:
        """Return the ids of the copies in such a state. `SOUND` copies are never among them."""
        return {each for each, state in self._states.items() if applies(state)}

    def on_heal(self) -> None:
        for each, state in list(self._states.items()):
            self[each] = state.after_heal()

    def prune(self, held: Container[int], doubted: Container[int]) -> None:
        """Bring the states in line with the ids that the snapshot index holds and doubts."""
        for each, state in list(self._states.items()):
            self[each] = state.pruned(is_held=each in held, is_doubted=each in doubted)
