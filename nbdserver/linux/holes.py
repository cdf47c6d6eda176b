"""Queries to the file system for the ranges of a file that may hold data.

A hole reads as zeroes. If data were reported as a hole, a caller that skips holes would lose that
data. So whenever the file system's answer is uncertain, the whole range is reported as data.
"""

from __future__ import annotations

import ctypes
import errno
import os
import re
from collections.abc import Callable
from typing import Final

from nbdserver.linux.writeback import UNAVAILABLE_ERRORS, write_range_out

#: Errors which mean that the file system cannot report holes, or (ENXIO) that data which it has
#: just reported is gone.
_CANNOT_TELL = frozenset({errno.EINVAL, errno.EOPNOTSUPP, errno.ENXIO}) | UNAVAILABLE_ERRORS
#: Many OpenZFS versions can report data as a hole until it is written back (openzfs/zfs#15526,
#: #15933). That can outlast two consecutive queries, so repeating the query does not help.
ZFS_MAGIC: Final = 0x2FC12FC1
EXT4_MAGIC: Final = 0xEF53
#: Larger than struct statfs on any architecture. The struct begins with the file system's magic.
_STATFS_BYTES: Final = 512

#: The signature of `next_data` and `next_data_now`: (descriptor, size, offset) → next data range.
FindData = Callable[[int, int, int], tuple[int, int] | None]

_libc = ctypes.CDLL(None, use_errno=True)


def next_data(descriptor: int, size_bytes: int, offset: int) -> tuple[int, int] | None:
    """Return the first range (start, end) at or after `offset` that may hold data.

    Returns None if only holes follow up to `size_bytes`. If `may_hide_data` is true for the file,
    this may block on writeback.

    Raises OSError for an I/O error. A later sync of this descriptor may not report that error
    again, so a caller that writes through the descriptor must also check `LostWrites`.
    """
    return _next_data(descriptor, size_bytes, offset, may_hide_data(descriptor))


def next_data_now(descriptor: int, size_bytes: int, offset: int) -> tuple[int, int] | None:
    """Find the next data like `next_data`, but without waiting for writeback.

    If `may_hide_data` is true for the file, data that is only in the page cache may be reported as
    a hole.
    """
    return _next_data(descriptor, size_bytes, offset, False)


def _next_data(
    descriptor: int, size_bytes: int, offset: int, written_out: bool
) -> tuple[int, int] | None:
    try:
        if file_system_magic(descriptor) == ZFS_MAGIC:
            return offset, size_bytes
        start = _seek_data(descriptor, offset)
        # Older ext4 can report data as a hole if it has no disk blocks yet. This happens while the
        # blocks are being allocated. If the data was written while the hole was being read, it
        # lasts until they are allocated. So write the range back and repeat the query: what is
        # still a hole then is a real one.
        # Other file systems skip the writeback. It would also wait for neighbouring data that
        # shares large page cache folios with the range.
        while start != offset:
            if written_out:
                end = size_bytes if start is None else start
                write_range_out(descriptor, offset, end - offset)
            again = _seek_data(descriptor, offset)
            if again == start:
                break
            start = again
        if start is not None:
            return start, os.lseek(descriptor, start, os.SEEK_HOLE)
    except OSError as error:
        if error.errno in _CANNOT_TELL:
            return offset, size_bytes
        raise
    if os.lseek(descriptor, 0, os.SEEK_END) >= size_bytes:
        return None
    # The file was truncated. Report the missing part as data, so that reading it fails instead of
    # returning zeroes.
    return offset, size_bytes


def may_hide_data(descriptor: int) -> bool:
    """Return whether this file's cached data can be reported as a hole for more than an instant.

    That is the case on ext4 before Linux 6.8. An older kernel may have the fix backported, but
    there is no way to detect that.
    """
    release = re.match(r"(\d+)\.(\d+)", os.uname().release)
    fixed = release is not None and tuple(map(int, release.groups())) >= (6, 8)
    return not fixed and file_system_magic(descriptor) == EXT4_MAGIC


def file_system_magic(descriptor: int) -> int:
    """Return the file system's magic number; see statfs(2). Raises OSError."""
    buffer = ctypes.create_string_buffer(_STATFS_BYTES)
    if _libc.fstatfs(descriptor, buffer):
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return ctypes.c_long.from_buffer(buffer).value & 0xFFFFFFFF


def _seek_data(descriptor: int, offset: int) -> int | None:
    try:
        return os.lseek(descriptor, offset, os.SEEK_DATA)
    except OSError as error:
        if error.errno == errno.ENXIO:
            return None
        raise
