"""Anonymous memory for buffers. It takes no room until it is used."""

from __future__ import annotations

import contextlib
import mmap
from typing import Final

HUGE_PAGE_BYTES: Final = 2 << 20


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
