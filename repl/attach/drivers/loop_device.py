"""Loop devices that clean up after themselves: created and bound in one step, with `autoclear`.

A device made by losetup stays behind when its creator is killed. A device made here exists only
while it is open, and its creator holds it open. If the creator dies, the kernel clears the device
as soon as it is unmounted. `set_autoclear` lets a device stay without an open descriptor.

See loop(4) and linux/loop.h for LOOP_CTL_GET_FREE and LOOP_CONFIGURE (Linux 5.8). diskseq in
/sys/block (Linux 5.15) is unique for each medium within one boot.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from repl.system.boot import shared_boot_id
from repl.system.files import opened, read_attribute

CONTROL: Final = "/dev/loop-control"
SYSFS: Final = Path("/sys/block")
NO_DISKSEQ: Final = "it needs Linux 5.15 or later, to recognise its loop device by diskseq"
_CTL_GET_FREE: Final = 0x4C82
_CONFIGURE: Final = 0x4C0A
_CLEAR: Final = 0x4C01
_SET_STATUS64: Final = 0x4C04
_GET_STATUS64: Final = 0x4C05
_SET_CAPACITY: Final = 0x4C07
_FLAG_AUTOCLEAR: Final = 4
#: The kernel makes a device of each partition, and removes them when the loop device is cleared.
_FLAG_PARTSCAN: Final = 8
#: Bypass the page cache for the backing file. The filesystem on the device already caches the data.
_FLAG_DIRECT_IO: Final = 16
#: struct loop_info64: device, inode, rdevice, offset, size limit, number, cipher type, length of
#: the key, flags, file name, cipher name, key, init[2].
_INFO = struct.Struct("=5Q4I64s64s32s2Q")
#: struct loop_config: fd, block_size, info, reserved[8].
_CONFIG = struct.Struct(f"=2I{_INFO.size}s64s")
#: All drivers use the same sector size, so that a filesystem made on one node mounts on the other.
SECTOR_BYTES: Final = 512
#: Another process may bind a free device first.
ATTEMPTS: Final = 64


def open_loop(
    file: Path, *, has_partitions: bool = True, is_read_only: bool = False
) -> tuple[int, str]:
    """Bind a free loop device to `file`; return its open descriptor and its path. Raises OSError.

    Closing the descriptor frees the device, as soon as it has no other user.
    """
    flags = _FLAG_AUTOCLEAR | _FLAG_DIRECT_IO
    if has_partitions:
        flags |= _FLAG_PARTSCAN
    # The kernel makes the device read-only if its file is.
    mode = os.O_RDONLY if is_read_only else os.O_RDWR
    with opened(file, mode) as backing, opened(CONTROL, os.O_RDWR) as control:
        for _ in range(ATTEMPTS):
            path = f"/dev/loop{fcntl.ioctl(control, _CTL_GET_FREE)}"
            descriptor = _bind(path, backing, flags)
            if descriptor is not None:
                return descriptor, path
    raise OSError(errno.EBUSY, "other processes took every free loop device first")


def _bind(path: str, backing: int, flags: int) -> int | None:
    """Open the device and bind it; None if another process was quicker."""
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        fcntl.ioctl(descriptor, _CONFIGURE, _CONFIG.pack(backing, SECTOR_BYTES, _info(flags), b""))
    except OSError as error:
        os.close(descriptor)
        if error.errno == errno.EBUSY:
            return None
        raise
    return descriptor


def _info(flags: int) -> bytes:
    return _INFO.pack(0, 0, 0, 0, 0, 0, 0, 0, flags, b"", b"", b"", 0, 0)


@contextlib.contextmanager
def reopened_loop(device: str, binding: str) -> Iterator[int]:
    """Keep a loop device open. Raises OSError, with ENXIO if it no longer has this `binding_of`."""
    with opened(device) as descriptor:
        # Only a check after the open counts, because an open device is not cleared.
        if not binding or binding_of(device) != binding:
            raise OSError(errno.ENXIO, "the device is gone")
        yield descriptor


def set_autoclear(descriptor: int, is_on: bool) -> None:
    """Choose whether a loop device goes at its last close, after the kernel has written it back.

    Waits for the requests in flight. The other flags stay as they are. Raises OSError.
    """
    fcntl.ioctl(descriptor, _SET_STATUS64, _info(_FLAG_AUTOCLEAR if is_on else 0))


def has_autoclear(device: str) -> bool:
    """Return whether a loop device goes at its last close."""
    return read_attribute(SYSFS / Path(device).name / "loop/autoclear") == "1"


def clear(descriptor: int) -> None:
    """Free a loop device at its last close, which may drop its cached writes. Raises OSError."""
    fcntl.ioctl(descriptor, _CLEAR)


def take_file_size(descriptor: int) -> None:
    """Give a loop device the current size of its file. Raises OSError."""
    fcntl.ioctl(descriptor, _SET_CAPACITY)


def clear_orphans_on(device: str) -> None:
    """Free the loop devices that have opened a device through a bind mount which is gone."""
    number = os.stat(device).st_rdev
    for block in SYSFS.glob("loop*"):
        # The kernel shows the root of an unmounted mount as "/".
        if read_attribute(block / "loop/backing_file") == "/":
            with contextlib.suppress(OSError), opened(f"/dev/{block.name}") as loop:
                if _INFO.unpack(fcntl.ioctl(loop, _GET_STATUS64, bytes(_INFO.size)))[2] == number:
                    clear(loop)


def lacks_diskseq() -> bool:
    """Return whether this kernel's block devices have no diskseq, which `binding_of` needs."""
    return any(SYSFS.glob("*/dev")) and not any(SYSFS.glob("*/diskseq"))


def binding_of(device: str) -> str:
    """Return a unique id of the loop device's current binding; "" if it is not bound.

    The backing file's path cannot serve as the id: it changes when the file's filesystem is
    unmounted. Querying the device fails once the file's FUSE server is gone.
    """
    block = SYSFS / Path(device).name
    try:
        if not (block / "loop").is_dir():
            return ""
        return f"{shared_boot_id()}:{(block / 'diskseq').read_text().strip()}"
    except OSError:
        return ""
