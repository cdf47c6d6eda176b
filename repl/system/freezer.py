"""`python -m repl.system.freezer MOUNT_POINT…`: keep filesystems frozen until its input ends.

It writes one line once all are frozen: a `1` for each that it has frozen, and else a `0`. It thaws
them when the daemon closes the socket or dies, and after `FROZEN_S` in any case.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import select
import signal
import sys
from typing import Final

FROZEN_S: Final = 20.0
_FREEZE: Final = 0xC0045877
_THAW: Final = 0xC0045878


def main(points: list[str]) -> None:
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    with contextlib.ExitStack() as thaws:
        frozen = [_freeze(point, thaws) for point in points]
        with contextlib.suppress(OSError):
            os.write(1, bytes(ord("0") + each for each in frozen) + b"\n")
            select.select([0], [], [], FROZEN_S)


def _freeze(point: str, thaws: contextlib.ExitStack) -> bool:
    try:
        fd = os.open(point, os.O_RDONLY | os.O_DIRECTORY)
    except OSError:
        return False
    try:
        fcntl.ioctl(fd, _FREEZE)
    except OSError as error:
        # If an operator has frozen it, it is the operator's to thaw.
        if error.errno != errno.EBUSY:
            ctypes.CDLL(None).syncfs(fd)
        return error.errno == errno.EBUSY
    thaws.callback(_thaw, fd)
    return True


def _thaw(fd: int) -> None:
    with contextlib.suppress(OSError):
        fcntl.ioctl(fd, _THAW)


if __name__ == "__main__":
    main(sys.argv[1:])
