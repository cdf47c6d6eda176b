"""A regular file whose `open` blocks, as on a disk that hangs."""

import contextlib
import fcntl
import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path


@contextlib.contextmanager
def blocking(path: Path) -> Iterator[Callable[[], bool]]:
    """Hold a write lease on the file. Yield a function that says whether an `open` waits for it.

    The kernel breaks the lease after `fs.lease-break-time`, 45 s by default.
    """
    fd = os.open(path, os.O_RDWR)
    try:
        fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        yield lambda: fcntl.fcntl(fd, fcntl.F_GETLEASE) != fcntl.F_WRLCK
    finally:
        os.close(fd)
