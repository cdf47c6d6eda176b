"""Trying a backing without changing it, to find a disk that hangs or fails while it is idle."""

from __future__ import annotations

import errno
import os
from typing import Final

from nbdserver.disk.direct import SECTOR_BYTES_MAX
from nbdserver.linux.shortage import is_shortage
from repl.disk.replica.backing import Backing
from repl.disk.replica.uncached import UncachedReader

#: Like a shortage, these errors come from the process, and say nothing about the disk.
_NOT_THE_DISK: Final = frozenset({errno.ENOENT, errno.EINVAL})


def is_disk_error(error: Exception) -> bool:
    """Return whether a probe's error counts against the disk."""
    if is_shortage(error):
        return False
    return not isinstance(error, OSError) or error.errno not in _NOT_THE_DISK


def probe_backing(backing: Backing, syncs: bool) -> None:
    """Read from the disk, write nothing, and with `syncs` sync. Blocks. Raises OSError."""
    # An empty write waits for a frozen filesystem, and fails on one that is shut down.
    os.pwrite(backing.fileno(), b"", 0)
    # With a descriptor of its own, the probe takes no writeback error away from the volume.
    reader = UncachedReader(backing)
    try:
        if syncs:
            reader.sync()
        _read_any(reader, backing.size_bytes // SECTOR_BYTES_MAX)
    finally:
        reader.close()


def _read_any(reader: UncachedReader, blocks: int) -> None:
    """Read the first block. Try two more if that fails: one bad sector is no sick disk."""
    tried = (0, blocks // 2, blocks - 1) if blocks else ()
    for attempt, block in enumerate(tried, 1):
        try:
            reader.read(block * SECTOR_BYTES_MAX, SECTOR_BYTES_MAX)
        except OSError:
            if attempt == len(tried):
                raise
        else:
            return
