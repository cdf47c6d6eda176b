"""Choosing the saves whose blocks are compared with their stored digests.

A write waits for that comparison. So it has a budget, except where the **soundness rule** applies:
known damage, and any damage that a running backup could read, is never saved as good data.
Zeroings are always compared, because their pieces already limit what a write waits for.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from repl.core.model.coverage import Cover
from repl.core.model.differences import Span, overlapping
from repl.core.model.snapshot_index import BACKUP, SnapshotIndex
from repl.core.model.snapshot_jobs import Save
from repl.core.state.volume_state import VolumeState
from repl.core.verify.state import VerifyState

#: The budget: so many checks a second, of which so many can be saved up.
CHECKS_PER_S: Final = 500
CHECKS_MAX: Final = 4096
#: A span counts as one check, and as one more for each so many bytes.
CHECK_BYTES: Final = 256 << 10


class SaveGuard:
    """The budget of one volume."""

    def __init__(self, volume: VolumeState, verify: VerifyState) -> None:
        self._volume = volume
        self._verify = verify
        self._checks: float = CHECKS_MAX
        self._counted_s = volume.now

    def with_covers(self, save: Save, index: SnapshotIndex) -> Save:
        """Return the save with the covers of the blocks that are to be checked."""
        covers = self.covers(save.writes, save.zeroings, index)
        return replace(save, covers=covers) if covers else save

    def covers(
        self, writes: list[Span], zeroings: list[Span], index: SnapshotIndex
    ) -> tuple[Cover, ...]:
        """Return the covers of those blocks of a save that are to be checked."""
        volume, coverage = self._volume, self._volume.coverage
        if not coverage.covers_any_unsaved:
            return ()
        gained = (volume.now - self._counted_s) * CHECKS_PER_S
        self._checks, self._counted_s = min(CHECKS_MAX, self._checks + gained), volume.now
        is_backing_up = any(each.kind == BACKUP for each in index.snapshots)
        checks_all = is_backing_up or self._has_mismatch
        covers = [cover for span in zeroings for cover in coverage.covers_of_unsaved(*span)]
        for offset, length in writes:
            if checks_all or self._affords(1 + length // CHECK_BYTES):
                covers += coverage.covers_of_unsaved(offset, length)
            elif self._verify.damaged:
                for start, end, _ in overlapping(self._verify.damaged, offset, offset + length):
                    start, end = max(start, offset), min(end, offset + length)
                    covers += coverage.covers_of_unsaved(start, end - start)
        return tuple(covers)

    @property
    def _has_mismatch(self) -> bool:
        """Whether a client's read has found damage that may not be listed."""
        reads = self._verify.reads
        return bool(reads.open_checks or reads.has_left_unlisted)

    def _affords(self, checks: int) -> bool:
        if checks > self._checks:
            return False
        self._checks -= checks
        return True
