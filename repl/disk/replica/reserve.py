"""The reserve of an over-committed disk: space that an operator releases when the disk is full.

It is the file `.repl-reserve` in the directory of the backings. A release leaves that file empty,
because the file also marks the disk as over-committed. All functions block.
"""

from __future__ import annotations

import contextlib
import os
from typing import Final

from nbdserver.linux import fallocate
from repl.config.disk_marks import RESERVE_NAME, is_thin
from repl.disk.replica.spare_room import free_bytes

#: The reserve's share of its filesystem.
SHARE: Final = 0.01
_STEP_BYTES: Final = 1 << 20


def size_for(total_bytes: int) -> int:
    """Return the size of the reserve on a filesystem of this size."""
    return max(1, int(total_bytes * SHARE) // _STEP_BYTES) * _STEP_BYTES


def held_bytes(folder: str) -> int:
    """Return what a release would free. Raises OSError."""
    try:
        found = os.stat(os.path.join(folder, RESERVE_NAME))
    except FileNotFoundError:
        return 0
    return min(found.st_size, found.st_blocks * 512)


def keep(folder: str, size_bytes: int, leaving_bytes: int) -> None:
    """Mark the disk, and fill its reserve if `leaving_bytes` stay free. Raises OSError."""
    path = os.path.join(folder, RESERVE_NAME)
    if is_thin(folder) and os.stat(path).st_size >= size_bytes:
        return
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    try:
        before_bytes = os.fstat(descriptor).st_size
        lacking_bytes = size_bytes - before_bytes
        if lacking_bytes > 0 and free_bytes(folder) - lacking_bytes >= leaving_bytes:
            try:
                if fallocate.reserve(descriptor, 0, size_bytes):
                    os.ftruncate(descriptor, size_bytes)
            except OSError:
                os.ftruncate(descriptor, before_bytes)
                raise
    finally:
        os.close(descriptor)


def release(folder: str) -> int:
    """Free the reserve, and return its size. Raises OSError."""
    freed_bytes = held_bytes(folder)
    if freed_bytes:
        os.truncate(os.path.join(folder, RESERVE_NAME), 0)
    return freed_bytes


def remove(folder: str) -> None:
    """Remove the reserve and the mark. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(os.path.join(folder, RESERVE_NAME))
