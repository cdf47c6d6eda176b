"""The rule for unreadable sectors: which read errors a replica survives.

A disk remaps a bad sector when it is written, so the peer's copy repairs it. A disk with many such
errors is dying, and each costs a client seconds. The replica then fails, as for any other error.
"""

from __future__ import annotations

from collections import deque
from typing import Final, Protocol

SECTOR_BYTES: Final = 512
#: The replica fails at the first read error beyond this many within `WINDOW_S`.
ERRORS_MAX: Final = 256
WINDOW_S: Final = 3600.0


class SectorsOwner(Protocol):
    """The part of `VolumeState` that `Sectors` uses."""

    now: float

    def emit(self, code: str, /, *, offset: int, length: int, peer: str) -> None: ...


class Sectors:
    """The read errors of the local replica since this process started, and their repairs."""

    def __init__(self, volume: SectorsOwner) -> None:
        self._volume = volume
        self._error_times_s: deque[float] = deque(maxlen=ERRORS_MAX)
        self.repaired_bytes = 0

    @property
    def is_exhausted(self) -> bool:
        """Whether the next read error fails the replica."""
        return self._recent_errors() == ERRORS_MAX

    @property
    def has_recent_errors(self) -> bool:
        """Whether a sector was unreadable within `WINDOW_S`."""
        return self._recent_errors() > 0

    def may_repair(self, offset: int, length: int) -> bool:
        """Count a read error, and return whether the replica survives it."""
        if self.is_exhausted:
            return False
        self._error_times_s.append(self._volume.now)
        return True

    def on_repaired(self, offset: int, length: int, peer: str) -> None:
        """Record that an unreadable range was rewritten with the peer's data."""
        self.repaired_bytes += length
        self._volume.emit("SECTOR_REPAIRED", offset=offset, length=length, peer=peer)

    def status(self) -> dict[str, int]:
        """Return the `repaired_sectors` object of the volume's status."""
        return {"total": self.repaired_bytes // SECTOR_BYTES, "recent": self._recent_errors()}

    def _recent_errors(self) -> int:
        since_s = self._volume.now - WINDOW_S
        return sum(time_s > since_s for time_s in self._error_times_s)
