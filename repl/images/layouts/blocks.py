"""The images that have one table of equal blocks: VDI, VHD and VHDX."""

from __future__ import annotations

import uuid
from collections.abc import Iterable
from typing import Final

from repl.images.formats import VHD_MAGIC, VhdType, vhd_size_and_type
from repl.images.reading import SECTOR_BYTES, ImageFile, Unreadable, Unsupported, pieces

_VDI_MAGIC: Final = 0xBEDA107F
_VDI_DIFFERENCING: Final = 4
#: This entry and the next stand for a block that is not stored.
_VDI_DISCARDED: Final = 0xFFFFFFFE

_VHD_ABSENT: Final = 0xFFFFFFFF

_VHDX_REGIONS_OFFSET: Final = 192 << 10
_VHDX_ENTRIES_MAX: Final = 2047
_VHDX_TABLE: Final = uuid.UUID("2dc27766-f623-4200-9d64-115e9bfd4a08").bytes_le
_VHDX_METADATA: Final = uuid.UUID("8b7ca206-4790-4b9a-b8fe-575f050f886e").bytes_le
_VHDX_PARAMETERS: Final = uuid.UUID("caa16737-fa36-4d43-b3b6-33f0aa44e76b").bytes_le
_VHDX_DISK_SIZE: Final = uuid.UUID("2fa54224-cd1b-4876-b211-5dbed83bf4b8").bytes_le
_VHDX_SECTOR_SIZE: Final = uuid.UUID("8141bf1d-a96f-4709-ba47-f233a8faab5f").bytes_le
_VHDX_HAS_PARENT: Final = 1 << 1
_VHDX_STATE_MASK: Final = 7
_VHDX_PRESENT: Final = 6
#: After the entries for this many sectors, the table has one for their bitmap.
_VHDX_CHUNK_SECTORS: Final = 1 << 23


class Differencing(Unreadable):
    """The image needs a parent, which QEMU does not open. For a VHD it would read zeroes."""

    def __init__(self) -> None:
        super().__init__("is a differencing image, which has only the changes to its parent")


def check_vdi(file: ImageFile) -> None:
    magic, image_type = file.fields("<I8xI", 0x40)
    if magic != _VDI_MAGIC:
        raise Unreadable("has no valid VDI header")
    if image_type == _VDI_DIFFERENCING:
        raise Differencing
    table, data = file.fields("<II", 0x154)
    size_bytes, block_bytes, blocks = file.fields("<QI4xI", 0x170)
    # `qemu-img check` would take the data for entries, and print an error for each of millions.
    if table + 4 * blocks > data:
        raise Unreadable("is damaged: its table of blocks overlaps its data")
    numbers = file.table("<I", table, pieces(size_bytes, block_bytes))
    starts = (data + each * block_bytes if each < _VDI_DISCARDED else 0 for each in numbers)
    _require_blocks(file, starts, block_bytes, size_bytes)


def check_vhd(file: ImageFile) -> int | None:
    """Return the size of a fixed VHD, which is a raw disk before a footer, or else None."""
    data_bytes = file.size_bytes - SECTOR_BYTES
    if file.read(data_bytes, len(VHD_MAGIC)) == VHD_MAGIC:
        size_bytes, vhd_type = vhd_size_and_type(file, data_bytes)
        # A dynamic VHD that is cut may end with the footer of a smaller VHD that its guest stores.
        is_dynamic = file.read(0, len(VHD_MAGIC)) == VHD_MAGIC and size_bytes != data_bytes
        if vhd_type == VhdType.FIXED and not is_dynamic:
            file.require(size_bytes + SECTOR_BYTES)
            return size_bytes
    if file.read(0, len(VHD_MAGIC)) != VHD_MAGIC:
        raise Unreadable("is truncated or no VHD: it has neither the header nor the footer")
    _check_dynamic_vhd(file)
    return None


def _check_dynamic_vhd(file: ImageFile) -> None:
    size_bytes, vhd_type = vhd_size_and_type(file, 0)
    if vhd_type == VhdType.DIFFERENCING:
        raise Differencing
    (header,) = file.fields(">Q", 16)
    if vhd_type != VhdType.DYNAMIC or file.fields("8s", header) != (b"cxsparse",):
        raise Unreadable("has no valid VHD header")
    table, block_bytes = file.fields(">16xQ8xI", header)
    sectors = file.table(">I", table, pieces(size_bytes, block_bytes))
    # Each block begins with a bitmap of its sectors.
    bitmap = pieces(block_bytes, 8 * SECTOR_BYTES * SECTOR_BYTES)
    starts = (0 if each == _VHD_ABSENT else (each + bitmap) * SECTOR_BYTES for each in sectors)
    _require_blocks(file, starts, block_bytes, size_bytes)


def check_vhdx(file: ImageFile) -> None:
    if file.fields("8s", 0) != (b"vhdxfile",):
        raise Unreadable("has no valid VHDX header")
    (count,) = file.fields("<8xI", _VHDX_REGIONS_OFFSET)
    regions = _vhdx_entries(file, "<16sQ", _VHDX_REGIONS_OFFSET + 16, count)
    try:
        metadata = regions[_VHDX_METADATA]
        (count,) = file.fields("<10xH", metadata)
        items = _vhdx_entries(file, "<16sI", metadata + 32, count)
        block_bytes, flags = file.fields("<II", metadata + items[_VHDX_PARAMETERS])
        (size_bytes,) = file.fields("<Q", metadata + items[_VHDX_DISK_SIZE])
        (sector_bytes,) = file.fields("<I", metadata + items[_VHDX_SECTOR_SIZE])
        table = regions[_VHDX_TABLE]
    except KeyError:
        raise Unreadable("is damaged: it lacks a table that every VHDX has") from None
    if flags & _VHDX_HAS_PARENT:
        raise Differencing
    if sector_bytes != SECTOR_BYTES:
        raise Unsupported(f"has sectors of {sector_bytes} bytes, which qemu-img cannot read")
    blocks = pieces(size_bytes, block_bytes)
    chunk = pieces(_VHDX_CHUNK_SECTORS * sector_bytes, block_bytes)
    entries = file.table("<Q", table, blocks + max(0, blocks - 1) // chunk)
    starts = (
        entry >> 20 << 20 if entry & _VHDX_STATE_MASK == _VHDX_PRESENT else 0
        for index, entry in enumerate(entries)
        if index % (chunk + 1) != chunk
    )
    _require_blocks(file, starts, block_bytes, size_bytes)


def _vhdx_entries(file: ImageFile, layout: str, offset: int, count: int) -> dict[bytes, int]:
    """Return the offset for each id in the table of the regions, or in that of the metadata."""
    indexes = range(min(count, _VHDX_ENTRIES_MAX))
    return dict(file.fields(layout, offset + 32 * index) for index in indexes)


def _require_blocks(
    file: ImageFile, starts: Iterable[int], block_bytes: int, size_bytes: int
) -> None:
    """Require each block whose offset is not 0. The last one may end with the disk."""
    ends = (
        start + min(block_bytes, size_bytes - index * block_bytes)
        for index, start in enumerate(starts)
        if start
    )
    file.require(max(ends, default=0))
