"""Writes that meet listed damage, and wait until the damaged block is healed.

A write to a part of a block removes the block's digest, so damage in the rest of the block would
then pass for data. `verify/partial_writes.py` states the rule, finds such blocks and heals them.
This module keeps the write and all later requests waiting meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Final, Protocol

from repl.core.model.differences import Differences, Span
from repl.core.model.write import Write
from repl.core.replication.freezes import Freezes, HeldRequest
from repl.core.state.volume_state import VolumeState

_FREEZE: Final = "a damaged block is healed"


class Verdict(Enum):
    """What must happen to a write on a volume that has listed damage."""

    PROCEED = auto()
    #: It changes a part of a damaged block.
    HEAL_FIRST = auto()
    #: No replica could supply that block. The client gets an I/O error.
    REJECT = auto()


class Healer(Protocol):
    """The part of verification that knows the damage. It lies in a higher layer."""

    def judge(self, span: Span) -> Verdict:
        """Return `PROCEED` or `HEAL_FIRST` for a write to `span`. This changes nothing."""

    def heal(self, span: Span, then: Callable[[Verdict], None]) -> None:
        """Heal the blocks for that write. `then` gets `PROCEED` or `REJECT`, perhaps at once."""


class Heals:
    """The damage check of writes, and the wait for a heal. Only one heal runs at a time."""

    def __init__(self, volume: VolumeState, freezes: Freezes) -> None:
        self._volume = volume
        self._freezes = freezes
        #: `Verification` sets this before it lists any damage.
        self.healer: Healer | None = None
        #: The listed and the condemned ranges at the last call of `take_news`.
        self._known: tuple[Differences, ...] = ()

    @property
    def is_running(self) -> bool:
        """Whether a heal is in progress. Its write must then stay the first held request."""
        return _FREEZE in self._freezes.reasons

    def judge(self, write: Write) -> Verdict:
        """Return whether a new write may proceed, or needs a heal first. This changes nothing."""
        assert self.healer is not None
        return self.healer.judge((write.offset, write.length))

    def take_news(self) -> bool:
        """Return whether the known damage has changed since the last call, and any is left."""
        before = self._known
        coverage = self._volume.coverage
        # New damage of this replica may lie in a range that is listed for another reason.
        self._known = self._volume.listed, coverage.listed, coverage.condemned.ranges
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
        """

        def on_healed(verdict: Verdict) -> None:
            if not (self._volume.listed or self._volume.coverage.condemned.ranges):
                verdict = Verdict.PROCEED  # no damage is left for the write to hide
            self._freezes.thaw_and_replace(_FREEZE, request, lambda: then(verdict))

        assert self.healer is not None
        # Later requests wait too, so that all keep their order.
        self._freezes.freeze(_FREEZE)
        self._freezes.hold_first(request)
        self.healer.heal((write.offset, write.length), on_healed)
