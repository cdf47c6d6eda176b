"""Marking the snapshots of a replica in which no block is trusted.

The **suspect rule**: such a replica keeps its snapshots, but they share its blocks. So they feed no
peer and no rollback until each has matched another node's copy, or was replaced by one.

While the volume record has `everything_suspect`, that flag is the mark. A resync or a forced
promotion clears it, so both first wait until the snapshot index has stored a mark of its own.
"""

from __future__ import annotations

import enum
from collections.abc import Callable

from repl.core.model import snapshot_jobs as jobs
from repl.core.model.procedure import Awaited, Procedure, Steps
from repl.core.model.snapshot_jobs import SnapshotResult
from repl.core.snapshots.keeper import Keeper
from repl.core.snapshots.state import SnapshotState
from repl.core.state.volume_state import VolumeState


class _Mark(enum.Enum):
    """How far this process is with the present `everything_suspect`."""

    UNNOTICED = enum.auto()
    #: The operator was told. The mark is due, or is being stored.
    NOTICED = enum.auto()
    STORED = enum.auto()


class Suspicion:
    """The marking of one volume's snapshots on this node."""

    def __init__(self, volume: VolumeState, state: SnapshotState, keeper: Keeper) -> None:
        self._volume = volume
        self._state = state
        self._keeper = keeper
        self._mark = _Mark.UNNOTICED
        self._procedure = Procedure()
        self._waiting: list[Callable[[], None]] = []

    @property
    def is_unstored(self) -> bool:
        """Whether the snapshots would pass for sound ones if the volume record lost its flag."""
        is_suspect = self._volume.record.everything_suspect and self._keeper.has_area
        return is_suspect and self._mark is not _Mark.STORED

    @property
    def is_running(self) -> bool:
        return self._procedure.is_running

    def after_storing(self, then: Callable[[], None]) -> None:
        """Call `then` once the volume record may lose its flag. That is usually at once."""
        if self.is_unstored:
            self._waiting.append(then)
        else:
            then()

    def poll(self) -> None:
        volume, keeper = self._volume, self._keeper
        if not (volume.record.everything_suspect and keeper.has_area):
            self._mark = _Mark.UNNOTICED
            self._procedure.abort()
        elif self._mark is _Mark.UNNOTICED and not keeper.is_loading:
            self._mark = _Mark.NOTICED
            if count := sum(bool(each.name) for each in keeper.index.snapshots):
                volume.emit("SNAPSHOTS_SUSPECT", count=count)
            # The area may be on the disk that has failed, and an error there would cost it. A
            # failed replica keeps its flag until the next start, which stores the mark.
            if not volume.failed:
                self._procedure.start(self._store())
        self._procedure.advance()
        while self._waiting and not self.is_unstored:
            self._waiting.pop(0)()
        self._state.is_mark_awaited = bool(self._waiting)

    def _store(self) -> Steps:
        volume, keeper = self._volume, self._keeper
        # The snapshot index must not change between a cut and its commit.
        yield lambda: not keeper.is_busy
        # The disk may have changed any block, so the next incremental backup must read them all.
        volume.maps.changed.mark_all()
        committed: Awaited[None] = Awaited()
        volume.commits.request(committed.end, with_maps=True)
        marked: Awaited[SnapshotResult] = Awaited()
        keeper.submit(jobs.Suspect(), marked.set)
        yield lambda: committed() and marked()
        assert not marked.value.error, "suspect rule: the area is kept without its mark"
        self._mark = _Mark.STORED
