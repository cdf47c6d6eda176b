"""What a file's header, footer and name say: its format, and whether it refers to other files.

QEMU cannot be asked, because `qemu-img info` already opens the extents of a VMDK, and in older
versions the data file of a qcow2. Each function that reads a file raises OSError.
"""

from __future__ import annotations

import os
import re
import struct
from enum import IntEnum
from typing import Final

from repl.images.reading import SECTOR_BYTES, ImageFile

#: `by_header` needs this much of a file's start.
HEAD_BYTES: Final = 4 * SECTOR_BYTES
#: QEMU reads this much of a VMDK's embedded descriptor.
_DESCRIPTOR_BYTES: Final = 20 * SECTOR_BYTES
_NAME_BYTES_MAX: Final = 1023

QCOW_MAGIC: Final = b"QFI\xfb"
_QCOW2_HAS_DATA_FILE: Final = 1 << 2
VMDK_SPARSE_MAGIC: Final = b"KDMV"
VMDK_DELTA_MAGIC: Final = b"COWD"
_VMDK_PARENT: Final = re.compile(rb'parentFileNameHint(?:\s*=\s*"([^"]*)")?')
VHD_MAGIC: Final = b"conectix"

#: The first bytes of each format. They are long enough that no boot sector or random data matches.
_HEADERS: Final = {
    name: re.compile(pattern, re.DOTALL)
    for name, pattern in {
        "qcow": QCOW_MAGIC + rb"\0\0\0\x01",
        "qcow2": QCOW_MAGIC,
        "vmdk": rb"KDMV|COWD|\xbe\xba\xfe\xca\0{4}|# Disk DescriptorFile"
        rb"|(?:#[^\n]*\n| *\r?\n)*version=[123]\r?\n",
        "vhd": VHD_MAGIC,
        "vhdx": rb"vhdxfile",
        "qed": rb"QED\0",
        "parallels": rb"WithoutFreeSpace|WithouFreSpacExt",
        "bochs": rb"Bochs Virtual HD Image",
        "cloop": rb"#!/bin/sh\n#V2\.0 Format\n",
        # QEMU's format has version 1, so a header of version 2 is that of a guest's own disk.
        "luks": rb"LUKS\xba\xbe\0\x01",
        "gzip": rb"\x1f\x8b\x08[\0-\x1f]",
        "xz": rb"\xfd7zXZ\0",
        # pzstd begins with a skippable frame.
        "zstd": rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18",
        "bzip2": rb"BZh[1-9](?:1AY&SY|\x17rE8P\x90)",
        "lz4": rb"\x04\x22\x4d\x18|\x02\x21\x4c\x18",
        "lzo": rb"\x89LZO\0\r\n\x1a\n",
        "lzip": rb"LZIP\x01",
        # It has no magic number: these are the usual options, a dictionary's size and a length.
        "lzma": rb"\x5d\0(?!\0{3}).{3}(?:\xff{8}|.{6}\0\0)\0",
        "compress": rb"\x1f\x9d\x90",
        "zip": rb"PK\x03\x04",
        "7z": rb"7z\xbc\xaf\x27\x1c",
        "rar": rb"Rar!\x1a\x07",
        "cab": rb"MSCF\0{4}",
        "vma": rb"VMA\0\0\0\0\x01",
        "wim": rb"MSWIM\0\0\0",
        "ewf": rb"EVF\x09\r\n\xff\0",
        "partclone": rb"partclone-image",
        "android-sparse": rb"\x3a\xff\x26\xed\x01\0",
        "vdi": rb".{64}\x7f\x10\xda\xbe|<<< [\w ]+ Disk Image >>>",
        "tar": rb".{257}ustar(?:\x0000| {2}\0)",
    }.items()
}
_DMG_FOOTER: Final = b"koly\0\0\0\4\0\0\2\0"

#: The other formats that `qemu-img convert` reads.
CONVERTIBLE: Final = frozenset({"qcow", "qed", "parallels", "bochs", "cloop", "dmg"})
#: The compressions of a single file, supported or not.
COMPRESSED: Final = frozenset(
    {"gzip", "xz", "zstd", "bzip2", "lz4", "lzo", "lzip", "lzma", "brotli"}
)
#: The formats that only name an image.
DESCRIPTIONS: Final = frozenset({"ovf", "vmx", "vbox", "torrent"})
#: The results of `by_text`.
DOCUMENTS: Final = frozenset({"html", "xml", "text"})

#: The endings of names that promise something other than a raw disk → that format.
_ENDINGS: Final = {
    **{name: name for name in ("qcow2", "vmdk", "vdi", "vhd", "vhdx", "qcow", "qed", "dmg")},
    **{name: name for name in ("xz", "lz4", "lzo", "lzma", "zip", "7z", "rar", "tar", "vma")},
    **{name: name for name in ("wim", "html", "xml", "ovf", "vmx", "vbox", "torrent")},
    **dict.fromkeys(("gz", "gzip", "tgz"), "gzip"),
    **dict.fromkeys(("zst", "zstd"), "zstd"),
    **dict.fromkeys(("bz2", "bzip2"), "bzip2"),
    **dict.fromkeys(("ova", "xva"), "tar"),
    **dict.fromkeys(("vpc", "avhd"), "vhd"),
    "avhdx": "vhdx",
    "lz": "lzip",
    "br": "brotli",
}
#: These names promise a raw image. ".img" does not: many cloud images in qcow2 have it.
#: VMware keeps the raw disk of NAME.vmdk in NAME-flat.vmdk.
_RAW_ENDINGS: Final = (".raw", ".iso", "-flat.vmdk")

_CONTROL_BYTE: Final = re.compile(rb"[\0-\x08\x0e-\x1a\x1c-\x1f]")
_MARKUP: Final = re.compile(rb"(?:\xef\xbb\xbf)?\s*<[!?a-zA-Z]")
_MESSAGE_BYTES_MAX: Final = 64 << 10


class VhdType(IntEnum):
    FIXED = 2
    DYNAMIC = 3
    DIFFERENCING = 4


def by_header(head: bytes) -> str:
    """Return the format that a file's first bytes name, supported or not, or ""."""
    return next((name for name, header in _HEADERS.items() if header.match(head)), "")


def by_footer(file: ImageFile) -> str:
    """Return the format that the last sector names, or "".

    A raw disk may end with the footer of a VHD that its guest stores. That VHD is smaller.
    """
    data_bytes = file.size_bytes - SECTOR_BYTES
    footer = file.read(data_bytes, SECTOR_BYTES)
    if footer.startswith(VHD_MAGIC):
        size_bytes, vhd_type = vhd_size_and_type(file, data_bytes)
        return "vhd" if vhd_type == VhdType.FIXED and size_bytes >= data_bytes else ""
    return "dmg" if footer.startswith(_DMG_FOOTER) else ""


def by_text(file: ImageFile) -> str:
    """Return the format of a file that is a document, such as a server's error page, or ""."""
    text = file.read(0, _MESSAGE_BYTES_MAX)
    if _CONTROL_BYTE.search(text):
        return ""
    if _MARKUP.match(text):
        return "html" if b"html" in text[:HEAD_BYTES].lower() else "xml"
    is_short = file.size_bytes < _MESSAGE_BYTES_MAX and file.size_bytes % SECTOR_BYTES
    return "text" if is_short and re.search(rb'[\s"]', text) else ""


def by_name(path: str) -> str:
    """Return the format that the ending of a name promises, which may be "raw", or ""."""
    path = path.lower()
    if path.endswith(_RAW_ENDINGS):
        return "raw"
    return _ENDINGS.get(os.path.splitext(path)[1].removeprefix("."), "")


def vhd_size_and_type(file: ImageFile, footer_offset: int) -> tuple[int, int]:
    """Return the size of the disk and the `VhdType` from a VHD's footer. Raises Truncated."""
    size_bytes, vhd_type = file.fields(">48xQ4xI", footer_offset)
    return size_bytes, vhd_type


def reference(file: ImageFile, image_format: str) -> str:
    """Describe another file that QEMU would open for this image, or return "".

    QEMU opens no parent of a VDI, a VHD or a VHDX.
    """
    if image_format == "qcow2":
        return _reference_of_qcow2(file)
    if image_format == "vmdk":
        return _reference_of_vmdk(file)
    return ""


def _reference_of_qcow2(file: ImageFile) -> str:
    header = _header(file)
    if not header.startswith(QCOW_MAGIC):
        return ""  # QEMU refuses it
    version, name_offset, name_bytes = struct.unpack_from(">IQI", header, 4)
    if name_offset and name_bytes:
        name = file.read(name_offset, min(name_bytes, _NAME_BYTES_MAX))
        return f"the backing file {os.fsdecode(name)!r}"
    (incompatible_features,) = struct.unpack_from(">Q", header, 72)
    if version >= 3 and incompatible_features & _QCOW2_HAS_DATA_FILE:
        return "an external data file"
    return ""


def _reference_of_vmdk(file: ImageFile) -> str:
    header = _header(file)
    if header.startswith(VMDK_DELTA_MAGIC):
        return "a parent image"
    capacity, _grain, text_sector = struct.unpack_from("<QQQ", header, 12)
    # Without a capacity, QEMU follows the embedded descriptor as if it were a file of its own.
    if not header.startswith(VMDK_SPARSE_MAGIC) or not capacity:
        return "the extents that its descriptor lists"
    # QEMU looks for a parent in the second sector, wherever the header says the descriptor is.
    for sector in (1, text_sector):
        text = file.read(sector * SECTOR_BYTES, _DESCRIPTOR_BYTES).partition(b"\0")[0]
        if found := _VMDK_PARENT.search(text):
            return f"the parent image {os.fsdecode(found[1] or b'')!r}"
    return ""


def _header(file: ImageFile) -> bytes:
    return file.read(0, SECTOR_BYTES).ljust(SECTOR_BYTES, b"\0")
