"""Probe a device's content, create a filesystem, and check one before it is mounted.

Probing reads the device itself and bypasses blkid's cache (`blkid -p`). mkfs never runs over data:
a device is blank only if it has no signature and reads as all zeroes. Filesystems get blocks at
least as large as any driver's sectors, so that they also mount on the other node.
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
from dataclasses import dataclass
from typing import Final

from repl.attach.host.host import Host, RunResult, tool_missing
from repl.attach.host.zeroes import Extents, Progress
from repl.messages.errors import ReplError

#: The mkfs commands. They skip the discard: the volume is already zeroed, and a discard would mark
#: every extent as written.
MAKERS: Final[dict[str, tuple[str, ...]]] = {
    "ext4": ("mkfs.ext4", "-q", "-b", "4096", "-E", "nodiscard"),
    "xfs": ("mkfs.xfs", "-q", "-K", "-s", "size=4096"),
}
EXT: Final = ("ext2", "ext3", "ext4")
_BLKID_NOTHING: Final = 2
#: e2fsck(8): 0 no errors, 1 errors corrected.
_E2FSCK_GOOD: Final = (0, 1)
_USAGE_FILESYSTEM: Final = "filesystem"
_SUPERBLOCKS_BYTES: Final = 2048
_EXT_SUPERBLOCK: Final = 1024
_EXT_64BIT: Final = 0x80
#: fsopen(2) has this number on all architectures but Alpha and MIPS, where it fails with ENOSYS.
_SYS_FSOPEN: Final = 430
_FSOPEN_CLOEXEC: Final = 1


@dataclass(frozen=True, slots=True)
class Content:
    """A device's content: a filesystem type, a description of other data, or neither if blank."""

    filesystem: str = ""
    other: str = ""
    #: The type that blkid gives to `other`, such as "crypto_LUKS".
    signature: str = ""
    partitioned: bool = False

    @property
    def blank(self) -> bool:
        return not self.filesystem and not self.other


def read_content(host: Host, device: str, extents: Extents, progress: Progress) -> Content:
    """Return what a device holds. Raises ReplError if it cannot be read.

    extents: the ranges that may hold data. The zero check reads only these.
    """
    try:
        host.drop_cache(device)
        if (found := probe(host, device)) is not None:
            return found
        first = host.first_data(device, extents, progress)
    except OSError as error:
        raise ReplError(
            f"{device} cannot be read.",
            error.strerror or str(error),
            "check the daemon:  replctl status",
            code="MOUNT_FAILED",
        ) from error
    if first is None:
        return Content()
    return Content(other=f"unrecognized data, starting at byte {first}")


def probe(host: Host, device: str) -> Content | None:
    """Return what the signatures on a device say; None if it has none."""
    ran = host.run("blkid", "--probe", "--output", "export", device)
    if ran.status == _BLKID_NOTHING:
        return None
    if ran.status:
        # blkid(8) exits with 8 for several signatures. In any case the device is not blank.
        return Content(other=f"conflicting signatures ({ran.last_line})")
    fields = dict(line.split("=", 1) for line in ran.lines if "=" in line)
    kind, table = fields.get("TYPE", ""), fields.get("PTTYPE", "")
    if kind and fields.get("USAGE") == _USAGE_FILESYSTEM:
        return Content(filesystem=kind)
    if table and not kind:
        return Content(other=f"a {table} partition table", partitioned=True)
    return Content(other=kind or "a signature", signature=kind)


def lacks_driver(host: Host, kind: str) -> bool:
    """Return whether this host certainly cannot mount a filesystem of that kind.

    The kernel is asked as at a mount, so it loads the module if it has one. That works in a
    container too, where the modules' files are out of sight.
    """
    if host.has(f"mount.{kind}"):
        return False
    libc = ctypes.CDLL(None, use_errno=True)
    descriptor = libc.syscall(_SYS_FSOPEN, os.fsencode(kind), _FSOPEN_CLOEXEC)
    if descriptor < 0:
        return ctypes.get_errno() == errno.ENODEV
    os.close(descriptor)
    return False


def check_maker(host: Host, kind: str) -> None:
    """Raise Refused (TOOL_MISSING) if filesystems of that kind cannot be made here."""
    program = MAKERS[kind][0]
    if not host.has(program):
        raise tool_missing(program)


def make(host: Host, device: str, kind: str) -> RunResult | None:
    """Run mkfs on a device that was found blank. Return its result if it failed."""
    ran = host.run_writing(*MAKERS[kind], device)
    return ran if ran.status else None


def check(host: Host, device: str, kind: str) -> RunResult | None:
    """Run the check that a filesystem needs after a crash. Return its result if it failed.

    For the ext family, `e2fsck -p` replays the journal and makes the safe repairs if the filesystem
    is marked as damaged. Other filesystems replay their log when they are mounted.
    """
    if kind not in EXT or not host.has("e2fsck"):
        return None
    ran = host.run("e2fsck", "-p", device)
    return None if ran.status in _E2FSCK_GOOD else ran


def sizes(host: Host, device: str, kind: str) -> tuple[int, int]:
    """Return the bytes that the superblock claims and that the device has; 0 where unknown."""
    try:
        start, device_bytes = host.read_start(device, _SUPERBLOCKS_BYTES)
        if kind == "xfs":
            block_bytes, blocks = struct.unpack_from(">IQ", start, 4)
            return block_bytes * blocks, device_bytes
        if kind in EXT:
            low, shift, features, high = (
                struct.unpack_from("<I", start, _EXT_SUPERBLOCK + offset)[0]
                for offset in (0x4, 0x18, 0x60, 0x150)
            )
            blocks = low | (high << 32 if features & _EXT_64BIT else 0)
            return blocks * (1024 << min(shift, 6)), device_bytes
    except (OSError, struct.error):
        return 0, 0
    return 0, device_bytes
