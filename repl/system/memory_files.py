"""Files that live only in memory.

A Python that was built against an old C library lacks these calls, as conda-forge's does.
"""

from __future__ import annotations

import ctypes
import os
from typing import Final

#: The command of fcntl(2) that succeeds only for a file in memory.
F_GET_SEALS: Final = 1034
_MFD_CLOEXEC: Final = 1


def create(name: str) -> int:
    """Return the descriptor of a new, empty file without a path. Raises OSError."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    fd: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if fd < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return fd
