"""Settings of the calling process: prctl(2) and the limit on open files."""

from __future__ import annotations

import contextlib
import ctypes
import os
import resource
import signal
from typing import Final

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_IO_FLUSHER: Final = 57

# Look the function up at import, because nothing may be loaded between fork and exec.
_libc_prctl: Final = ctypes.CDLL(None, use_errno=True).prctl


def die_with_parent() -> None:
    """Ask the kernel to SIGKILL this process when the thread that started it ends.

    This does not cover a parent that died before the call. It may be called between fork and exec.
    Raises OSError.
    """
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def become_io_flusher() -> None:
    """Mark this process as part of a block device's I/O path. Its children inherit the mark.

    Its memory allocations then do not wait for writeback, which could be waiting for this process.
    Raises OSError without CAP_SYS_RESOURCE, or before Linux 5.6.
    """
    _prctl(_PR_SET_IO_FLUSHER, 1)


def raise_descriptor_limit() -> None:
    """Raise the soft limit on open files to the hard limit. Child processes inherit it."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # A container may forbid even this. The existing limit then applies.
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def _prctl(option: int, value: int) -> None:
    if _libc_prctl(option, value, 0, 0, 0) != 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
