"""A raw disk does not record its size, but its content may tell how much it needs."""

from __future__ import annotations

import struct
import zlib
from typing import Final

from repl.images.reading import SECTOR_BYTES, ImageFile, Truncated

_GPT_HEADER: Final = struct.Struct("<8s4xII52xQIII")
_GPT_TABLE_BYTES_MAX: Final = 1 << 20
_GPT_ENTRY: Final = struct.Struct("<16s24xQ")
_MBR_ENTRY: Final = struct.Struct("<B3xB3xII")
_MBR_PROTECTIVE: Final = 0xEE
_ISO_OFFSET: Final = 32768
#: The primary volume descriptor: its magic number, the count of blocks, and their size.
_ISO_HEADER: Final = struct.Struct("<6s74xI44xH")
_ISO_MAGIC: Final = b"\1CD001"


class ShortDisk(Truncated):
    """A raw disk is shorter than its content says, which its guest may have written."""


def check(file: ImageFile) -> None:
    """Refuse a disk that ends before its ISO filesystem, or a partition of its GPT, does.

    The GPT's backup may be missing.
    """
    end = _end_of_iso(file) or _end_of_gpt(file, SECTOR_BYTES) or _end_of_gpt(file, 4096)
    if end > file.size_bytes:
        raise ShortDisk(file.size_bytes, end)


def _end_of_iso(file: ImageFile) -> int:
    header = file.read(_ISO_OFFSET, _ISO_HEADER.size).ljust(_ISO_HEADER.size, b"\0")
    magic, blocks, block_bytes = _ISO_HEADER.unpack(header)
    return int(blocks * block_bytes) if magic == _ISO_MAGIC else 0


def _end_of_gpt(file: ImageFile, sector_bytes: int) -> int:
    """Return where the partitions end, or 0 without a table whose checksums match."""
    header = file.read(sector_bytes, SECTOR_BYTES)
    # Without the protective entry, the table may be a remnant of an earlier use.
    is_announced = any(kind == _MBR_PROTECTIVE for _flag, kind, _start, _count in _mbr(file))
    if not (is_announced and len(header) == SECTOR_BYTES and header.startswith(b"EFI PART")):
        return 0
    _magic, length, checksum, start, count, entry_bytes, table_checksum = _GPT_HEADER.unpack_from(
        header
    )
    if zlib.crc32(header[:16] + bytes(4) + header[20:length]) != checksum:
        return 0
    table = file.read(start * sector_bytes, min(count * entry_bytes, _GPT_TABLE_BYTES_MAX))
    if entry_bytes < _GPT_ENTRY.size or zlib.crc32(table) != table_checksum:
        return 0
    offsets = range(0, len(table) - _GPT_ENTRY.size + 1, entry_bytes)
    entries = (_GPT_ENTRY.unpack_from(table, offset) for offset in offsets)
    return max(((last + 1) * sector_bytes for kind, last in entries if any(kind)), default=0)


def end_of_mbr(file: ImageFile) -> int:
    """Return where the partitions of an MBR end, or 0. It has no checksum, so it proves nothing."""
    entries = _mbr(file)
    # The table of a hybrid ISO is often rounded up, and boot code may stand in a table's place.
    if _end_of_iso(file) or any(flag not in (0, 0x80) for flag, _kind, _start, _count in entries):
        return 0
    ends = (
        (start + count) * SECTOR_BYTES
        for _flag, kind, start, count in entries
        if start and kind not in (0, _MBR_PROTECTIVE)
    )
    return max(ends, default=0)


def _mbr(file: ImageFile) -> list[tuple[int, int, int, int]]:
    """Return the boot flag, the type, the first sector and the length of each entry."""
    sector = file.read(0, SECTOR_BYTES)
    return list(_MBR_ENTRY.iter_unpack(sector[446:510])) if sector[510:] == b"\x55\xaa" else []
