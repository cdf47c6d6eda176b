"""A ledger that also knows what a snapshot may hold, and that can follow a rollback."""

from __future__ import annotations

import copy
from collections.abc import Callable

from tests.support.ledger import Ledger, _Block


class Book(Ledger):
    """The book of the torture's volume.

    A **window** is the book of one snapshot. It permits each content that was legal when the
    command was given, and each write that began before the command returned.
    """

    _windows: tuple[Book, ...] = ()

    def open_window(self) -> Book:
        """Call it before the command is sent."""
        with self._lock:
            window = copy.copy(self)
            window._blocks = {number: _Block(set(b.legal)) for number, b in self._blocks.items()}
            window._entries, window._windows = {}, ()
            self._windows += (window,)
        return window

    def close_window(self, window: Book) -> None:
        """Call it once the snapshot can no longer be cut. Idempotent."""
        with self._lock:
            self._windows = tuple(each for each in self._windows if each is not window)

    def begin(self, first_block: int, blocks: int = 1, *, zeroes: bool = False) -> int:
        version = super().begin(first_block, blocks, zeroes=zeroes)
        with self._lock:
            for window in self._windows:
                for number in range(first_block, first_block + blocks):
                    window._blocks.setdefault(number, _Block()).legal.add(version)
        return version

    def judge_content(self, content: bytes, what: str) -> None:
        """Judge the bytes of a whole volume. Raises `LedgerViolated`."""
        self.judge_or_raise(self._blocks_of(content), what)

    def restart_from(self, content: bytes) -> None:
        """Make these bytes the only legal ones. No client may be writing."""
        assert not self._entries and not self._windows
        self._blocks, self._initial = {}, self._blocks_of(content)

    def _blocks_of(self, content: bytes) -> Callable[[int], bytes]:
        return lambda number: content[number * self.block_bytes : (number + 1) * self.block_bytes]
