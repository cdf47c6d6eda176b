"""The pass that gives digests to the blocks that have none.

The leader asks both replicas for the extents that have uncovered blocks, one window of the
volume at a time, and sweeps those. A node without a peer in sync sweeps its sole copies.
"""

from __future__ import annotations

from collections.abc import Callable

from repl.core.model.coverage import EXTENT_BLOCKS, EXTENT_BYTES, EXTENT_SHIFT, set_blocks
from repl.core.model.damage import Seen
from repl.core.model.differences import Difference
from repl.core.model.verify_jobs import VerifyResult
from repl.core.model.verify_results import VerifyRun
from repl.core.state.volume_state import VolumeState
from repl.core.verify.pieces import Pieces
from repl.core.verify.requests import WINDOW_BYTES, VerifyRequest, VerifyStep
from repl.core.verify.sweep import InBackground, Sweep

#: The time from the end of one pass to the start of the next.
PAUSE_S = 60.0


class Background:
    """The background passes of one volume. `on_seen` gets what they find."""

    def __init__(
        self,
        volume: VolumeState,
        client_requests: Callable[[], int],
        on_seen: Callable[[Seen], None],
    ) -> None:
        self._volume = volume
        self._client_requests = client_requests
        self._on_seen = on_seen
        #: A token for the running pass, and the checks that it uses.
        self._pass: object | None = None
        self.checks: Pieces | None = None
        self._sweep: Sweep | None = None
        self._offset = self._next_offset = 0
        #: How far the sweep of the window at `_offset` has come.
        self._cursor = 0
        self._ended_s = volume.now
        #: The nodes and connections of the last pass, and what the first pass with them has left.
        self._connections: list[tuple[int, int]] | None = None
        self._first_pass_bytes = 0

    def work(self, checks: Pieces | None) -> None:
        """Begin or continue a pass with these replicas, whose term holds. None ends the pass."""
        if checks is not self.checks or (self._sweep is not None and self._sweep.is_over):
            self.stop()
        if checks is None:
            return
        if self._pass is None and self._volume.now - self._ended_s >= PAUSE_S:
            self._pass, self.checks = object(), checks
            self._note_connections(checks)
            self._ask()
        elif self._sweep is not None:
            self._sweep.advance()

    def stop(self) -> None:
        """End the pass. The next one continues where it has ended."""
        if self._pass is not None:
            self._ended_s = self._volume.now
        if self._sweep is not None:
            self._sweep.is_over = True
        self._pass = self.checks = self._sweep = None

    def on_noted(self, seen: Seen) -> None:
        """See `Sweep.on_noted`."""
        if self._sweep is not None:
            self._sweep.on_noted(seen)

    def _note_connections(self, checks: Pieces) -> None:
        connections = [(peer.node_id, peer.connection_number) for peer in checks.replicas.others]
        if connections != self._connections:
            self._connections = connections
            self._first_pass_bytes = self._volume.size_bytes
            self._cursor = 0

    def _is_urgent(self, offset: int) -> bool:
        """Return whether a replica may lack most digests of an extent, and would keep new ones."""
        if self._first_pass_bytes > 0:
            # A peer does not tell how many it lacks. It may be new, or have crashed.
            return True
        coverage = self._volume.coverage
        if not coverage.is_on:
            return False
        extent = offset >> EXTENT_SHIFT
        if not coverage.tabled.is_set(extent):
            return True
        span = coverage.span_of(extent)
        is_lacking = set_blocks(coverage.uncovered, *span).bit_count() > EXTENT_BLOCKS // 2
        return is_lacking and not self._volume.maps.intents.any_in(*span)

    def _ask(self) -> None:
        assert self.checks is not None
        this, replicas = self._pass, self.checks.replicas

        def on_answered(here: VerifyResult, there: VerifyResult) -> None:
            if self._pass is this and (here.is_declined or there.is_declined):
                self.stop()
            elif self._pass is this:
                self._next_offset = min(here.hole_end, there.hole_end)
                self._visit(_number(here.data) | _number(there.data))

        replicas.ask_both(
            VerifyRequest(VerifyStep.WANTED, self._offset, 0, replicas.other is None), on_answered
        )

    def _visit(self, extents: int) -> None:
        assert self.checks is not None
        size_bytes, ranges = self._volume.size_bytes, list[Difference]()
        digests = self.checks.replicas.replica.digests
        for number in range(extents.bit_length()):
            start = self._offset + number * EXTENT_BYTES
            end = min(start + EXTENT_BYTES, size_bytes)
            is_wanted = extents >> number & 1 and max(start, self._cursor) < end
            # One of three replicas may have asked, which does not know the third one's release.
            if is_wanted and digests.may_pass_over(start >> EXTENT_SHIFT):
                if ranges and ranges[-1].end == start:
                    start = ranges.pop().start
                ranges.append(Difference(start, end, end - start))
        if not ranges:
            self._later(self._next_window)
            return
        start = ranges[0].start
        run = VerifyRun(0, 0, start, ranges[-1].end, start, is_whole=False, by="", started_s=0)
        background = InBackground(self._is_urgent, is_last=self._window_behind >= size_bytes)
        self._sweep = Sweep(
            self.checks, run, self._client_requests, self, tuple(ranges), background=background
        )
        self._sweep.start(has_known_ranges=False)

    def _later(self, then: Callable[[], None]) -> None:
        """Go on in a later turn, so that the windows of a huge volume delay no request."""
        assert self.checks is not None
        this, replicas = self._pass, self.checks.replicas
        replicas.replica.wake(
            0.0, lambda: then() if replicas.check_term() and self._pass is this else None
        )

    @property
    def _window_behind(self) -> int:
        """The offset of the next window with an uncovered block, or one beyond the volume."""
        offset = max(self._offset + WINDOW_BYTES, self._next_offset)
        return offset if offset >= self._volume.size_bytes else offset - offset % WINDOW_BYTES

    def _next_window(self) -> None:
        behind = min(self._window_behind, self._volume.size_bytes)
        self._sweep = None
        self._cursor = 0
        self._first_pass_bytes -= behind - self._offset
        self._offset = behind % self._volume.size_bytes
        if self._offset:
            self._ask()
        else:
            self.stop()

    # `sweep.Listener`, where these methods are described.

    def on_compared(self, seen: Seen) -> None:
        self._cursor = seen.end
        self._on_seen(seen)

    def on_damage_seen(self, seen: Seen) -> None:
        self._on_seen(seen)

    def on_repaired(self, offset: int, count_bytes: int) -> None:
        """A background pass repairs nothing."""

    def on_swept(self) -> None:
        self._next_window()

    def on_sweep_failed(self, reason: str) -> None:
        self.stop()


def _number(bits: bytes) -> int:
    return int.from_bytes(bits, "little")
