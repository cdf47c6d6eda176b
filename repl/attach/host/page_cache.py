"""The host's page cache of a block device."""

from __future__ import annotations

import contextlib
import os

from repl.system.files import opened


def drop(device: str) -> None:
    """Forget the cached blocks of a device that another node writes to."""
    # The open fails only if the device has failed, and then its user gets that error too.
    with contextlib.suppress(OSError), opened(device) as descriptor:
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
