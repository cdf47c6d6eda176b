"""The block devices that depend on an attached device: partitions, mapper, RAID and loop devices.

They are read from sysfs, so the result does not depend on udev and needs no I/O on the device.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
import stat
import struct
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from repl.attach.host import superblocks
from repl.attach.host.bounded import bounded
from repl.attach.host.mounts import Mount
from repl.system.backing_layers import SYSFS_SECTOR_BYTES
from repl.system.files import opened, read_attribute

SYSFS = Path("/sys/class/block")

#: LOOP_GET_STATUS64 of linux/loop.h, and its struct loop_info64, which begins with `lo_device`.
_LOOP_GET_STATUS64 = 0x4C05
_LOOP_INFO = struct.Struct("=Q224x")
#: How the file of each of our own loop devices is shown. It has a filesystem to itself.
_OWN_FILE = re.compile(r"/repl-(?:volume|hidden|overlay)-[^/]+")
#: Fields of a device's `stat`. Reads and writes precede the first, and flushes follow the second.
_IN_FLIGHT, _DISCARDS = 8, 11
#: The fields with the sectors that were written, and discarded.
_CHANGED_SECTORS = (6, 13)


@dataclass(frozen=True, slots=True)
class Layer:
    """One block device of a stack."""

    path: str
    #: "major:minor"; empty if the device does not exist.
    number: str
    #: The paths of the layers that hold its data.
    below: tuple[str, ...] = ()
    #: Its name in /dev/mapper, for a mapper device.
    mapper_name: str = ""
    #: The command that removes it; empty if it goes away with its last user or with its disk.
    removal: tuple[str, ...] = ()

    @property
    def shown(self) -> str:
        """The path under which an operator knows it."""
        return f"/dev/mapper/{self.mapper_name}" if self.mapper_name else self.path

    def carries(self, mount: Mount) -> bool:
        """Whether the mount is of this very device. Btrfs is known by its source alone."""
        return mount.device == self.number or mount.source in (self.path, self.shown)


def bottom(device: str) -> Layer:
    """Return the device itself as a layer."""
    try:
        return Layer(device, spelled(os.stat(device).st_rdev))
    except OSError:
        return Layer(device, "")


def spelled(number: int) -> str:
    """Return a device number as "major:minor"."""
    return f"{os.major(number)}:{os.minor(number)}"


def size_bytes(device: str | Path) -> int:
    """Return the size of a block device. Raises OSError."""
    return int((SYSFS / Path(device).name / "size").read_text()) * SYSFS_SECTOR_BYTES


def progress_while_busy(device: str | Path) -> tuple[str, ...] | None:
    """Return the counts of a device's completed requests; None if no request is in flight."""
    # See the kernel's Documentation/block/stat.rst. Each kind has its count in every fourth field.
    fields = read_attribute(SYSFS / Path(device).name / "stat").split()
    if len(fields) <= _IN_FLIGHT or fields[_IN_FLIGHT] == "0":
        return None
    return (*fields[:_IN_FLIGHT:4], *fields[_DISCARDS::4])


def written(device: str | Path) -> int:
    """Return how many sectors a device has written or discarded; 0 if that is not known."""
    fields = read_attribute(SYSFS / Path(device).name / "stat").split()
    return sum(int(fields[at]) for at in _CHANGED_SECTORS if at < len(fields))


def layers(device: str, table: Sequence[Mount] = (), *, anywhere: bool = False) -> list[Layer]:
    """Return the device and all that lives on it alone. Each layer follows those below it.

    A device that also has members elsewhere, such as a RAID 1, is left out: it may work on.
    table: the mounts in which to look for the files of loop devices.
    anywhere: also look in filesystems that were unmounted lazily, or are in another namespace.
    """
    found = {device: bottom(device)}
    # The list grows while it is walked.
    queue = list(found.values())
    for layer in queue:
        loops = _loops(layer, table, anywhere=anywhere)
        for above in (*_partitions(layer), *_holders(layer), *loops):
            if above.path not in found and all(path in found for path in above.below):
                found[above.path] = above
                queue.append(above)
    return queue


def mounts_of(mounts: Iterable[Mount], path: str) -> list[Mount]:
    """Return the mounts of a block device, of its partitions and of the devices stacked on it."""
    table = list(mounts)
    stacked = layers(path, table)
    return [mount for mount in table if any(layer.carries(mount) for layer in stacked)]


def binds_of(mounts: Iterable[Mount], path: str) -> list[Mount]:
    """Return the bind mounts of a block device's node, such as those for containers."""
    found = []
    with contextlib.suppress(OSError):
        node = os.stat(path)
        for mount in (each for each in mounts if each.device == spelled(node.st_dev)):
            with contextlib.suppress(OSError):
                if mount.point != path and os.path.samestat(os.stat(mount.point), node):
                    found.append(mount)
    return found if found and stat.S_ISBLK(node.st_mode) else []


def partitions(device: str) -> dict[int, str]:
    """Return the paths of a disk's partition devices by their numbers."""
    name = Path(device).name
    found = {}
    for entry in _names(SYSFS / name):
        if entry.startswith(name) and (number := _read(entry, "partition")):
            found[int(number)] = f"/dev/{entry}"
    return dict(sorted(found.items()))


def _partitions(disk: Layer) -> Iterator[Layer]:
    for path in partitions(disk.path).values():
        yield Layer(path, _read(Path(path).name, "dev"), (disk.path,))


def _holders(layer: Layer) -> Iterator[Layer]:
    for name in _names(SYSFS / Path(layer.path).name / "holders"):
        path, mapper_name = f"/dev/{name}", _read(name, "dm/name")
        members = tuple(f"/dev/{member}" for member in _names(SYSFS / name / "slaves"))
        removal: tuple[str, ...] = ()
        if mapper_name:
            removal = ("dmsetup", "remove", "--deferred", mapper_name)
        elif name.startswith("md"):
            removal = ("mdadm", "--stop", path)
        yield Layer(path, _read(name, "dev"), members or (layer.path,), mapper_name, removal)


def _loops(layer: Layer, table: Sequence[Mount], *, anywhere: bool) -> Iterator[Layer]:
    """Yield the loop devices on a layer, or on a file of its filesystem."""
    mounted = [mount for mount in table if layer.carries(mount)]
    asks_all = anywhere and bool(superblocks.kinds_on(layer.path))
    for name in _names(SYSFS):
        path = f"/dev/{name}"
        file = _read(name, "loop/backing_file") if name.startswith("loop") else ""
        if not file:
            continue
        is_above = file == layer.path or any(_has_file(on, path, file) for on in mounted)
        if is_above or (asks_all and _has_file_anywhere(layer, path, file)):
            clears_itself = _read(name, "loop/autoclear") == "1"
            removal = () if clears_itself else ("losetup", "--detach", path)
            yield Layer(path, _read(name, "dev"), (layer.path,), removal=removal)


def _has_file(mount: Mount, loop: str, file: str) -> bool:
    """Whether the file of a loop device is in this mount's filesystem."""
    if not file.startswith(f"{mount.point}/"):
        return False

    # The path alone proves nothing: it may lead into a mount below, or be of another namespace.
    def is_inside() -> bool:
        try:
            number = _filesystem_under(loop)
            if mount.kind == "btrfs":
                return number == os.stat(mount.point).st_dev
            return spelled(number) == mount.device
        except OSError as error:
            # An XFS that has shut itself down cannot be asked, and has nothing left to lose.
            return error.errno == errno.EIO

    return bounded(is_inside, late=False, key=f"file of {loop}")


def _has_file_anywhere(layer: Layer, loop: str, file: str) -> bool:
    """Whether the file of a loop device is in a layer's filesystem, wherever that is mounted."""
    # Opening the device of another volume could make its detach fail.
    if _OWN_FILE.fullmatch(file):
        return False

    def is_inside() -> bool:
        try:
            return spelled(_filesystem_under(loop)) == layer.number
        except OSError as error:
            # An XFS that has shut itself down cannot be asked. Nor can a network filesystem
            # during an outage, which must be spared.
            is_xfs = "xfs" in superblocks.kinds_on(layer.path)
            return is_xfs and error.errno == errno.EIO and not _leads_to_failure(file)

    return bounded(is_inside, late=False, key=f"file of {loop}")


def _leads_to_failure(path: str) -> bool:
    """Whether a path of this namespace leads into a filesystem that fails."""
    try:
        os.stat(path)
    except OSError as error:
        return error.errno == errno.EIO
    return False


def _filesystem_under(loop: str) -> int:
    """Return the device number of the filesystem that has a loop device's file. Raises OSError."""
    with opened(loop) as descriptor:
        info = fcntl.ioctl(descriptor, _LOOP_GET_STATUS64, bytes(_LOOP_INFO.size))
    number: int = _LOOP_INFO.unpack(info)[0]
    return number


def _names(folder: Path) -> list[str]:
    try:
        return sorted(os.listdir(folder))
    except OSError:
        return []


def _read(name: str, attribute: str) -> str:
    return read_attribute(SYSFS / name / attribute)
