"""Create and remove the partition devices of an attached volume."""

from __future__ import annotations

import contextlib
import fcntl
from typing import Final

from repl.attach.host import stack
from repl.attach.host.bounded import wait_until
from repl.attach.host.host import Host
from repl.system.files import opened

SCAN_TIMEOUT_S: Final = 10.0
#: How long `remove` waits for a partition that a program has opened to probe it.
BUSY_S: Final = 2.0
RETRY_PAUSE_S: Final = 0.1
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


def remove(host: Host, device: str) -> None:
    """Remove the partition devices that the kernel has made by itself, unless they are in use.

    The nbd driver cannot turn its scan off for one device. It reads the table at the first open
    after a connect or a resize. partx opens the device, so no scan is pending afterwards.
    """

    def attempt() -> bool:
        host.run("partx", "--delete", device, timeout_s=SCAN_TIMEOUT_S)
        return not stack.partitions(device)

    if host.has("partx"):
        wait_until(attempt, BUSY_S, RETRY_PAUSE_S)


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
