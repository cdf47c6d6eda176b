"""Keep filesystems frozen until the input ends.

    python -m repl.system.freezer MARKER MAJOR:MINOR=MOUNT_POINT…

It freezes them in this order, and then writes one line: a `1` for each that is frozen, and else a
`0`. It thaws them when the daemon closes the socket or dies, or `FROZEN_S` after that line. At last
it removes the file MARKER.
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

from repl.system.files import read_attribute

FROZEN_S: Final = 20.0
_FREEZE: Final = 0xC0045877
_THAW: Final = 0xC0045878


def main(marker: str, *mounts: str) -> None:
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    with contextlib.ExitStack() as thaws:
        frozen = [_freeze(mount, thaws) for mount in mounts]
        with contextlib.suppress(OSError):
            os.write(1, bytes(ord("0") + each for each in frozen) + b"\n")
            select.select([0], [], [], FROZEN_S)
    with contextlib.suppress(FileNotFoundError):
        os.unlink(marker)


def _freeze(mount: str, thaws: contextlib.ExitStack) -> bool:
    device, _, point = mount.partition("=")
    try:
        fd = os.open(point, os.O_RDONLY | os.O_DIRECTORY)
    except OSError:
        return False
    # After an unmount the path leads to the filesystem below, which may hold the backing.
    if _device_of(fd) != device:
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


def _device_of(fd: int) -> str:
    """Return the "major:minor" of a descriptor's mount. On Btrfs, fstat(2) gives another one."""
    mount_id = read_attribute(f"/proc/self/fdinfo/{fd}").partition("mnt_id:")[2].split()[:1]
    rows = (line.split(" ") for line in read_attribute("/proc/self/mountinfo").split("\n"))
    return next((row[2] for row in rows if row[:1] == mount_id), "")


def _thaw(fd: int) -> None:
    with contextlib.suppress(OSError):
        fcntl.ioctl(fd, _THAW)


if __name__ == "__main__":
    main(*sys.argv[1:])
