"""How long a take-over waits for the sync of the device that it will end. Pure code."""

from __future__ import annotations

import enum
from typing import Final

#: A sync that completes no write for this long is stuck. After a reconnect, the kernel's nbd driver
#: needs 10 s to send its requests again.
STALL_S: Final = 15.0
#: How long a sync may last while a process can still write, and so could prolong it for ever.
IN_USE_S: Final = 15.0


class SyncState(enum.Enum):
    """The values are those of `state` in the result of `HolderSync`."""

    #: The device is idle: no process has it, or a file on it, open for writing.
    RUNNING = "running"
    RUNNING_BESIDE_WRITER = "running-beside-writer"
    DONE = "done"
    FAILED = "failed"
    STUCK = "stuck"
    IN_USE = "in-use"

    @property
    def is_running(self) -> bool:
        """Whether the holder must not be fenced yet."""
        return self in (SyncState.RUNNING, SyncState.RUNNING_BESIDE_WRITER)


class Patience:
    """Judges one sync that has not ended. `written` is a count that grows with each write."""

    def __init__(self, now_s: float, written: int) -> None:
        self._began_s = now_s
        self._progress_s = now_s
        self._written = written

    def excuse(self, now_s: float) -> None:
        """Do not count the time up to now, because the volume has taken no writes."""
        self._began_s = now_s
        self._progress_s = now_s

    def judge(self, now_s: float, written: int, *, has_writer: bool) -> SyncState:
        """Return a running state, or else the reason why the holder may be fenced."""
        if written != self._written:
            self._written = written
            self._progress_s = now_s
        if now_s - self._progress_s > STALL_S:
            return SyncState.STUCK
        if not has_writer:
            return SyncState.RUNNING
        is_overdue = now_s - self._began_s > IN_USE_S
        return SyncState.IN_USE if is_overdue else SyncState.RUNNING_BESIDE_WRITER
