"""The dirty blocks of a peer that a write is known to have changed.

The other dirty blocks are dirty only because of write intents. There the peer has every flushed
write, so it can supply a block that this node cannot read.
"""

from __future__ import annotations

from repl.core.model.bitmap import Bitmap


class MissedWrites:
    """The writes that one peer lacks, from the start of a resync until it is in sync."""

    def __init__(self) -> None:
        #: None while this node cannot tell them from the other dirty blocks.
        self.blocks: Bitmap | None = None
        #: In the other blocks, the peer also has every acknowledged write that this node has.
        self.is_all = False
        #: `blocks` began while the peer was away. It holds only if the peer has kept its data.
        self._is_assumed = False

    def track(self, dirty: Bitmap, *, is_all: bool) -> None:
        """Begin with the peer's dirty bitmap, before a resync adds the write intents to that."""
        assert self.blocks is None, "the dirty bitmap may have such intents already"
        self.blocks, self.is_all = dirty.copy(), is_all

    def assume(self, dirty: Bitmap) -> None:
        """Begin for a member that is being left out. It has every acknowledged write."""
        if self.blocks is None:
            self.track(dirty, is_all=True)
            self._is_assumed = True

    def check(self, *, has_kept_data: bool) -> None:
        """Confirm or drop what `assume` has begun, now that the peer is back."""
        if self._is_assumed and not has_kept_data:
            self.blocks = None
        self._is_assumed = False

    def forget(self) -> None:
        """Stop telling missed writes from other dirty blocks."""
        self.blocks = None
