"""The descriptor and the extents of a VMDK image."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from repl.images.formats import VMDK_DELTA_MAGIC, VMDK_SPARSE_MAGIC
from repl.images.reading import SECTOR_BYTES, ImageFile, Unreadable, Unsupported, pieces

_DESCRIPTOR_BYTES_MAX: Final = 1 << 20
_EXTENT_LINE: Final = re.compile(rb"^[ \t]*(?:RW|RDONLY|NOACCESS)\s.*", re.MULTILINE)
#: The only lines that QEMU follows. It skips any other, and the later extents move up.
_READABLE_EXTENT: Final = re.compile(
    rb"\s*RW\s+(?P<sectors>\d+)\s+(?P<type>FLAT|VMFS|SPARSE|VMFSSPARSE|SESPARSE)\s+"
    rb'"(?P<name>[^"]+)"\s*(?P<offset>\d*)'
)
_SPLIT_TYPE: Final = re.compile(rb'createType="twoGbMaxExtent')

_DIRECTORY_AT_END: Final = (1 << 64) - 1
#: A table's entries up to this one stand for a grain that is absent or zero.
_ZERO_GRAIN: Final = 1
_DELTA_TABLE_ENTRIES: Final = 4096
_SE_SPARSE_MAGIC: Final = b"\xbe\xba\xfe\xca"
_SE_SPARSE_ALLOCATED: Final = 3


@dataclass(frozen=True, slots=True)
class Extent:
    """A file that a descriptor lists."""

    name: str
    #: How many bytes a flat extent needs, or None for one that has tables.
    flat_bytes: int | None

    def check(self, file: ImageFile) -> None:
        if self.flat_bytes is None:
            _check_sparse(file)
        else:
            file.require(self.flat_bytes)


def check(file: ImageFile) -> list[Extent]:
    """Check the image's own file, and return the other files that have its data."""
    text_sector = 0
    if file.read(0, 4) == VMDK_SPARSE_MAGIC:
        capacity, text_sector = file.fields("<12xQ8xQ", 0)
        if capacity:
            _check_sparse(file)
            return []
    elif file.read(0, 4) == VMDK_DELTA_MAGIC:
        _check_sparse(file)
        return []
    text = file.read(text_sector * SECTOR_BYTES, _DESCRIPTOR_BYTES_MAX).partition(b"\0")[0]
    lines = list(_EXTENT_LINE.finditer(text))
    if not lines:
        raise Unreadable("is truncated or no VMDK descriptor: it lists no extent")
    # Nothing counts the extents, but every writer puts the disk's database behind them.
    if _SPLIT_TYPE.search(text) and b"ddb" not in text[lines[-1].end() :].lower():
        raise Unreadable("is truncated: it ends within its list of extents")
    return [_extent(line[0]) for line in lines]


def _extent(line: bytes) -> Extent:
    if not (found := _READABLE_EXTENT.match(line)):
        raise Unsupported(f"lists an extent that qemu-img cannot read: {os.fsdecode(line.strip())}")
    name = os.fsdecode(found["name"])
    if found["type"] not in (b"FLAT", b"VMFS"):
        return Extent(name, None)
    return Extent(name, (int(found["offset"] or 0) + int(found["sectors"])) * SECTOR_BYTES)


def _check_sparse(file: ImageFile) -> None:
    (magic,) = file.fields("4s", 0)
    if magic == VMDK_SPARSE_MAGIC:
        _check_hosted(file)
    elif magic == VMDK_DELTA_MAGIC:
        capacity, grain, directory = file.fields("<12xIII", 0)
        grains = _grains(file, capacity, grain, _DELTA_TABLE_ENTRIES, directory)
        file.require(max((start + length for start, length in grains), default=0))
    elif magic == _SE_SPARSE_MAGIC:
        _check_se_sparse(file)
    else:
        raise Unreadable("has no header of a sparse VMDK extent")


def _check_hosted(file: ImageFile) -> None:
    layout = "<4s8xQQ16xI8xQ13xH"
    magic, capacity, grain, table_entries, directory, compression = file.fields(layout, 0)
    if directory == _DIRECTORY_AT_END:
        # A stream ends with a second header, and then with one sector that marks the end.
        footer = file.fields(layout, max(0, file.size_bytes - 2 * SECTOR_BYTES))
        magic, capacity, grain, table_entries, directory, compression = footer
        if magic != VMDK_SPARSE_MAGIC or directory == _DIRECTORY_AT_END:
            raise Unreadable("is truncated: it lacks the footer of a stream-optimized VMDK")
    start, length = max(_grains(file, capacity, grain, table_entries, directory), default=(0, 0))
    if compression and start:
        (packed_bytes,) = file.fields("<8xI", start)
        length = 12 + packed_bytes
    file.require(start + length)


def _grains(
    file: ImageFile, capacity: int, grain: int, table_entries: int, directory: int
) -> Iterator[tuple[int, int]]:
    """Yield the offset and the length of each stored grain. The arguments count sectors."""
    span = grain * table_entries
    tables = file.table("<I", directory * SECTOR_BYTES, pieces(capacity, span))
    for table_index, table in enumerate(tables):
        if not table:
            continue
        sectors = min(span, capacity - table_index * span)
        starts = file.table("<I", table * SECTOR_BYTES, pieces(sectors, grain))
        for index, start in enumerate(starts):
            if start > _ZERO_GRAIN:
                yield start * SECTOR_BYTES, min(grain, sectors - index * grain) * SECTOR_BYTES


def _check_se_sparse(file: ImageFile) -> None:
    """Check the extent of a snapshot of ESXi 6.5 or later. Its header counts sectors."""
    capacity, grain, table_sectors = file.fields("<QQQ", 16)
    directory, tables, grains = file.fields("<Q8xQ40xQ", 128)
    table_entries = table_sectors * SECTOR_BYTES // 8
    for entry in file.table(
        "<Q", directory * SECTOR_BYTES, pieces(capacity, grain * table_entries)
    ):
        if not entry:
            continue
        table = (tables + entry % (1 << 32) * table_sectors) * SECTOR_BYTES
        for each in file.table("<Q", table, table_entries):
            if each >> 60 == _SE_SPARSE_ALLOCATED:
                # The 12 low bits of the grain's number are stored above the other 48.
                number = (each >> 48 & 0xFFF) | each % (1 << 48) << 12
                file.require((grains + (number + 1) * grain) * SECTOR_BYTES)
