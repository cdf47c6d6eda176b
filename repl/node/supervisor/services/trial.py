"""The rule for a changed `start` list: whether the former one may return if it fails.

It may not once that could miss what the new one has written. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from repl.config.services import ServiceSettings, drops_entry, may_have_moved_on, may_return
from repl.messages.errors import ReplError


class Trial:
    """What one runner knows of the last change of its list.

    is_in_effect: whether the runner has that list now.
    """

    def __init__(
        self,
        ordered: Sequence[ServiceSettings],
        is_in_effect: Callable[[Sequence[ServiceSettings]], bool],
    ) -> None:
        #: The list that the node was told to run.
        self.ordered = list(ordered)
        #: Until a changed list has run: the one that returns if it fails, unless `is_final`.
        self.former: Sequence[ServiceSettings] | None = None
        #: True once the list on trial has run for a while, or the error that has ended it.
        self.outcome: ReplError | bool = False
        #: A program may have written where the `former` list would not find it.
        self._has_moved_on = False
        self._is_in_effect = is_in_effect

    @property
    def is_final(self) -> bool:
        """Whether the list has not run yet, and stays even if it fails. See `groups.is_final`."""
        if self.former is None:
            return False
        return self._has_moved_on or not may_return(self.former, self.ordered)

    def begin(
        self, ordered: Sequence[ServiceSettings], former: Sequence[ServiceSettings] | None
    ) -> None:
        """Take another list, which is on trial unless `former` is None."""
        self._has_moved_on &= former == self.former
        self.ordered, self.former, self.outcome = list(ordered), former, False

    def note_started(self, started: Sequence[ServiceSettings]) -> None:
        """Take it that these services may have run since the `former` list did."""
        if self.former is not None and self._is_in_effect(self.ordered):
            self._has_moved_on |= may_have_moved_on(self.former, self.ordered, started)
            # Such a list stays final for the changes that follow it.
            self._has_moved_on |= not may_return(self.former, self.ordered)

    def note_unwatched(self) -> None:
        """Take it that this list, and any list in between, may have run since `former` did."""
        self.note_started(self.ordered)
        # A list in between may have had a successor for the entry that this one lacks.
        if self.former is not None and drops_entry(self.former, self.ordered):
            self._has_moved_on = True

    def note_proven(self) -> None:
        """Take it that the list in effect has run for a while."""
        if self.former is not None and (self.is_final or not self.outcome):
            self.note_started(self.ordered)  # a further change may come before that is recorded
            self.outcome = True
