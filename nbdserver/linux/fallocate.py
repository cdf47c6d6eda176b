"""Wrappers for fallocate(2), whose modes Python's os module does not expose.

`punch_hole`, `zero_range` and `reserve` return False, with nothing changed, if the filesystem or
device lacks support.
"""

from __future__ import annotations

import ctypes
import errno
import os
from typing import Final

FALLOC_FL_KEEP_SIZE: Final = 0x01
FALLOC_FL_PUNCH_HOLE: Final = 0x02
FALLOC_FL_ZERO_RANGE: Final = 0x10
#: Errors that mean "unsupported" rather than "failed".
_UNSUPPORTED: Final = frozenset({errno.EOPNOTSUPP, errno.ENOSYS, errno.ENODEV})

_libc = ctypes.CDLL(None, use_errno=True)
#: On 32-bit machines, glibc needs `fallocate64` for 64-bit offsets. Elsewhere `fallocate` takes
#: them.
_fallocate = _libc.fallocate64 if hasattr(_libc, "fallocate64") else _libc.fallocate
_fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)
_fallocate.restype = ctypes.c_int


def fallocate(fd: int, mode: int, offset: int, length: int) -> None:
    """Call fallocate(2), retrying on EINTR. Raises OSError."""
    while _fallocate(fd, mode, offset, length) != 0:
        error = ctypes.get_errno()
        if error != errno.EINTR:
            raise OSError(error, os.strerror(error))


def punch_hole(fd: int, offset: int, length: int) -> bool:
    """Deallocate the range, so that it reads as zeroes. Raises OSError."""
    return _call(fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, offset, length)


def zero_range(fd: int, offset: int, length: int) -> bool:
    """Make the range read as zeroes and keep space reserved for it. Raises OSError."""
    return _call(fd, FALLOC_FL_ZERO_RANGE | FALLOC_FL_KEEP_SIZE, offset, length)


def reserve(fd: int, offset: int, length: int) -> bool:
    """Allocate the range without changing its content. Raises OSError (ENOSPC)."""
    return _call(fd, FALLOC_FL_KEEP_SIZE, offset, length)


def _call(fd: int, mode: int, offset: int, length: int) -> bool:
    try:
        fallocate(fd, mode, offset, length)
    except OSError as error:
        if error.errno in _UNSUPPORTED:
            return False
        raise
    return True
