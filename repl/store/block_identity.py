"""A block device's own identity, and whether it takes space back, as the kernel shows it in sysfs.

A device number names a place in this boot's list, not a disk; what survives a reboot and a change
of order is the disk's serial or world-wide number, with the partition's number behind it.
"""

from __future__ import annotations

import os
import re

from repl.backing_layers import layers_of

#: Files below a disk's sysfs folder that hold its identity, the best first.
_IDENTITY_FILES = ("dm/uuid", "wwid", "device/wwid", "serial", "device/serial", "md/uuid")


def block_identity(device: int, sysfs: str = "/sys/dev/block") -> str:
    """Return the identity of the block device with this st_rdev; empty if it shows none."""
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
    """Whether zeroing a range can be a way to free it there; true if the kernel does not tell."""
    disk, _ = _disk_of(device, sysfs)
    limits = ("discard_max_bytes", "write_zeroes_max_bytes")
    return all(_read(f"{disk}/queue/{limit}") != "0" for limit in limits)


def _disk_of(device: int, sysfs: str) -> tuple[str, str]:
    """The folder of the whole disk, and the partition's number if the device is one."""
    folder = os.path.realpath(f"{sysfs}/{os.major(device)}:{os.minor(device)}")
    partition = _read(f"{folder}/partition")
    return (os.path.dirname(folder) if partition else folder), partition


def _read(path: str) -> str:
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return " ".join(file.read().split())
    except OSError:
        return ""
