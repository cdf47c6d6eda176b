"""The periodic check of the backing: its free space, and what other programs have done to it."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import Final

from nbdserver.disk.queue import DiskQueue
from nbdserver.disk.threads import IoThreads
from nbdserver.linux.shortage import is_shortage
from repl.core.volume import Volume
from repl.disk.replica.open import ReplicaFiles
from repl.disk.replica.space import claim_space, space_of

#: How often the backing is checked for a truncation, and for a loop device or swap on it.
WATCH_INTERVAL_S = 0.5
#: While no client uses the replica, one check in so many runs. The first request brings them back.
IDLE_WATCH_ONE_IN: Final = 6


class WatchState(Enum):
    """What the watch on the disk is doing."""

    #: The next check is due at `DiskWatch._due_s`, or later if the replica is idle.
    WAITING = auto()
    #: A thread runs a check. No second one begins, so that a hung disk cannot fill the pool.
    CHECKING = auto()


class DiskWatch:
    """The watch on one replica's disk. A check that fails, but not in a shortage, fails it."""

    def __init__(
        self,
        volume: Volume,
        files: ReplicaFiles,
        disk: DiskQueue,
        threads: IoThreads,
        run_turn: Callable[[Callable[[], None]], None],
    ) -> None:
        self._volume = volume
        self._files = files
        self._disk = disk
        self._threads = threads
        self._run_turn = run_turn
        self._state = WatchState.WAITING
        self._due_s = 0.0
        #: The free space and the undo area's, as last seen by a thread: a filesystem may hang.
        self.space = space_of(files.backing)
        self.undo_free_bytes = files.undo.room_bytes()

    def tick(self, used_s: float) -> None:
        """Begin a check if one is due. `used_s` is when clients last used the replica."""
        if self._state is WatchState.CHECKING or self._volume.failed:
            return
        due_s = self._due_s
        last_check_s = due_s - WATCH_INTERVAL_S
        is_idle = used_s < last_check_s and not self._disk.is_busy
        if is_idle:
            due_s += (IDLE_WATCH_ONE_IN - 1) * WATCH_INTERVAL_S
        if self._volume.now >= due_s:
            self._state = WatchState.CHECKING
            self._threads.run(self._check, done=self._on_checked)

    def _check(self) -> None:
        """Measure the free space, and raise if the backing is disturbed. Runs in a thread."""
        backing = self._files.backing
        self.space = claim_space(backing)
        self.undo_free_bytes = self._files.undo.room_bytes()
        backing.refuse_if_disturbed()

    def _on_checked(self, _result: object, error: Exception | None) -> None:
        self._state = WatchState.WAITING
        self._due_s = self._volume.now + WATCH_INTERVAL_S
        if error is not None and not is_shortage(error):
            self._run_turn(partial(self._volume.disk_failed, str(error)))
