"""The writeback error watch, which keeps an error from being lost when a worker dies.

The kernel reports a writeback error once to each open file. A file that is opened after the error
was reported does not see it. So if a worker dies before it records the error, the next worker would
see a healthy disk and serve stale data. To prevent that, the supervisor holds its own open file of
the backing, and checks it when a worker has exited.

Nothing here waits for the disk. If all of `repld` dies before the error is recorded, the error goes
undetected.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TYPE_CHECKING

from nbdserver.linux.shortage import is_shortage
from nbdserver.linux.writeback import LostWrites

if TYPE_CHECKING:
    from repl.core.volume import Volume


class WritebackWatch:
    """The supervisor's side of the watch: one open file of one volume's backing."""

    def __init__(self) -> None:
        self._lost: LostWrites | None = None

    def take(self, fd: int) -> None:
        """Take ownership of `fd` and watch it, in place of any earlier file."""
        self.close()
        self._lost = LostWrites(fd)

    @property
    def is_open(self) -> bool:
        """Whether a file is being watched."""
        return self._lost is not None

    def saw_loss(self) -> bool:
        """Return whether a writeback error has occurred since the file was opened. Stays true."""
        return self._lost is not None and self._lost.look()

    def close(self) -> None:
        """Close the watched file."""
        if self._lost is not None:
            self._lost.close()
            self._lost = None


class WritebackGuard:
    """The worker's side of the watch.

    It applies an error that the previous worker could not record, and gives the supervisor a file
    to watch.
    """

    def __init__(self, lost_writes: bool, send: Callable[[int], None]) -> None:
        """Set up the watch. `lost_writes` says whether the supervisor saw a writeback error.

        `send` must pass a descriptor to the supervisor, and must not keep it.
        """
        self._lost_writes = lost_writes
        self._send = send
        self._path = ""
        self._failure_stored = False
        #: Whether a shortage has kept the supervisor from getting its file.
        self._is_due = False

    def open(self, volume: Volume, path: str) -> None:
        """Fail the replica if an error was inherited; otherwise give the supervisor a new file.

        A fresh replica has no data to lose and is not failed. Call it after the volume is opened
        and before it does any I/O.
        """
        inherited, self._lost_writes = self._lost_writes, False
        self._path, self._failure_stored = path, False
        if inherited and not volume.record.fresh:
            volume.disk_failed("a writeback failed before the process was restarted")
        else:
            self._renew()

    def check(self, volume: Volume) -> None:
        """Reset the watch once the metadata has recorded the disk failure. Call it periodically."""
        if volume.failed and not self._failure_stored and volume.stored_record.everything_suspect:
            self._failure_stored = True
            self._renew()
        elif self._is_due:
            self._renew()

    def _renew(self) -> None:
        self._is_due = False
        try:
            fd = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
            try:
                self._send(fd)
            finally:
                os.close(fd)
        except OSError as error:
            # After any other error, the replica has already failed or will at the first request.
            self._is_due = is_shortage(error)
