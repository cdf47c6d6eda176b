"""The gate that every change of the backing passes while a volume has snapshots or bookmarks.

It marks the change map, and keeps the save-first rule: a block changes only when the live delta has
its old content durably. A change that must wait gets a **save number**. Saves end in order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace

from repl.core.model.bitmap import Bitmap
from repl.core.model.differences import Differences, blocks_of, overlapping
from repl.core.model.snapshot_jobs import Save, Span


class Gate:
    """`changed` is the change map. `blocks` is any bitmap with the volume's present geometry."""

    def __init__(self, changed: Bitmap, blocks: Bitmap) -> None:
        self._changed = changed
        self._blocks = blocks
        #: Whether changes must call `request`.
        self.is_on = False
        #: While it is closed, every change waits, and no save begins.
        self.is_closed = False
        #: The blocks that the live delta is known to have. None while there is no live delta.
        self._saved: Bitmap | None = None
        #: Whether a change waits for a save that has not been taken.
        self.is_wanted = False
        #: The number of the last save that has ended.
        self.passed = 0
        #: Grows whenever blocks have been saved.
        self.batches = 0
        self._writes: list[Span] = []
        self._zeroings: list[Span] = []
        self._supplied: list[tuple[int, bytes]] = []
        #: The supplied blocks that the area may keep in memory, and those that it is to forget.
        self._kept: set[int] = set()
        self._withdrawn: set[int] = set()
        #: The changes that were marked while the gate was closed, and do not wait.
        self._unsaved: list[Span] = []
        #: The saves that have been taken, each with the volume's size at that time.
        self._running: deque[tuple[Save, int]] = deque()
        self._waiters: dict[int, list[Callable[[], None]]] = {}

    def request(self, offset: int, length: int, is_zeroing: bool) -> int:
        """Announce a change. Return its save number, or 0 if it need not wait."""
        if not self._changed.all_in(offset, length):
            self._changed.mark(offset, length)
        saved = self._saved
        if not self.is_closed and (saved is None or saved.all_in(offset, length)):
            return 0
        return self._enqueue(self._zeroings if is_zeroing else self._writes, offset, length)

    def on_carried(self, spans: list[Span]) -> None:
        """Mark the changes that the lane has begun. It has looked at `saved_view` itself."""
        if self.is_on:
            self._changed.mark_spans(spans)

    def saved_view(self) -> tuple[dict[int, bytearray], int, int] | None:
        """Return the blocks that may change without a save, or None if all may."""
        return None if self._saved is None else self._saved.view()

    def request_hole(self, offset: int, length: int) -> int:
        """Like `request`, for zeroing what is a hole on the primary. It is no change to mark.

        If that hole is damage, this node has the only good data, and its snapshots must keep it.
        """
        return self._enqueue(self._zeroings, offset, length) if self.saves else 0

    def supply(self, offset: int, data: bytes) -> None:
        """Have the next save take the right content of damaged blocks, before any later change."""
        if self.saves:
            self._supplied.append((offset, data))
            blocks = blocks_of([(offset, len(data))])
            self._kept |= blocks
            self._withdrawn -= blocks
            self.is_wanted = True

    def on_damage_changed(self, before: Differences, now: Differences) -> None:
        """Withdraw the supplied blocks that have left this replica's list of damage.

        An operator's repair may have changed their right content, and that takes no save.
        """
        if not self._kept or now == before:
            return
        gone = {
            at
            for at in self._kept
            if not overlapping(now, at, at + 1) and overlapping(before, at, at + 1)
        }
        self._kept -= gone
        if gone and self.saves:
            self._withdrawn |= gone
            self.is_wanted = True

    def _enqueue(self, spans: list[Span], offset: int, length: int) -> int:
        spans.append((offset, length))
        self.is_wanted = True
        return self.next_number

    @property
    def next_number(self) -> int:
        """The save number of a change that must wait from now on."""
        return self.passed + len(self._running) + 1

    @property
    def next_number_for_lane(self) -> int:
        """The first save that may take the blocks for which the lane asks from now on."""
        is_open = bool(self._running) and self._running[-1][0].is_open
        return self.next_number - is_open

    @property
    def saves(self) -> bool:
        """Whether a change may have to wait for a save."""
        return self.is_closed or self._saved is not None

    def mark_only(self, offset: int, length: int) -> None:
        """Announce a change that the snapshots are to share, because it undoes damage."""
        if self.is_on:
            self._changed.mark(offset, length)
            if self.is_closed:
                self._unsaved.append((offset, length))

    def after(self, save_number: int, then: Callable[[], None]) -> None:
        """Call `then` when the save with this number ends. It must not have ended yet."""
        assert save_number > self.passed
        self._waiters.setdefault(save_number, []).append(then)

    @property
    def is_saving(self) -> bool:
        """Whether a save has been taken and has not ended."""
        return bool(self._running)

    def take(self) -> Save | None:
        """Return the save for the changes of this turn, in whole blocks, or None."""
        if self.is_closed or not self.is_wanted:
            return None
        zeroings = self.whole_blocks(self._zeroings) if self._zeroings else []
        save = Save(self.whole_blocks(self._writes), zeroings)
        if self._supplied or self._withdrawn:
            save = replace(
                save, supplied=tuple(self._supplied), withdrawn=frozenset(self._withdrawn)
            )
            self._supplied, self._withdrawn = [], set()
        self._writes, self._zeroings, self.is_wanted = [], [], False
        self._running.append((save, self._blocks.size_bytes))
        return save

    def take_open(self) -> Save | None:
        """Return an open save, or None if the lane's writes must wait for an ordinary one."""
        # A change that waits has been promised the next save number.
        if self.is_closed or self.is_wanted or self._saved is None:
            return None
        save = Save([], [], is_open=True)
        self._running.append((save, self._blocks.size_bytes))
        return save

    def whole_blocks(self, spans: list[Span]) -> list[Span]:
        """Round the spans outwards, and join those that continue each other."""
        mask, size_bytes = (1 << self._blocks.block_shift) - 1, self._blocks.size_bytes
        joined: list[Span] = []
        for offset, length in spans:
            start, end = offset & ~mask, min((offset + length + mask) & ~mask, size_bytes)
            if joined and joined[-1][0] <= start <= joined[-1][0] + joined[-1][1]:
                start, before = joined.pop()
                end = max(end, start + before)
            joined.append((start, end - start))
        return joined

    def on_batch_saved(self, spans: list[Span]) -> None:
        """Record that the oldest running save has made these whole blocks durable."""
        saved = self._saved
        self.batches += 1
        if saved is None:
            return
        if saved.size_bytes != self._blocks.size_bytes:
            saved = self._saved = self._blank()
        _save, size_bytes = self._running[0]
        if size_bytes == saved.size_bytes:
            saved.mark_spans(spans)
        else:  # the volume has grown, so the save may have only a part of its former last block
            for offset, length in spans:
                saved.mark_whole(offset, length)

    def on_saved(self) -> None:
        """Record that the oldest running save is durable."""
        save, _size_bytes = self._running[0]
        self.on_batch_saved(save.writes)
        self._running.popleft()
        self.passed += 1
        for then in self._waiters.pop(self.passed, ()):
            then()

    def close(self) -> None:
        """Let every change wait until `open`."""
        self.is_on = self.is_closed = True

    def stop_saving(self) -> None:
        """Record that no delta is live any more."""
        self._saved = None

    def mark_again(self) -> None:
        """Mark the changes that have not happened yet, after the change map was emptied."""
        for offset, length in [*self._writes, *self._zeroings, *self._unsaved]:
            self._changed.mark(offset, length)

    def forget_saves(self) -> None:
        """End the running saves, which no snapshot needs any more."""
        assert self.is_closed
        self._saved = None
        while self._running:
            self.on_saved()

    def open(self, *, tracks: bool, saves: bool) -> None:
        """Go on, with a live delta of which nothing is known, or without one."""
        assert tracks or not saves
        assert not self._running, "a save would end in another delta"
        self.is_closed, self.is_on, self._unsaved = False, tracks, []
        self._saved = self._blank() if saves else None
        if not saves and self.take() is not None:
            self.on_saved()

    def _blank(self) -> Bitmap:
        blocks = self._blocks
        return Bitmap(blocks.size_bytes, blocks.block_shift, blocks.page_bytes)
