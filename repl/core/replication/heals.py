"""Writes that meet listed damage, and wait until the damaged block is healed.

A write to a part of a block removes the block's digest, so damage in the rest of the block would
then pass for data. `verify/partial_writes.py` states the rule, finds such blocks and heals them.
This module keeps the write and all later requests waiting meanwhile.

A block in which a read has met a mismatch is not listed yet. A write to a part of it waits in the
same way until that read's check has ended, and is then judged again.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Final, Protocol

from repl.core.model.differences import Differences, Span
from repl.core.model.outbox import WriteKind
from repl.core.model.write import Write
from repl.core.replication.freezes import Freezes, HeldRequest
from repl.core.state.volume_state import VolumeState

_FREEZE: Final = "a damaged block is healed"
_FREEZE_FOR_CHECK: Final = "a block is checked for damage"


class Verdict(Enum):
    """What must happen to a write on a volume that has listed or suspected damage."""

    PROCEED = auto()
    #: It changes a part of a damaged or suspected block.
    HEAL_FIRST = auto()
    #: No replica could supply that block. The client gets an I/O error.
    REJECT = auto()


class Healer(Protocol):
    """The part of verification that knows the damage. It lies in a higher layer."""

    def judge(self, span: Span) -> Verdict:
        """Return `PROCEED` or `HEAL_FIRST` for a write to `span`. This changes nothing."""

    def rests_of(self, span: Span) -> list[tuple[int, int]]:
        """Return (start, end) of what a write to `span` leaves unchanged, but uncovers."""

    def heal(self, span: Span, then: Callable[[Verdict], None], *, is_trim: bool) -> None:
        """Heal the blocks for that write. `then` gets `PROCEED` or `REJECT`, perhaps at once."""


class Heals:
    """The damage check of writes, and the wait for a heal. Only one heal runs at a time."""

    def __init__(self, volume: VolumeState, freezes: Freezes) -> None:
        self._volume = volume
        self._freezes = freezes
        #: `Verification` sets this before it lists any damage.
        self.healer: Healer | None = None
        #: The span of each check for a read's mismatch that has not ended, or not even begun.
        self.suspected: list[Span] = []
        #: The listed, the condemned and the suspected ranges at the last call of `take_news`.
        self._known: tuple[Differences | tuple[Span, ...], ...] = ()

    @property
    def is_running(self) -> bool:
        """Whether a heal is in progress. Its write must then stay the first held request."""
        return _FREEZE in self._freezes.reasons

    @property
    def awaits_check(self) -> bool:
        """Whether a write waits for the check of a suspected block."""
        return _FREEZE_FOR_CHECK in self._freezes.reasons

    def suspect(self, span: Span) -> None:
        """Keep partial writes out of these blocks until `end_suspicion`."""
        self.suspected.append(span)
        self._known = ()  # it is news even if an earlier check had the same span

    def end_suspicion(self, span: Span) -> None:
        """Report that a check has ended, and has listed what it has proven."""
        self.suspected.remove(span)
        if self.awaits_check:
            self._freezes.thaw(_FREEZE_FOR_CHECK)

    def judge(self, write: Write) -> Verdict:
        """Return whether a new write may proceed, or needs a heal first. This changes nothing."""
        assert self.healer is not None
        if self.meets_suspicion(write):
            return Verdict.HEAL_FIRST
        return self.healer.judge((write.offset, write.length))

    def meets_suspicion(self, write: Write) -> bool:
        """Return whether a write would uncover a suspected block without replacing it."""
        if not self.suspected:
            return False
        assert self.healer is not None
        return any(
            max(start, offset) < min(end, offset + length)
            for start, end in self.healer.rests_of((write.offset, write.length))
            if start < end
            for offset, length in self.suspected
        )

    def take_news(self) -> bool:
        """Return whether the known damage has changed since the last call, and any is left."""
        before = self._known
        coverage = self._volume.coverage
        # New damage of this replica may lie in a range that is listed for another reason.
        damage = self._volume.listed, coverage.listed, coverage.condemned.ranges
        self._known = (*damage, tuple(self.suspected))
        # A write may proceed after a heal that has left the damage. It must not repeat that heal.
        return self._known != before and any(self._known)

    def meets_damage(self, write: Write) -> bool:
        """Return whether known damage calls for a heal before a write, or for its sync."""
        if self.judge(write) is Verdict.HEAL_FIRST:
            return True
        return self._volume.coverage.marks_damage_in(write.offset, write.length)

    def start(self, write: Write, request: HeldRequest, then: Callable[[Verdict], None]) -> None:
        """Heal the blocks that a write needs, and hold it as `request` meanwhile.

        `then` gets `PROCEED` or `REJECT`, perhaps at once. It is not called if the request has been
        dropped, or if the volume is still frozen for another reason. In the second case the verdict
        may be stale by the thaw, so the request is resubmitted then, and judged again.
        The same happens to a write that has had to wait for the check of a suspected block.
        """
        if self.meets_suspicion(write):
            self._freezes.freeze(_FREEZE_FOR_CHECK)
            self._freezes.hold_first(request)
            return

        def on_healed(verdict: Verdict) -> None:
            if not (self._volume.listed or self._volume.coverage.condemned.ranges):
                verdict = Verdict.PROCEED  # no damage is left for the write to hide
            if self.meets_suspicion(write):
                self._freezes.freeze(_FREEZE_FOR_CHECK)
            self._freezes.thaw_and_replace(_FREEZE, request, lambda: then(verdict))

        assert self.healer is not None
        # Later requests wait too, so that all keep their order.
        self._freezes.freeze(_FREEZE)
        self._freezes.hold_first(request)
        span = write.offset, write.length
        self.healer.heal(span, on_healed, is_trim=write.kind is WriteKind.TRIM)
