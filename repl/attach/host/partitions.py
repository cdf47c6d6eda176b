"""Create the partition devices of an attached volume, and remove those that outlive it."""

from __future__ import annotations

import contextlib
import fcntl
from typing import Final

from repl.attach.host import stack
from repl.attach.host.host import Host
from repl.system.files import opened

SCAN_TIMEOUT_S: Final = 10.0
#: linux/fs.h: drop a disk's partitions and read its table again.
_BLKRRPART: Final = 0x125F


def scan(host: Host, device: str) -> dict[int, str]:
    """Make a device of each partition in the volume's table; return their paths by number.

    The nbd driver reads the table only when the device is first opened, and a kernel may be built
    without the parser for it. partx covers both cases.
    """
    if host.has("partx"):
        # It fails where there is no table, and for each partition that the kernel has already.
        host.run("partx", "--add", device, timeout_s=SCAN_TIMEOUT_S)
    return stack.partitions(device)


def remove_stale(device: str) -> None:
    """Remove the partitions of a disconnected nbd device, which the driver leaves behind.

    Does nothing to a device that has a size: it is still held, or it serves another export by now.
    """
    if not stack.partitions(device):
        return
    with contextlib.suppress(OSError):
        if not stack.size_bytes(device):
            with opened(device) as descriptor:
                fcntl.ioctl(descriptor, _BLKRRPART)
