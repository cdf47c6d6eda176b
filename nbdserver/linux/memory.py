"""Anonymous memory for buffers. It takes no room until it is used."""

from __future__ import annotations

import contextlib
import ctypes
import mmap
from typing import Final

HUGE_PAGE_BYTES: Final = 2 << 20

_M_ARENA_MAX: Final = -8

_libc: Final = ctypes.CDLL(None)
#: Other C libraries lack these calls, and return free memory by themselves.
_IS_GLIBC: Final = hasattr(_libc, "malloc_trim")


def new_memory(size_bytes: int, *, is_huge: bool = False) -> mmap.mmap:
    """Return a private mapping. With `is_huge`, ask for huge pages. Raises OSError.

    In a huge page, a transfer of 1 MiB is one segment for the device instead of 256. Since 6.7,
    Linux aligns a mapping whose size is a multiple of `HUGE_PAGE_BYTES` for that.
    """
    memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if is_huge:
        with contextlib.suppress(OSError):  # a kernel without them
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


def use_one_heap() -> None:
    """Make all threads share malloc's main heap, the only one that `trim_heap` shrinks in full.

    Call it before any thread starts. Under the interpreter's lock, they hardly compete for it.
    """
    if _IS_GLIBC:
        _libc.mallopt(_M_ARENA_MAX, 1)


def trim_heap() -> None:
    """Return the free pages of malloc's heap to the kernel, also those between used ones."""
    if _IS_GLIBC:
        _libc.malloc_trim(ctypes.c_size_t(0))
