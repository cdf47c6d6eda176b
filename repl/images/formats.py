"""What the first bytes of an image say: its format, and whether it takes data from other files.

QEMU cannot be asked, because `qemu-img info` already opens the extents of a VMDK, and in older
versions the data file of a qcow2. Each function that takes a descriptor raises OSError.
"""

from __future__ import annotations

import os
import re
import struct
from typing import Final

SECTOR_BYTES: Final = 512
#: QEMU reads this much of a VMDK's embedded descriptor.
_DESCRIPTOR_BYTES: Final = 20 * SECTOR_BYTES
_NAME_BYTES_MAX: Final = 1023

_QCOW_MAGIC: Final = b"QFI\xfb"
_QCOW2_HAS_DATA_FILE: Final = 1 << 2
_VMDK_SPARSE_MAGIC: Final = b"KDMV"
_VMDK_DELTA_MAGIC: Final = b"COWD"
_VMDK_TEXT: Final = re.compile(rb"(?:#[^\n]*\n| *\r?\n)*version=[123]\r?\n")
_VMDK_PARENT: Final = re.compile(rb'parentFileNameHint(?:\s*=\s*"([^"]*)")?')
_VDI_MAGIC_OFFSET: Final = 0x40
_VDI_MAGIC: Final = b"\x7f\x10\xda\xbe"

#: The files that are no raw disk, and cannot be imported: an offset, the bytes there, and a name.
_PACKED: Final = (
    (0, b"\x1f\x8b\x08", "gzip"),
    (0, b"\xfd7zXZ\0", "xz"),
    (0, b"\x28\xb5\x2f\xfd", "zstd"),
    (4, b"1AY&SY", "bzip2"),
    (0, b"PK\x03\x04", "zip"),
    (0, b"7z\xbc\xaf\x27\x1c", "7z"),
    (257, b"ustar", "tar"),
)
_FOREIGN: Final = (
    (0, b"vhdxfile", "vhdx"),
    (0, b"conectix", "vpc"),
    (0, b"QED\0", "qed"),
    (0, _QCOW_MAGIC + b"\0\0\0\1", "qcow"),
    (0, b"WithoutFreeSpace", "parallels"),
    (0, b"WithouFreSpacExt", "parallels"),
)
PACKED_FORMATS: Final = frozenset(name for _offset, _magic, name in _PACKED)


def detect(descriptor: int) -> str:
    """Return the format that the header names, supported or not. Without a header it is "raw"."""
    head = os.pread(descriptor, 4 * SECTOR_BYTES, 0)
    for offset, magic, name in (*_FOREIGN, *_PACKED):
        if head.startswith(magic, offset):
            return name
    if head.startswith(_QCOW_MAGIC):
        return "qcow2"
    if head.startswith((_VMDK_SPARSE_MAGIC, _VMDK_DELTA_MAGIC)) or _VMDK_TEXT.match(head):
        return "vmdk"
    if head.startswith(_VDI_MAGIC, _VDI_MAGIC_OFFSET):
        return "vdi"
    return "raw"


def reference(descriptor: int, image_format: str) -> str:
    """Describe another file that QEMU would open for this image, or return "".

    A VDI names its parent only by an id, and QEMU refuses such an image.
    """
    if image_format == "qcow2":
        return _reference_of_qcow2(descriptor)
    if image_format == "vmdk":
        return _reference_of_vmdk(descriptor)
    return ""


def _reference_of_qcow2(descriptor: int) -> str:
    header = _header(descriptor)
    if not header.startswith(_QCOW_MAGIC):
        return ""  # QEMU refuses it
    version, name_offset, name_bytes = struct.unpack_from(">IQI", header, 4)
    if name_offset and name_bytes:
        name = _read_at(descriptor, name_offset, min(name_bytes, _NAME_BYTES_MAX))
        return f"the backing file {os.fsdecode(name)!r}"
    (incompatible_features,) = struct.unpack_from(">Q", header, 72)
    if version >= 3 and incompatible_features & _QCOW2_HAS_DATA_FILE:
        return "an external data file"
    return ""


def _reference_of_vmdk(descriptor: int) -> str:
    header = _header(descriptor)
    if header.startswith(_VMDK_DELTA_MAGIC):
        return "a parent image"
    capacity, _grain, text_sector = struct.unpack_from("<QQQ", header, 12)
    # Without a capacity, QEMU follows the embedded descriptor as if it were a file of its own.
    if not header.startswith(_VMDK_SPARSE_MAGIC) or not capacity:
        return "the extents that its descriptor lists"
    # QEMU looks for a parent in the second sector, wherever the header says the descriptor is.
    for sector in (1, text_sector):
        text = _read_at(descriptor, sector * SECTOR_BYTES, _DESCRIPTOR_BYTES).partition(b"\0")[0]
        if found := _VMDK_PARENT.search(text):
            return f"the parent image {os.fsdecode(found[1] or b'')!r}"
    return ""


def is_truncated_vdi(descriptor: int) -> bool:
    """Return whether a VDI lacks blocks that its header counts. QEMU would read them as zeroes."""
    header = _header(descriptor)
    (data_offset,) = struct.unpack_from("<I", header, 0x158)
    block_bytes, _extra, _blocks, allocated = struct.unpack_from("<IIII", header, 0x178)
    # The last block may end with the disk.
    least_bytes: int = data_offset + (allocated - 1) * block_bytes + 1
    return bool(allocated) and os.lseek(descriptor, 0, os.SEEK_END) < least_bytes


def _header(descriptor: int) -> bytes:
    return os.pread(descriptor, SECTOR_BYTES, 0).ljust(SECTOR_BYTES, b"\0")


def _read_at(descriptor: int, offset: int, length: int) -> bytes:
    """Read at an offset that the image has given, which may be too large for a system call."""
    if offset >= os.lseek(descriptor, 0, os.SEEK_END):
        return b""
    return os.pread(descriptor, length, offset)
