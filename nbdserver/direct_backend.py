"""A backend that serves a file or a block device past the page cache.

No request is executed within its turn. A WRITE is acknowledged when the disk or its volatile cache
has it. The other rules are those of `FileBackend`.
"""

from __future__ import annotations

from nbdserver.disk.direct import DirectRefused
from nbdserver.disk.ring import Ring, open_ring
from nbdserver.file_backend import FileBackend


class DirectFileBackend(FileBackend):
    """A `FileBackend` with direct I/O. Raises DirectRefused if the file does not allow that.

    `fallback` says why io_uring is not used, and is empty if it is.
    """

    _ZEROING_THREADS = 2

    def _open_ring(self) -> Ring | None:
        try:
            self._file.use_direct_io()
        except DirectRefused:
            self._file.close()
            raise
        ring, self.fallback = open_ring(self._file.descriptor, True)
        return ring
