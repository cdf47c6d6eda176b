"""The digest file, as the lane borrows it to read tables through its ring."""

from __future__ import annotations

import contextlib
import fcntl
import os
from typing import TYPE_CHECKING

from nbdserver.linux.zeroing import is_on_fuse
from repl.disk.delta.files import File

if TYPE_CHECKING:
    from repl.lane._native import Lane


class LentDigestFile:
    """Keeps each file open for as long as the kernel may use its descriptor.

    A thread can replace the file at any time, and a `File` is closed with its last reference. The
    number alone could then name a socket when the kernel gets to the read.
    """

    def __init__(self) -> None:
        #: The one that the lane reads.
        self.file: File | None = None
        self._replaced: list[File] = []

    def follow(self, lane: Lane, file: File | None) -> None:
        """Give the lane the replica's present file. Call it between two runs."""
        if file is not self.file:
            if self.file is not None:
                self._replaced.append(self.file)
            self.file = file
            _lend(lane, None if file is None else file.fileno())
        if self._replaced and not lane.running():
            self._replaced.clear()


def _lend(lane: Lane, fd: int | None) -> None:
    if fd is None:
        lane.set_digest_file(-1, False)
        return
    # The ring first tries a read in the loop's thread. There it would wait for the file system's
    # journal to store the access time, and on FUSE for the file's lock.
    uses_threads = True
    with contextlib.suppress(OSError):
        fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) | os.O_NOATIME)
        uses_threads = is_on_fuse(fd)
    lane.set_digest_file(fd, uses_threads)
