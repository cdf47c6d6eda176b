"""The tables and clusters of a qcow2 image."""

from __future__ import annotations

import zlib
from dataclasses import dataclass
from typing import Final

import zstandard

from repl.images.formats import QCOW_MAGIC
from repl.images.reading import SECTOR_BYTES, ImageFile, Unreadable, pieces

_HAS_DATA_FILE: Final = 1 << 2
_USES_ZSTD: Final = 1 << 3
_HAS_SUBCLUSTERS: Final = 1 << 4
_SUBCLUSTERS: Final = 32
_CLUSTER_BITS: Final = range(9, 22)

_IS_ZERO: Final = 1
_IS_COMPRESSED: Final = 1 << 62
#: Tells a cluster at the start of a data file from one that is not allocated.
_IS_COPIED: Final = 1 << 63
_OFFSET_MASK: Final = (1 << 56) - 512


class Encrypted(Unreadable):
    """The image needs a passphrase."""


@dataclass(frozen=True, slots=True)
class _Header:
    cluster_bits: int
    size_bytes: int
    l1_entries: int
    l1_offset: int
    features: int


def check(file: ImageFile) -> int:
    """Check the image. Return how many bytes its external data file needs, or 0 without one."""
    header = _header(file)
    cluster_bytes = 1 << header.cluster_bits
    words = 2 if header.features & _HAS_SUBCLUSTERS else 1
    table_span = cluster_bytes // (8 * words) * cluster_bytes
    tables = min(header.l1_entries, pieces(header.size_bytes, table_span))
    end = 0
    for index, entry in enumerate(file.table(">Q", header.l1_offset, tables)):
        if offset := entry & _OFFSET_MASK:
            disk_bytes = min(table_span, header.size_bytes - index * table_span)
            l2_table = list(file.table(">Q", offset, words * pieces(disk_bytes, cluster_bytes)))
            end = max(end, _end_of_clusters(file, header, l2_table, disk_bytes))
    if header.features & _HAS_DATA_FILE:
        return end
    file.require(end)
    return 0


def _header(file: ImageFile) -> _Header:
    magic, version, cluster_bits, size_bytes, encryption, l1_entries, l1_offset = file.fields(
        ">4sI12xIQIIQ", 0
    )
    if magic != QCOW_MAGIC or version < 2 or cluster_bits not in _CLUSTER_BITS:
        raise Unreadable("has no valid qcow2 header")
    if encryption:
        raise Encrypted("is encrypted")
    (features,) = file.fields(">Q", 72) if version >= 3 else (0,)
    return _Header(cluster_bits, size_bytes, l1_entries, l1_offset, features)


def _end_of_clusters(file: ImageFile, header: _Header, l2_table: list[int], disk_bytes: int) -> int:
    """Return where the plain clusters of a table end, and check its compressed ones."""
    cluster_bytes = 1 << header.cluster_bits
    has_subclusters = bool(header.features & _HAS_SUBCLUSTERS)
    end = 0
    for index, entry in enumerate(l2_table[::2] if has_subclusters else l2_table):
        if entry & _IS_COMPRESSED:
            _check_compressed(file, header, entry)
        elif entry & (_OFFSET_MASK | _IS_COPIED) and not entry & _IS_ZERO:
            length = min(cluster_bytes, disk_bytes - index * cluster_bytes)
            if has_subclusters:
                allocated = l2_table[2 * index + 1] % (1 << _SUBCLUSTERS)
                length = min(length, allocated.bit_length() * cluster_bytes // _SUBCLUSTERS)
            if length:
                end = max(end, (entry & _OFFSET_MASK) + length)
    return end


def _check_compressed(file: ImageFile, header: _Header, entry: int) -> None:
    """The entry gives the length in sectors, and a whole file may end within the last of them."""
    offset_bits = 70 - header.cluster_bits
    further_sectors, offset = divmod(entry % _IS_COMPRESSED, 1 << offset_bits)
    end = (offset // SECTOR_BYTES + 1 + further_sectors) * SECTOR_BYTES
    if end > file.size_bytes and not _is_whole_cluster(header, file.read(offset, end - offset)):
        file.require(end)


def _is_whole_cluster(header: _Header, packed: bytes) -> bool:
    cluster_bytes = 1 << header.cluster_bits
    try:
        if header.features & _USES_ZSTD:
            data = zstandard.ZstdDecompressor().stream_reader(packed).read(cluster_bytes)
        else:
            data = zlib.decompressobj(-zlib.MAX_WBITS).decompress(packed, cluster_bytes)
    except (zlib.error, zstandard.ZstdError):
        return False
    return len(data) == cluster_bytes
