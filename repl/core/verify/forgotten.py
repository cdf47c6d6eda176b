"""The ranges that the record guards at a start, although the stored list of damage lacks them.

The list is missing or outdated then. The record does not say which replica is damaged in these
ranges. So **they count as damaged on this replica until it has read them again.**
"""

from __future__ import annotations

from collections.abc import Callable

from repl.core.model import guards
from repl.core.model.damage import Seen
from repl.core.model.differences import BLOCK_BYTES, Difference, Differences, revise
from repl.core.model.verify_results import VerifyRun
from repl.core.verify.pieces import Pieces
from repl.core.verify.sweep import Sweep


class Forgotten:
    """Those ranges, and their self-check. `on_seen` gets what it finds."""

    def __init__(
        self, alone: Pieces, client_requests: Callable[[], int], on_seen: Callable[[Seen], None]
    ) -> None:
        #: As in a joined range of the list, any block of them may be intact.
        self.ranges: Differences = ()
        self._alone = alone
        self._client_requests = client_requests
        self._on_seen = on_seen
        self._sweep: Sweep | None = None

    @property
    def is_checking(self) -> bool:
        """Whether the self-check is running."""
        return self._sweep is not None and not self._sweep.is_over

    def on_opened(self, listed: Differences, guarded: Differences) -> None:
        """Compare the stored list with the record's guarded ranges."""
        if not guards.covers(listed, guarded):
            self.ranges = tuple([Difference(start, end, BLOCK_BYTES) for start, end, _ in guarded])

    def work(self) -> None:
        """Begin or continue the self-check. An inconsistent replica waits for its resync."""
        if not (self.ranges and self._alone.replicas.check_term()):
            return
        if self._sweep is not None and self.is_checking:
            self._sweep.advance()
            return
        start = self.ranges[0].start
        run = VerifyRun(0, 0, start, self.ranges[-1].end, start, is_whole=False, by="", started_s=0)
        self._sweep = Sweep(self._alone, run, self._client_requests, self, self.ranges)
        self._sweep.start(has_known_ranges=True)

    def stop(self) -> None:
        """End the self-check, because its term has ended. The next one begins where it was."""
        if self._sweep is not None:
            self._sweep.is_over = True

    def on_noted(self, seen: Seen) -> None:
        """See `Sweep.on_noted`."""
        if self._sweep is not None:
            self._sweep.on_noted(seen)

    # `sweep.Listener`, where these methods are described.

    def on_compared(self, seen: Seen) -> None:
        self._on_seen(seen)

    def on_damage_seen(self, seen: Seen) -> None:
        """These ranges count as damaged already."""

    def on_repaired(self, offset: int, count_bytes: int) -> None:
        """A self-check repairs nothing."""

    def on_swept(self) -> None:
        """No range is left."""

    def on_sweep_failed(self, reason: str) -> None:
        """`work` tries again."""

    def settle(self, seen: Seen) -> None:
        """Drop a range whose damage the list now has."""
        self.ranges = revise(self.ranges, seen.start, seen.end, [], 0)
