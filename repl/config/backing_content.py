"""What an existing backing holds, as far as that decides whether it may be adopted.

A volume's size is fixed at its adoption, so a size that cuts off the data must be refused there.
Two things show where the data ends: DRBD's internal metadata at the end of the backing, and the
header of a filesystem, physical volume or partition table at its start. DRBD's metadata also shows
whether this replica is the one to keep.

`replctl config check` and the store share these checks. They only read. A grow uses the
same headers to name what lies behind a volume's end.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from shlex import quote

from repl.messages.steps import Advice, Step

BLOCK_BYTES = 4096
SECTOR_BYTES = 512
#: The headers that `_declared_ends` knows lie in this many bytes.
HEAD_BYTES = 68 << 10
DRBD_KIND = "DRBD's metadata"

#: DRBD's superblock is big-endian, and has these fields at the same places in versions 8 and 9: the
#: size of /dev/drbdN in sectors, the flags, the magic number, and the bitmap's offset in sectors.
_DRBD_SUPERBLOCK = struct.Struct(">Q48xII12xi")
#: Version 8, version 8.4 while it is attached or after a crash, and version 9.
_DRBD_MAGICS = (0x8374026B, 0x8374026C, 0x8374026D)
_DRBD_CONSISTENT, _DRBD_WAS_UP_TO_DATE = 1 << 0, 1 << 4


@dataclass(frozen=True, slots=True)
class DrbdMetadata:
    """DRBD's internal metadata. `device_bytes <= start_bytes`."""

    #: The size of /dev/drbdN.
    device_bytes: int
    #: Where the metadata begins on the backing.
    start_bytes: int
    #: "UpToDate", "Outdated" or "Inconsistent".
    disk_state: str


@dataclass(frozen=True, slots=True)
class Objection:
    """Why a backing must not be adopted as it is configured, and what to do about it."""

    code: str
    cause: str
    advice: Advice


@dataclass(frozen=True, slots=True)
class Content:
    """What was recognised in a backing."""

    path: str
    backing_bytes: int = 0
    drbd: DrbdMetadata | None = None
    #: What the backing begins with, such as "an XFS filesystem", and where that ends.
    kind: str = ""
    end_bytes: int = 0

    def objection(self, name: str, size_bytes: int) -> Objection | None:
        """Return why this must not become the data of a volume of `size_bytes`."""
        drbd = self.drbd
        if drbd is not None and drbd.disk_state != "UpToDate":
            return Objection(
                "ADOPT_STALE",
                f"DRBD's metadata marks {self.path} as {drbd.disk_state}",
                Advice(
                    Step(
                        "keep the other node's backing, and adopt it",
                        f"replctl volume adopt {name}",
                        where="the other node",
                    ),
                    Step(
                        "then overwrite this one",
                        f"replctl volume adopt {name} --discard",
                        loses="what it holds",
                    ),
                    Step(
                        "if this is the best replica that is left, erase the mark first",
                        self._erase_command(),
                        loses="DRBD's metadata",
                    ),
                ),
            )
        if drbd is not None and size_bytes > drbd.start_bytes:
            cause = f"DRBD's metadata begins at byte {drbd.start_bytes} of {self.path}"
            return self._wrong_size(name, size_bytes, cause, drbd.device_bytes)
        if drbd is not None and size_bytes < drbd.device_bytes:
            cause = f"DRBD's device on {self.path} has {drbd.device_bytes} bytes"
            return self._wrong_size(name, size_bytes, cause, drbd.device_bytes)
        if size_bytes < self.end_bytes:
            cause = f"{self.path} holds {self.kind} of {self.end_bytes} bytes"
            return self._wrong_size(name, size_bytes, cause, self.end_bytes)
        return None

    def drbd_warning(self, size_bytes: int) -> str:
        """Return a warning if DRBD's metadata follows a volume of `size_bytes`; else ""."""
        # What lies inside the volume is its data, and must not be erased past the replication.
        if self.drbd is None or self.drbd.start_bytes < size_bytes:
            return ""
        return (
            f"{self.path} carries DRBD's metadata. DRBD would not know of writes through repld, "
            "and would take replicas that differ for equal. After the adoption, and before the "
            f"first write, erase DRBD's signature:  {self._erase_command()}"
        )

    def _erase_command(self) -> str:
        return f"wipefs --all --force --types drbd {quote(self.path)}"

    def _wrong_size(self, name: str, size_bytes: int, cause: str, data_bytes: int) -> Objection:
        needed_bytes = -(-data_bytes // BLOCK_BYTES) * BLOCK_BYTES
        advice = Advice(
            Step(
                f"for a volume of the files, set volumes.{name}.size to {needed_bytes} on both "
                "nodes",
                where="both nodes",
            ),
            Step("then", f"replctl config reload && replctl volume adopt {name}"),
        )
        if needed_bytes > self.backing_bytes:
            advice = Advice(f"enlarge the backing to {needed_bytes} bytes", advice)
        return Objection("ADOPT_SIZE", f"{cause}, and the volume has {size_bytes} bytes", advice)


def read_content(path: str) -> Content:
    """Read the first and the last blocks of a file or device. Blocks. Raises OSError."""
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        backing_bytes = os.lseek(fd, 0, os.SEEK_END)
        last_block = max(0, backing_bytes // BLOCK_BYTES - 1) * BLOCK_BYTES
        head, last = _read(fd, 0, HEAD_BYTES), _read(fd, last_block, BLOCK_BYTES)
    finally:
        os.close(fd)
    # A header that does not fit its own backing is a leftover, and no size could satisfy it.
    fitting = [(end, kind) for end, kind in _declared_ends(head) if end <= backing_bytes]
    end_bytes, kind = max(fitting, default=(0, ""))
    return Content(path, backing_bytes, _drbd_metadata(last, last_block), kind, end_bytes)


def name_content(path: str, start_bytes: int, found_bytes: int) -> tuple[str, int]:
    """Return what the first data after `start_bytes` belongs to, and where that begins.

    `found_bytes` is the offset of that data. Blocks. Raises OSError.
    """
    sector = found_bytes - found_bytes % SECTOR_BYTES
    fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        # The known headers follow this many unused bytes.
        for unused_bytes in (0, 512, 1024, 0x10000):
            if (origin := sector - unused_bytes) >= start_bytes:
                for _, kind in _declared_ends(_read(fd, origin, HEAD_BYTES)):
                    return kind, origin
        # On a backing that was enlarged, DRBD's superblock is no longer the last block.
        first = sector - sector % BLOCK_BYTES
        for block in range(first, first + HEAD_BYTES, BLOCK_BYTES):
            if (drbd := _drbd_metadata(_read(fd, block, BLOCK_BYTES), block)) is not None:
                return DRBD_KIND, drbd.start_bytes
    finally:
        os.close(fd)
    return "data", found_bytes


def _read(fd: int, offset: int, length: int) -> bytes:
    # A DRBD that still runs writes past the page cache. Leave no page that could become stale.
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)
    data = os.pread(fd, length, offset)
    os.posix_fadvise(fd, offset, length, os.POSIX_FADV_DONTNEED)
    return data.ljust(length, b"\0")


def _drbd_metadata(superblock: bytes, offset: int) -> DrbdMetadata | None:
    sectors, flags, magic, bitmap_sectors = _DRBD_SUPERBLOCK.unpack_from(superblock)
    device_bytes, start_bytes = sectors * SECTOR_BYTES, offset + bitmap_sectors * SECTOR_BYTES
    if magic not in _DRBD_MAGICS or not device_bytes <= start_bytes < offset:
        return None
    if not flags & _DRBD_CONSISTENT:
        return DrbdMetadata(device_bytes, start_bytes, "Inconsistent")
    state = "UpToDate" if flags & _DRBD_WAS_UP_TO_DATE else "Outdated"
    return DrbdMetadata(device_bytes, start_bytes, state)


def _declared_ends(head: bytes) -> Iterator[tuple[int, str]]:
    """Yield the size in bytes and a name for each known header."""

    def number(form: str, offset: int) -> int:
        return int(struct.unpack_from(form, head, offset)[0])

    if head.startswith(b"\x53\xef", 1080) and (shift := number("<I", 1048)) <= 6:
        is_64_bit = number("<I", 1120) & 0x80
        blocks = number("<I", 1028) + (number("<I", 1360) << 32 if is_64_bit else 0)
        yield blocks << (10 + shift), "an ext2, ext3 or ext4 filesystem"
    if head.startswith(b"XFSB"):
        yield number(">I", 4) * number(">Q", 8), "an XFS filesystem"
    if head.startswith(b"_BHRfS_M", 0x10040):
        yield number("<Q", 0x100D1), "a btrfs device"
    for label in range(0, 4 * SECTOR_BYTES, SECTOR_BYTES):
        if head.startswith(b"LABELONE", label) and head.startswith(b"LVM2 001", label + 24):
            # LVM records the size of the whole device, but uses no part of a last block.
            yield number("<Q", label + 64) // BLOCK_BYTES * BLOCK_BYTES, "an LVM physical volume"
    for sector_bytes in (SECTOR_BYTES, BLOCK_BYTES):
        if head.startswith(b"EFI PART", sector_bytes):
            yield (number("<Q", sector_bytes + 32) + 1) * sector_bytes, "a disk with a GPT"
    entries = list(struct.iter_unpack("<B3xB3xII", head[446:510]))
    if head.startswith(b"\x55\xaa", 510) and all(entry[0] in (0, 0x80) for entry in entries):
        for _, partition_type, start, sectors in entries:
            if partition_type not in (0, 0xEE):  # unused, or the placeholder for a GPT
                yield (start + sectors) * SECTOR_BYTES, "a partitioned disk"
