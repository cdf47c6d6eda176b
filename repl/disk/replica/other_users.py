"""Detection of other users of a backing, and the locks that keep them out.

Opening a block device with O_EXCL protects it from mounts, swap, LVM and md. A regular file has no
such protection, and a loop device or a plain open(2) can reach either kind of backing.

Each function that looks for a user returns a clause for an error message, or "" if it finds none.
"""

from __future__ import annotations

import contextlib
import fcntl
import glob
import os
import re
import signal
import stat
import struct

from nbdserver.linux.holes import EXT4_MAGIC, ZFS_MAGIC, file_system_magic
from repl.system.backing_layers import (
    Layer,
    device_node,
    layers_of,
    overlap,
    sysfs_folder,
)
from repl.system.files import read_attribute

#: struct flock: type, whence, start, length, pid.
_FLOCK = struct.Struct("@hhqqi0q")
#: QEMU does not write to, or resize, an image on which another process has locked these bytes.
_QEMU_NO_WRITE_BYTE, _QEMU_NO_RESIZE_BYTE = 201, 203
#: ext4, ZFS, XFS, btrfs, tmpfs. A network filesystem also denies a lease for other reasons.
_EXACT_LEASES = frozenset({EXT4_MAGIC, ZFS_MAGIC, 0x58465342, 0x9123683E, 0x01021994})


def kernel_user(layers: list[Layer], *, writers_only: bool = False) -> str:
    """Find a loop device or a swap file that overlaps the backing with these layers."""
    own = {layer.path for layer in layers}
    for folder in _loop_folders():
        attribute = f"{folder}/loop/backing_file"
        device = device_node(folder)
        if device in own or (writers_only and read_attribute(f"{folder}/ro") == "1"):
            continue
        if _may_be_one_of(read_attribute(attribute), own) and overlap(layers, layers_of(device)):
            return f"the loop device {device} is set up on it{_mounted_on(folder)}"
    for path in _swap_areas():
        if _may_be_one_of(path, own) and overlap(layers, layers_of(path)):
            return f"{path} is active as swap"
    return ""


def _loop_folders() -> list[str]:
    """Return the sysfs folders of the loop devices in use. `glob` costs several times as much."""
    try:
        names = sorted(os.listdir("/sys/block"))
    except OSError:
        return []
    folders = [f"/sys/block/{name}" for name in names if name.startswith("loop")]
    return [folder for folder in folders if os.access(f"{folder}/loop/backing_file", os.F_OK)]


def _may_be_one_of(path: str, own: set[str]) -> bool:
    """Return whether `path` may refer to one of the paths in `own`.

    This filter avoids stat(2) on unrelated paths, where it could hang.
    """
    if path in own or path.startswith("/dev/"):
        return True
    # A bind mount keeps the base name. A hard link can have any name.
    alias = os.path.basename(path) in map(os.path.basename, own)
    with contextlib.suppress(OSError):
        alias = alias or any(os.stat(each).st_nlink > 1 for each in own)
    return alias and not _is_on_fuse(path)


def _is_on_fuse(path: str) -> bool:
    """Return whether `path` is on a FUSE mount.

    An attached volume's loop device is backed by a FUSE file, and a stat(2) on that file may wait
    for this very process.
    """
    for line in read_attribute("/proc/self/mountinfo").split("\n"):
        mount, _, filesystem = line.partition(" - ")
        if filesystem.startswith("fuse"):
            point = _unescape(mount.split(" ")[4])
            if path == point or path.startswith(f"{point}/"):
                return True
    return False


def writing_process(path: str) -> str:
    """Find a process that has the backing open for writing. Call it before opening the backing."""
    if stat.S_ISREG(os.stat(path).st_mode):
        if not _has_writer(path):
            return ""
        return _process_with(path) or "another process has it open for writing"
    return _process_with(path)


def _has_writer(path: str) -> bool:
    """Return whether any process, in any namespace, has the file open for writing.

    The kernel denies a read lease in that case. Returns False where leases cannot show it.
    """
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        if file_system_magic(fd) in _EXACT_LEASES:
            # The default signal for a broken lease, SIGIO, would end this process.
            fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)
            fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    except OSError as error:
        return isinstance(error, BlockingIOError)  # any other error: leases are not available
    finally:
        os.close(fd)
    return False


def _process_with(path: str) -> str:
    target = os.path.realpath(path)
    for process in glob.glob("/proc/[0-9]*"):
        for link in glob.glob(f"{process}/fd/*"):
            with contextlib.suppress(OSError):  # closed meanwhile, or owned by another user
                # The mode of the link shows how the file was opened.
                if os.readlink(link) == target and os.lstat(link).st_mode & stat.S_IWUSR:
                    program = read_attribute(f"{process}/comm")
                    pid = os.path.basename(process)
                    return f"process {pid} ({program}) has it open for writing"
    return ""


def device_holder(path: str) -> str:
    """Name what holds a block device, or one of its partitions, after O_EXCL was denied."""
    disk = sysfs_folder(os.stat(path).st_rdev)
    partitions = [os.path.dirname(each) for each in sorted(glob.glob(f"{disk}/*/partition"))]
    for folder in (disk, *partitions):
        if mounted := _mounted_on(folder):
            return f"{device_node(folder)} is busy{mounted}"
        for holder in sorted(glob.glob(f"{folder}/holders/*")):
            name = read_attribute(f"{holder}/dm/name")
            user = f"/dev/mapper/{name}" if name else device_node(holder)
            return f"{user} is active on {device_node(folder)}"
    return "the kernel or another process holds the device, or one that overlaps it, exclusively"


def _mounted_on(folder: str) -> str:
    """Return " and mounted on DIR" if the device with this sysfs folder is mounted."""
    number = read_attribute(f"{folder}/dev")
    for line in read_attribute("/proc/self/mountinfo").split("\n"):
        fields = line.split(" ")
        if len(fields) > 4 and fields[2] == number:
            return f" and mounted on {_unescape(fields[4])}"
    return ""


def _swap_areas() -> list[str]:
    lines = read_attribute("/proc/swaps").split("\n")[1:]
    return [_unescape(line.split()[0]) for line in lines]


def _unescape(path: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), path)


def lock_against_vms(fd: int) -> str:
    """Lock QEMU out of the backing while `fd` is open, and report any other record lock on it."""
    try:
        for byte in (_QEMU_NO_WRITE_BYTE, _QEMU_NO_RESIZE_BYTE):
            fcntl.fcntl(fd, fcntl.F_OFD_SETLK, _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, byte, 1, 0))
        found = fcntl.fcntl(fd, fcntl.F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
        locked = _FLOCK.unpack(found)[0] != fcntl.F_UNLCK
    except OSError as error:
        locked = isinstance(error, BlockingIOError)  # any other error: no record locks there
    return "a virtual machine or another program has locked it" if locked else ""


def try_flock(fd: int, mode: int) -> bool:
    """Try to take flock(2) in this mode without blocking; return whether that succeeded."""
    try:
        fcntl.flock(fd, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
