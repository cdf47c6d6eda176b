"""The storage below a backing: a partition's disk, and a loop device's file or device.

Two backings share storage if any of their layers overlap. Everything here comes from stat(2) and
sysfs; no backing is opened.
"""

from __future__ import annotations

import os
import stat
from dataclasses import dataclass

from repl.system.files import read_attribute

SYSFS_SECTOR_BYTES = 512
_NO_END = 1 << 64


@dataclass(frozen=True, slots=True)
class Layer:
    """The bytes `start` to `end` of one file or device."""

    #: (st_dev, st_ino) of a file, (st_rdev,) of a block device.
    key: tuple[int, ...]
    path: str
    start: int
    end: int


def layers_of(path: str) -> list[Layer]:
    """Return the layers from `path` downwards, or an empty list if it does not exist."""
    layers: list[Layer] = []
    start, end = 0, _NO_END
    while path:
        try:
            status = os.stat(path)
        except OSError:
            break
        is_block = stat.S_ISBLK(status.st_mode)
        key = (status.st_rdev,) if is_block else (status.st_dev, status.st_ino)
        if any(layer.key == key for layer in layers):
            break  # a path from another mount namespace led back to the top
        if not is_block:
            layers.append(Layer(key, os.path.realpath(path), start, end))
            break
        folder = sysfs_folder(status.st_rdev)
        end = min(end, device_bytes(status.st_rdev) or _NO_END)
        layers.append(Layer(key, os.path.realpath(path), start, end))
        if read_attribute(f"{folder}/partition"):
            path = device_node(os.path.dirname(folder))
            offset = int(read_attribute(f"{folder}/start") or 0) * SYSFS_SECTOR_BYTES
        else:
            path = read_attribute(f"{folder}/loop/backing_file")
            offset = int(read_attribute(f"{folder}/loop/offset") or 0)
        start, end = start + offset, end + offset
    return layers


def overlap(first: list[Layer], second: list[Layer]) -> bool:
    """Return whether a write to one of the two backings can change the other."""
    return any(
        one.key == other.key and one.start < other.end and other.start < one.end
        for one in first
        for other in second
    )


def sysfs_folder(device: int) -> str:
    """Return the sysfs folder of the block device with this st_rdev."""
    return os.path.realpath(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}")


def device_node(folder: str) -> str:
    """Return the node in /dev for a block device's sysfs folder."""
    return "/dev/" + os.path.basename(folder).replace("!", "/")


def device_bytes(device: int) -> int | None:
    """Return the size of the block device with this st_rdev; None if sysfs does not show it."""
    sectors = read_attribute(f"{sysfs_folder(device)}/size")
    return int(sectors) * SYSFS_SECTOR_BYTES if sectors else None
