"""Keep filesystems frozen until the input ends.

    python -m repl.system.freezer MARKER MAJOR:MINOR=MOUNT_POINT…

It freezes them in this order, and then writes one line: a `1` for each that is frozen, and else a
`0`. It thaws them when the daemon closes the socket or dies, or `FROZEN_S` after that line. At last
it removes the file MARKER. Its exit status is 0 only if each `1` was true until the input ended.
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


def main(marker: str, *mounts: str) -> int:
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    is_asked, have_lasted = False, list[bool]()
    with contextlib.ExitStack() as thaws:
        frozen = [_freeze(mount, thaws, have_lasted) for mount in mounts]
        with contextlib.suppress(OSError):
            os.write(1, bytes(ord("0") + each for each in frozen) + b"\n")
            is_asked = bool(select.select([0], [], [], FROZEN_S)[0])
    with contextlib.suppress(FileNotFoundError):
        os.unlink(marker)
    return 0 if is_asked and all(have_lasted) else 1


def _freeze(mount: str, thaws: contextlib.ExitStack, have_lasted: list[bool]) -> bool:
    device, _, point = mount.partition("=")
    try:
        fd = os.open(point, os.O_RDONLY | os.O_DIRECTORY)
    except OSError:
        return False
    # After an unmount the path leads to the filesystem below, which may hold the backing.
    if _device_of(fd) != device:
        return False
    error = _error_of(fd, _FREEZE)
    if error == errno.EBUSY:  # an operator has frozen it, so it is the operator's to thaw
        thaws.callback(lambda: have_lasted.append(_is_frozen(fd)))
    elif error:
        ctypes.CDLL(None).syncfs(fd)
    else:  # the thaw fails if another process was faster
        thaws.callback(lambda: have_lasted.append(not _error_of(fd, _THAW)))
    return error in (0, errno.EBUSY)


def _is_frozen(fd: int) -> bool:
    """The kernel has no query for this state, but refuses a second freeze."""
    if not (error := _error_of(fd, _FREEZE)):
        _error_of(fd, _THAW)
    return error == errno.EBUSY


def _device_of(fd: int) -> str:
    """Return the "major:minor" of a descriptor's mount. On Btrfs, fstat(2) gives another one."""
    mount_id = read_attribute(f"/proc/self/fdinfo/{fd}").partition("mnt_id:")[2].split()[:1]
    rows = (line.split(" ") for line in read_attribute("/proc/self/mountinfo").split("\n"))
    return next((row[2] for row in rows if row[:1] == mount_id), "")


def _error_of(fd: int, request: int) -> int | None:
    try:
        fcntl.ioctl(fd, request)
    except OSError as error:
        return error.errno
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
