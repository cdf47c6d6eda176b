"""The bytes of a delta's file (docs/internals/snapshot-format.md). This module does no I/O.

An **entry** is one number that describes a saved block: the sector of the file at which its data
begins, and the low bits of that data's CRC-32C. `ABSENT` and `ZEROES` stand for no data.
"""

from __future__ import annotations

import errno
import struct
from typing import Final, NamedTuple

from crc32c import crc32c

from nbdserver.linux.transfers import Buffer

#: Format 2 begins with the notices. Format 1 has none.
FORMAT_VERSION: Final = 2
BLOCK_BYTES: Final = 4096
SECTOR_BYTES: Final = 512
#: Each sector of the index has a checksum of its own, so a page that a power loss tears is valid.
SECTOR_BLOCKS: Final = 63
PAGE_SECTORS: Final = 8
PAGE_BLOCKS: Final = SECTOR_BLOCKS * PAGE_SECTORS
PAGE_BYTES: Final = SECTOR_BYTES * PAGE_SECTORS
#: With its header, a batch is written by one system call.
BATCH_BLOCKS_MAX: Final = 1023
NOTICES_BYTES: Final = 32 * SECTOR_BYTES
NOTICE_BLOCKS: Final = 60
#: All notices together name this many blocks.
NOTICED_BLOCKS_MAX: Final = NOTICES_BYTES // SECTOR_BYTES * NOTICE_BLOCKS

SUM_BITS: Final = 28
SUM_MASK: Final = (1 << SUM_BITS) - 1
#: An entry cannot name a sector beyond this.
FILE_BYTES_MAX: Final = SECTOR_BYTES << 64 - SUM_BITS
ABSENT: Final = 0
ZEROES: Final = 1
ZERO_BLOCK: Final = bytes(BLOCK_BYTES)
ZERO_SUM: Final = crc32c(ZERO_BLOCK) & SUM_MASK

_MAGIC: Final = b"REPLDLTA"
_SUM: Final = struct.Struct("<I")
# magic, version, salt, size of the volume, number of the checkpoint, length of the log
_CHECKPOINT: Final = struct.Struct("<8sIQQQQ")
# count of blocks, the same again, salt, place in the log, length of the log that was durable before
_BATCH: Final = struct.Struct("<HHQQQ")
# count of blocks, salt, length of the log that was durable before, length of the log afterwards
_NOTICE: Final = struct.Struct("<IQQQ")
_BLANK: Final = bytes(SECTOR_BYTES)
_SECTOR: Final = struct.Struct(f"<I{SECTOR_BLOCKS}Q")


#: (block, checksum, data). The data is None for zeroes.
Saved = tuple[int, int, Buffer | None]


class Damaged(OSError):
    """Stored bytes are not those that were written."""

    def __init__(self, what: str) -> None:
        super().__init__(errno.EBADMSG, what)
        #: The offset and the length of the snapshot's read that has met them, if one has.
        self.span = (0, 0)


class Spoiled(Damaged):
    """A block was damaged before it was saved."""


class Gone(OSError):
    """The snapshot was deleted or given up, or this node never held it."""

    def __init__(self) -> None:
        super().__init__(errno.ESTALE, "this node does not hold the snapshot")


class Layout:
    """Where the parts of a delta's file begin, for a volume of `size_bytes`."""

    def __init__(self, size_bytes: int, version: int = FORMAT_VERSION) -> None:
        self.size_bytes = size_bytes
        self.version = version
        self.notices_bytes = NOTICES_BYTES if version > 1 else 0
        self.block_count = -(-size_bytes // BLOCK_BYTES)
        self.page_count = -(-self.block_count // PAGE_BLOCKS)
        #: One bit for each page of the index that has been written.
        self.directory_bytes = -(-self.page_count // 8)
        slot_bytes = _SUM.size + _CHECKPOINT.size + self.directory_bytes
        self.slot_bytes = slot_bytes + -slot_bytes % PAGE_BYTES
        self.index_offset = self.notices_bytes + 2 * self.slot_bytes
        self.log_offset = self.index_offset + self.page_count * PAGE_BYTES

    def slot_offset(self, number: int) -> int:
        """Return where the checkpoint with this number goes."""
        return self.notices_bytes + number % 2 * self.slot_bytes


class Checkpoint(NamedTuple):
    """The index has every entry of the log's first `length` bytes, in the pages of `directory`."""

    number: int
    length: int
    directory: bytes


class Batch(NamedTuple):
    """One record of the log. It lies from `start` to `end` in the log."""

    start: int
    end: int
    durable_length: int
    blocks: tuple[int, ...]
    entries: tuple[int, ...]


class AppendNotice(NamedTuple):
    """A second record of an append, far from the log. It has (block, checksum) for some blocks."""

    durable_length: int
    end: int
    blocks: list[tuple[int, int]]


def encode_checkpoint(layout: Layout, salt: int, checkpoint: Checkpoint) -> bytes:
    number, length, directory = checkpoint
    head = _CHECKPOINT.pack(_MAGIC, layout.version, salt, layout.size_bytes, number, length)
    return _sealed((head + directory).ljust(layout.slot_bytes - _SUM.size, b"\0"))


def decode_checkpoint(layout: Layout, salt: int, raw: bytes) -> Checkpoint | None:
    """Return None unless `raw` is an intact checkpoint of this delta."""
    if len(raw) != layout.slot_bytes or not _is_sealed(raw):
        return None
    *identity, number, length = _CHECKPOINT.unpack_from(raw, _SUM.size)
    if identity != [_MAGIC, layout.version, salt, layout.size_bytes]:
        return None
    return Checkpoint(number, length, raw[_SUM.size + _CHECKPOINT.size :][: layout.directory_bytes])


def encode_page(salt: int, page_no: int, entries: list[int]) -> bytes:
    sectors = []
    for index in range(PAGE_SECTORS):
        own = entries[index * SECTOR_BLOCKS : (index + 1) * SECTOR_BLOCKS]
        sectors.append(_sealed(_SECTOR.pack(_sector_tag(salt, page_no, index), *own)))
    return b"".join(sectors)


def decode_page(salt: int, page_no: int, raw: bytes) -> list[int]:
    """Return the entries of a page of the index. Raises Damaged."""
    entries: list[int] = []
    for index in range(PAGE_SECTORS):
        sector = raw[index * SECTOR_BYTES : (index + 1) * SECTOR_BYTES]
        if len(sector) != SECTOR_BYTES or not _is_sealed(sector):
            raise Damaged(f"page {page_no} of an index is damaged")
        fields = _SECTOR.unpack_from(sector, _SUM.size)
        if fields[0] != _sector_tag(salt, page_no, index):
            raise Damaged(f"page {page_no} of an index is in the wrong place")
        entries += fields[1:]
    return entries


def header_bytes(count: int) -> int:
    """Return the length of the header of a batch of `count` blocks."""
    length = _SUM.size + _BATCH.size + 16 * count
    return length + -length % SECTOR_BYTES


def encode_batch(
    salt: int, log_offset: int, start: int, durable_length: int, blocks: list[Saved]
) -> tuple[list[Buffer], int, tuple[int, ...], tuple[int, ...]]:
    """Return the buffers of a batch at `start` in the log, its end, its blocks and its entries."""
    count = len(blocks)
    offset = log_offset + start + header_bytes(count)
    entries: list[int] = []
    buffers: list[Buffer] = []
    for _block, checksum, data in blocks:
        if data is None:
            entries.append(ZEROES)
        else:
            entries.append(offset // SECTOR_BYTES << SUM_BITS | checksum)
            buffers.append(data)
            offset += BLOCK_BYTES
    numbers = tuple([saved[0] for saved in blocks])
    head = _BATCH.pack(count, count, salt, start, durable_length)
    body = head + struct.pack(f"<{2 * count}Q", *numbers, *entries)
    header = _sealed(body.ljust(header_bytes(count) - _SUM.size, b"\0"))
    return [header, *buffers], offset - log_offset, numbers, tuple(entries)


def announced_bytes(salt: int, start: int, sector: bytes) -> int:
    """Return the length of the header that this sector begins, or 0 if it begins none."""
    if len(sector) < SECTOR_BYTES:
        return 0
    count, *identity, _durable_length = _BATCH.unpack_from(sector, _SUM.size)
    is_header = identity == [count, salt, start] and 0 < count <= BATCH_BLOCKS_MAX
    return header_bytes(count) if is_header else 0


def decode_header(raw: bytes) -> Batch | None:
    """Decode as many bytes as `announced_bytes` has named. Return None if they are not intact."""
    count, _again, _salt, start, durable_length = _BATCH.unpack_from(raw, _SUM.size)
    if len(raw) != header_bytes(count) or not _is_sealed(raw):
        return None
    numbers = struct.unpack_from(f"<{2 * count}Q", raw, _SUM.size + _BATCH.size)
    blocks, entries = numbers[:count], numbers[count:]
    end = start + len(raw) + (count - entries.count(ZEROES)) * BLOCK_BYTES
    return Batch(start, end, durable_length, blocks, entries)


def encode_notices(salt: int, durable_length: int, end: int, blocks: list[Saved]) -> bytes:
    """Return as many sectors as the blocks need, and at least one. Each is a whole notice."""
    numbers = [block << SUM_BITS | checksum for block, checksum, _data in blocks]
    sectors = []
    for first in range(0, max(1, len(numbers)), NOTICE_BLOCKS):
        own = numbers[first : first + NOTICE_BLOCKS]
        head = _NOTICE.pack(len(own), salt, durable_length, end)
        body = head + struct.pack(f"<{len(own)}Q", *own)
        sectors.append(_sealed(body.ljust(SECTOR_BYTES - _SUM.size, b"\0")))
    return b"".join(sectors)


def decode_notices(salt: int, raw: bytes) -> list[AppendNotice]:
    """Return the intact notices of this delta among some sectors."""
    notices = []
    for at in range(0, len(raw) - SECTOR_BYTES + 1, SECTOR_BYTES):
        count, its_salt, durable_length, end = _NOTICE.unpack_from(raw, at + _SUM.size)
        if its_salt == salt and count <= NOTICE_BLOCKS and _is_sealed(raw[at : at + SECTOR_BYTES]):
            numbers = struct.unpack_from(f"<{count}Q", raw, at + _SUM.size + _NOTICE.size)
            blocks = [(number >> SUM_BITS, number & SUM_MASK) for number in numbers]
            notices.append(AppendNotice(durable_length, end, blocks))
    return notices


def is_torn(raw: bytes) -> bool:
    """Return whether a crash explains the sectors of an invalid header, which `raw` must fill.

    No sector of a header is all zeroes, and one that a crash has lost is.
    """
    return any(raw.startswith(_BLANK, at) for at in range(0, len(raw), SECTOR_BYTES))


def _sector_tag(salt: int, page_no: int, index: int) -> int:
    return (salt + page_no * PAGE_SECTORS + index) & 0xFFFFFFFF


def _sealed(body: bytes) -> bytes:
    return _SUM.pack(crc32c(body)) + body


def _is_sealed(raw: bytes) -> bool:
    return raw[: _SUM.size] == _SUM.pack(crc32c(raw[_SUM.size :]))
