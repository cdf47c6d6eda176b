"""A block device's persistent identity and discard support, read from sysfs.

A device number depends on the probing order of this boot, so it does not identify a disk. The
disk's serial number or WWN, followed by the partition number, survives reboots and reordering.
"""

from __future__ import annotations

import os
import re

from nbdserver.linux.shortage import lacks_resources
from repl.system.backing_layers import layers_of

#: The files in a disk's sysfs directory that hold its identity, in order of preference.
_IDENTITY_FILES = ("dm/uuid", "wwid", "device/wwid", "serial", "device/serial", "md/uuid")


def block_identity(device: int, sysfs: str = "/sys/dev/block") -> str:
    """Return the identity of the block device with this st_rdev, or "" if it has none."""
    disk, partition = _disk_of(device, sysfs)
    for file in _IDENTITY_FILES:
        text = _read(f"{disk}/{file}")
        if text:
            kind = file.rpartition("/")[2]
            return f"{kind}:{text}" + (f":partition-{partition}" if partition else "")
    return ""


def attachment_of(path: str, sysfs: str = "/sys/dev/block") -> str:
    """Return where a block device is attached, in terms that a reboot does not change.

    That is the slot and the offset on the disk, or the file below a loop device. It is weaker than
    a serial number: another disk can be put into the same slot.
    """
    layers = layers_of(path)
    if not layers:
        return ""
    lowest = layers[-1]
    if len(lowest.key) == 2:
        return f"inode {lowest.key[1]} at {lowest.start}"
    disk, _ = _disk_of(lowest.key[0], sysfs)
    # The kernel numbers controllers and disks in the order in which it finds them.
    slot = re.sub(r"/(virtio|host|target|ata|nvme|session)[\d:]+", "", os.path.dirname(disk))
    slot = re.sub(r"/\d+(:\d+:\d+:\d+)(?=/)", r"/\1", slot)
    return f"{slot} at {lowest.start}"


def takes_space_back(device: int, sysfs: str = "/sys/dev/block") -> bool:
    """Return whether zeroing a range can free it on this device. True if sysfs does not say."""
    disk, _ = _disk_of(device, sysfs)
    limits = ("discard_max_bytes", "write_zeroes_max_bytes")
    return all(_read(f"{disk}/queue/{limit}") != "0" for limit in limits)


def _disk_of(device: int, sysfs: str) -> tuple[str, str]:
    """Return the whole disk's sysfs directory, and the partition number or ""."""
    folder = os.path.realpath(f"{sysfs}/{os.major(device)}:{os.minor(device)}")
    partition = _read(f"{folder}/partition")
    return (os.path.dirname(folder) if partition else folder), partition


def _read(path: str) -> str:
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return " ".join(file.read().split())
    except OSError as error:
        if lacks_resources(error):
            raise  # the right disk would pass for another
        return ""
