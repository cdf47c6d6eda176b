"""The client writes of one connection that the peer could still lose."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque

from repl.core.model.bitmap import Bitmap

#: The most writes that are kept one by one. Older ones are folded into a bitmap.
ENTRIES_MAX = 1 << 16


def take_up_to(entries: deque[tuple[int, int, int]], seq: int) -> list[tuple[int, int, int]]:
    """Remove and return the entries up to frame `seq`. They must be ordered by frame."""
    if not entries or entries[0][0] > seq:
        return []
    take = entries.popleft
    return [take() for _ in range(bisect_left(entries, (seq + 1,)))]


class WriteLog:
    """Byte ranges in the order of their frames. The log is bounded, and never drops one unasked.

    `like` is a bitmap of the volume. It gives the geometry, also after a grow.
    """

    def __init__(self, like: Bitmap) -> None:
        self._like = like
        #: (sequence number, offset, length), oldest first. The data path appends to this.
        self.entries: deque[tuple[int, int, int]] = deque()
        self._folded = Bitmap(like.size_bytes, like.block_shift, like.page_bytes)
        #: The number of the last frame in `_folded`.
        self._folded_seq = 0
        #: The highest frame number that `forget` has been given.
        self.forgotten_seq = 0

    def bound(self) -> None:
        """Fold the entries beyond `ENTRIES_MAX` into the bitmap. Call it after appending."""
        entries, folded, like = self.entries, self._folded, self._like
        if len(entries) <= ENTRIES_MAX:
            return
        if folded.size_bytes != like.size_bytes:
            folded.resize(like.size_bytes, like.block_shift)
        oldest = [entries.popleft() for _ in range(len(entries) - ENTRIES_MAX)]
        self._folded_seq = oldest[-1][0]
        folded.mark_spans([entry[1:] for entry in oldest])

    def forget(self, seq: int) -> None:
        """Forget the writes up to frame `seq`. Folded writes go only all at once."""
        self.forgotten_seq = max(seq, self.forgotten_seq)
        if seq >= self._folded_seq:
            self._folded.clear_all()
        take_up_to(self.entries, seq)

    def move_to(self, blocks: Bitmap, seq: int) -> int:
        """Mark and forget the writes up to frame `seq`, and all folded ones.

        Return the number of the last frame that was marked, or 0.
        """
        last_seq = self._folded_seq if self._folded.count else 0
        blocks.merge(self._folded)
        self._folded.clear_all()
        entries = self.entries
        while entries and entries[0][0] <= seq:
            last_seq, offset, length = entries.popleft()
            blocks.mark(offset, length)
        return last_seq

    def mark_in(self, blocks: Bitmap) -> None:
        """Set every block of `blocks` that a remembered write touches."""
        blocks.merge(self._folded)
        for _seq, offset, length in self.entries:
            blocks.mark(offset, length)
