"""How long a volume has been without redundancy, as this node has seen it."""

from __future__ import annotations

from typing import Any

from repl.core.state.feature import Feature
from repl.core.state.volume_state import VolumeState


class Exposure(Feature):
    """The total since the volume was opened, to the precision of a tick."""

    def __init__(self, volume: VolumeState) -> None:
        self._volume = volume
        self._total_s = 0.0
        #: The time of the last tick, if that found the volume without redundancy.
        self._lacked_at_s: float | None = None

    def watch(self) -> None:
        volume = self._volume
        if self._lacked_at_s is not None:
            self._total_s += volume.now - self._lacked_at_s
        self._lacked_at_s = volume.now if self._lacks_redundancy() else None

    def _lacks_redundancy(self) -> bool:
        volume = self._volume
        if not volume.peers:
            return False  # it was never meant to have a second copy
        if not volume.record.lineage:
            # The volume has no data yet, or the source of this replica's copy does the counting.
            # Only that node knows whether the copy is a rebuild or a planned move.
            return False
        return bool(volume.failed) or not volume.established_members()

    def status_fields(self) -> dict[str, Any]:
        return {"without_redundancy_s_total": round(self._total_s, 1)}
