"""The layout and byte encodings of the metadata file (docs/internals/metadata-format.md).

This module does no I/O. It computes offsets, encodes and decodes records, and verifies checksums.
`Metadata` decides the order of writes and how to handle damage.

All integers are little-endian. Each checksum is the CRC-32C of all bytes of its unit that follow
the checksum field.
"""

from __future__ import annotations

import json
import re
import struct
from dataclasses import dataclass
from typing import Any, NamedTuple

from crc32c import crc32c

from repl.core.model.bitmap import DIRTY_PAGE_BYTES, INTENT_PAGE_BYTES
from repl.core.model.coverage import EXTENT_SHIFT
from repl.core.model.lineage import FIRST_LINE
from repl.core.model.pins import PIN_BYTES
from repl.core.model.record import (
    CHANGE_SHIFT,
    PEERS_MAX,
    VolumeRecord,
    block_shift_for,
    extent_shift_for,
)
from repl.disk.replica.metadata.record_json import FormatError, from_json, to_json
from repl.disk.replica.stamp import Stamp

FORMAT_VERSION = 19
#: Older versions are read too; see `_migrate`.
FORMAT_VERSION_MIN = 1
#: A generation's keys that are stored only with another value than this. So a long lineage that
#: fitted into the record of an older version still fits.
_OPTIONAL_MARKS = {
    "follower": 0,
    "second_holder": "",
    "shared_number": 0,
    "former": 0,
    "records_grants": False,
    "overwrite_id": 0,
}
#: The size of a sampled piece. It divides every extent size, so one write intent covers a piece.
PIECE_BYTES = 64 << 10
#: The unit that a disk writes atomically. The marker and the intent pages rely on that.
SECTOR_BYTES = 512
#: The number of dirty bitmaps that the file can hold. The first release uses one.
PEER_SLOTS = PEERS_MAX

MARKER_OFFSET = 0
SUPERBLOCK_SLOT_BYTES = 64 << 10
SUPERBLOCK_SLOTS = 2
SUPERBLOCKS_OFFSET = 64 << 10
MAPS_OFFSET = SUPERBLOCKS_OFFSET + SUPERBLOCK_SLOTS * SUPERBLOCK_SLOT_BYTES
REGION_ALIGNMENT_BYTES = 4096

#: Bitmap ids, as stored in page headers and used to index `Body.epochs`.
INTENTS_ID = 0
REMAINING_ID = 1
DIRTY_ID = 2
CHANGED_ID = DIRTY_ID + PEER_SLOTS
UNCOVERED_ID = CHANGED_ID + 1
TABLED_ID = UNCOVERED_ID + 1
MAP_COUNT = TABLED_ID + 1

_MARKER_MAGIC = b"REPLMARK"
_SUPERBLOCK_MAGIC = b"REPLMETA"
_PAGE_MAGIC = b"REPLPAGE"
_ALL_SET_MAGIC = b"REPLONES"
# The first four fields keep their places and meaning in every format version, so that any
# version can tell a record of another version from a torn one.
_SUPERBLOCK = struct.Struct("<8sIIQI36x")  # magic, crc32c, version, serial, body length
_PAGE = struct.Struct("<8sIHxxQQQ24x")  # magic, crc32c, map id, page number, epoch, node id
_MARKER = struct.Struct("<8sIIQ488x")  # magic, crc32c, closed, serial
_CRC_END = 12
_HEXADECIMAL = re.compile("[0-9a-f]*")
PAGE_HEADER_BYTES = _PAGE.size
SUPERBLOCK_HEADER_BYTES = _SUPERBLOCK.size
SUPERBLOCK_BODY_BYTES_MAX = SUPERBLOCK_SLOT_BYTES - SUPERBLOCK_HEADER_BYTES

assert _SUPERBLOCK.size == 64 and _PAGE.size == 64 and _MARKER.size == SECTOR_BYTES
assert DIRTY_PAGE_BYTES + 64 == 4096 and INTENT_PAGE_BYTES + 64 == SECTOR_BYTES


class OtherVersion(FormatError):
    """An intact record of an unsupported format version, given in `version`."""

    def __init__(self, version: int) -> None:
        super().__init__(f"format version {version}")
        self.version = version


class NotUnderstood(FormatError):
    """A record with a valid checksum whose body is not a valid superblock."""


@dataclass(frozen=True, slots=True)
class Region:
    """The location of one bitmap's pages in the file."""

    offset: int
    page_count: int
    #: Bytes of one page on disk, header included.
    page_bytes: int

    @property
    def end(self) -> int:
        """The offset of the first byte after the region."""
        return self.offset + self.page_count * self.page_bytes


@dataclass(frozen=True, slots=True)
class Layout:
    """The parameters that determine every offset. They are stored, and checked on load."""

    size_bytes: int
    block_shift: int
    extent_shift: int
    peer_slots: int

    @classmethod
    def for_volume(cls, size_bytes: int) -> Layout:
        """Return the layout of a new metadata file for a volume of this size."""
        block_shift, extent_shift = block_shift_for(size_bytes), extent_shift_for(size_bytes)
        return cls(size_bytes, block_shift, extent_shift, PEER_SLOTS)

    def region(self, map_id: int) -> Region:
        """Return a bitmap's region. The regions lie in the order of their ids."""
        assert 0 <= map_id < MAP_COUNT
        intents = Region(
            MAPS_OFFSET,
            _page_count(self.size_bytes, self.extent_shift, INTENT_PAGE_BYTES),
            SECTOR_BYTES,
        )
        if map_id == INTENTS_ID:
            return intents
        first = -(-intents.end // REGION_ALIGNMENT_BYTES) * REGION_ALIGNMENT_BYTES
        pages = _page_count(self.size_bytes, self.block_shift, DIRTY_PAGE_BYTES)
        page_bytes = PAGE_HEADER_BYTES + DIRTY_PAGE_BYTES
        if map_id > CHANGED_ID:
            offset = self.region(map_id - 1).end
        else:
            offset = first + (map_id - REMAINING_ID) * pages * page_bytes
        if map_id in (CHANGED_ID, TABLED_ID):
            shift = EXTENT_SHIFT if map_id == TABLED_ID else self.block_shift + CHANGE_SHIFT
            pages = _page_count(self.size_bytes, shift, DIRTY_PAGE_BYTES)
        return Region(offset, pages, page_bytes)

    @property
    def file_bytes(self) -> int:
        """Length of the whole metadata file."""
        return self.region(MAP_COUNT - 1).end

    def used_bytes(self, peers: int) -> int:
        """Return the length of the file's part that a volume with this many peers can write."""
        return self.region(DIRTY_ID + max(0, peers - 1)).end


def _page_count(size_bytes: int, shift: int, page_bits_bytes: int) -> int:
    bits = (size_bytes + (1 << shift) - 1) >> shift
    return -(-bits // (page_bits_bytes * 8))


@dataclass(frozen=True, slots=True)
class Sample:
    """The checksum of a piece or a pinned block of the backing that begins at `offset`."""

    offset: int
    crc32c: int
    #: The stored form of each block's digest, in hexadecimal. Empty if an older version sampled it.
    digests: str = ""
    #: The round of sampling since which it has had this content. Each commit may be a round.
    since: int = 0
    #: A round after which it still had other content, or 0 if none is known.
    after: int = 0


@dataclass(frozen=True, slots=True)
class Samples:
    """The checksums that identify the backing's content. `Sampler` maintains them."""

    #: Oldest first.
    pieces: tuple[Sample, ...] = ()
    #: Whether the samples were taken at a clean close, after the last write. If so, those under
    #: write intents are current too.
    sealed: bool = False
    #: Where a device without a serial number was attached (`block_identity.attachment_of`).
    attachment: str = ""
    #: The pinned blocks, oldest first. They are current under write intents too.
    pins: tuple[Sample, ...] = ()
    #: The offsets of the pins that were added last. Writes may have removed them since.
    newest: tuple[int, ...] = ()
    #: The offsets of blocks that hold some data (`Pin.SPENT`).
    spent: tuple[int, ...] = ()
    #: Whether writes have removed the last pin with data.
    exhausted: bool = False


NO_SAMPLES = Samples()


@dataclass(frozen=True, slots=True)
class Body:
    """The content of a superblock record."""

    volume: str
    layout: Layout
    stamp: Stamp
    #: The epoch of each bitmap, by bitmap id. Pages of an older epoch read as zero.
    epochs: tuple[int, ...]
    #: By peer slot: the peer's name, empty for a slot that was never used.
    slot_names: tuple[str, ...]
    #: The volume record. The field's name is part of the on-disk format.
    facts: VolumeRecord
    samples: Samples = NO_SAMPLES


@dataclass(frozen=True, slots=True)
class Superblock:
    """One intact record from a superblock slot."""

    serial: int
    body: Body


def superblock_offset(slot: int) -> int:
    """Return where a superblock slot begins."""
    assert 0 <= slot < SUPERBLOCK_SLOTS
    return SUPERBLOCKS_OFFSET + slot * SUPERBLOCK_SLOT_BYTES


def encode_superblock(superblock: Superblock) -> bytes:
    """Encode the record, padded to whole sectors. Raises FormatError if it exceeds its slot.

    The result is decoded again as a check: an unreadable record must never replace a readable one.
    """
    fields = to_json(superblock.body)
    _drop_unused_marks(fields["facts"]["lineage"])
    text = json.dumps(fields, separators=(",", ":"))
    body = text.encode("ascii")
    if len(body) > SUPERBLOCK_BODY_BYTES_MAX:
        raise FormatError(f"a record of {len(body)} bytes; {SUPERBLOCK_BODY_BYTES_MAX} fit")
    header = _SUPERBLOCK.pack(_SUPERBLOCK_MAGIC, 0, FORMAT_VERSION, superblock.serial, len(body))
    record = _with_crc(header + body)
    assert decode_superblock(record) == superblock, "a record must read back as itself"
    return record + bytes(-len(record) % SECTOR_BYTES)


def decode_superblock(raw: bytes) -> Superblock:
    """Decode the content of a superblock slot.

    Raises FormatError if the record is torn or damaged. If it is intact, raises OtherVersion for an
    unsupported format version and NotUnderstood for an invalid body.
    """
    magic, crc, version, serial, length = _SUPERBLOCK.unpack_from(raw)
    if magic != _SUPERBLOCK_MAGIC:
        raise FormatError("no record")
    end = SUPERBLOCK_HEADER_BYTES + length
    if end > len(raw) or crc32c(raw[_CRC_END:end]) != crc:
        raise FormatError("a torn or damaged record (its checksum does not match)")
    if not FORMAT_VERSION_MIN <= version <= FORMAT_VERSION:
        raise OtherVersion(version)
    try:
        fields = json.loads(raw[SUPERBLOCK_HEADER_BYTES:end])
        _migrate(fields, version)
        body = from_json(Body, fields, "body")
        _check_body(body)
    except (ValueError, RecursionError) as error:
        raise NotUnderstood(f"a whole record that is not understood: {error}") from error
    return Superblock(serial, body)


def _migrate(fields: Any, version: int) -> None:
    """Add to a body of an older version the keys that it lacks. An invalid body stays invalid."""
    if not isinstance(fields, dict):
        return
    if version < 2:
        fields["samples"] = to_json(NO_SAMPLES)
    if version < 3 and isinstance(record := fields.get("facts"), dict):
        record["size_is_open"] = False
        _add_to_each(record.get("peers"), {"heir_of": 0})
    if version < 4:
        if isinstance(record := fields.get("facts"), dict):
            record["is_eager"] = False
            _add_to_each(record.get("peers"), {"is_exact": False})
        if isinstance(samples := fields.get("samples"), dict):
            samples |= {"pins": [], "newest": [], "spent": [], "exhausted": False}
    if version < 5:
        if isinstance(record := fields.get("facts"), dict):
            record |= {"snapshots_id": 0, "snapshots_serial": 0, "snapshots_length": 0}
            _add_to_each(record.get("lineage"), {"rollback_to": 0})
        if isinstance(epochs := fields.get("epochs"), list):
            epochs.append(1)
    if version < 6 and isinstance(record := fields.get("facts"), dict):
        _add_to_each(record.get("lineage"), {"standby": ""})
    if version < 7:
        if isinstance(record := fields.get("facts"), dict):
            record |= {"digests_id": 0, "digests_serial": 0}
        if isinstance(epochs := fields.get("epochs"), list):
            epochs += [1, 1]
    if version < 8 and isinstance(record := fields.get("facts"), dict):
        record |= {"moved_from": "", "moved_to": "", "move_generation": 0, "voided_holder": 0}
        _add_to_each(record.get("lineage"), {"holder": "", "holder_number": 0})
    if version < 9 and isinstance(record := fields.get("facts"), dict):
        _add_to_each(record.get("lineage"), {"line": to_json(FIRST_LINE), "followed": ""})
    if version < 10 and isinstance(record := fields.get("facts"), dict):
        record["guarded"] = []
    if version < 10 and isinstance(samples := fields.get("samples"), dict):
        for key in ("pieces", "pins"):
            _add_to_each(samples.get(key), {"digests": "", "since": 0, "after": 0})
    if version < 11 and isinstance(record := fields.get("facts"), dict):
        _add_to_each(record.get("peers"), {"is_copy_resumable": False})
    if version < 12 and isinstance(record := fields.get("facts"), dict):
        record["peer_name"] = ""
    if version < 14 and isinstance(record := fields.get("facts"), dict):
        record["armed_position"] = []
    if version < 15 and isinstance(record := fields.get("facts"), dict):
        record["seed_id"] = 0
    if version < 17 and isinstance(record := fields.get("facts"), dict):
        record["condemned"] = []
    if version < 18 and isinstance(record := fields.get("facts"), dict):
        record["has_overflowed"] = False
    if version < 19 and isinstance(record := fields.get("facts"), dict):
        record["has_bare_damage"] = bool(record.get("guarded"))
    if isinstance(record := fields.get("facts"), dict):
        _add_unused_marks(record.get("lineage"))


def _drop_unused_marks(lineage: list[dict[str, Any]]) -> None:
    for generation in lineage:
        for key, unused in _OPTIONAL_MARKS.items():
            if generation[key] == unused:
                del generation[key]


def _add_unused_marks(lineage: Any) -> None:
    for generation in lineage if isinstance(lineage, list) else ():
        if isinstance(generation, dict):
            for key, unused in _OPTIONAL_MARKS.items():
                generation.setdefault(key, unused)


def _add_to_each(objects: Any, keys: dict[str, Any]) -> None:
    for each in objects if isinstance(objects, list) else ():
        if isinstance(each, dict):
            each |= keys


def _check_body(body: Body) -> None:
    if body.layout.size_bytes != body.facts.size_bytes:
        raise FormatError("body.layout and body.facts disagree on the size")
    if body.layout != Layout.for_volume(body.layout.size_bytes):
        raise FormatError("body.layout is not the one for this size")
    if len(body.epochs) != MAP_COUNT or 0 in body.epochs:
        raise FormatError("body.epochs is not one epoch for each map")
    used = [name for name in body.slot_names if name]
    if len(body.slot_names) != PEER_SLOTS or len(set(used)) != len(used):
        raise FormatError("body.slot_names is not one name for each slot")
    if not {peer.name for peer in body.facts.peers} <= set(used):
        raise FormatError("a peer in body.facts has no slot")
    for sample in body.samples.pieces:
        if sample.offset % PIECE_BYTES or sample.offset >= body.facts.size_bytes:
            raise FormatError("body.samples has an offset that is no piece of the volume")
    for offset in (*body.samples.spent, *(pin.offset for pin in body.samples.pins)):
        if offset % PIN_BYTES or offset >= body.facts.size_bytes:
            raise FormatError("body.samples has a pin that is no block of the volume")
    for sample in (*body.samples.pieces, *body.samples.pins):
        if len(sample.digests) % 2 or not _HEXADECIMAL.fullmatch(sample.digests):
            raise FormatError("body.samples has digests that are not hexadecimal")


@dataclass(frozen=True, slots=True)
class Marker:
    """The open/closed marker: whether the last close completed, and the serial at open or close."""

    closed: bool
    serial: int


def encode_marker(marker: Marker) -> bytes:
    """Return the marker's one sector."""
    return _with_crc(_MARKER.pack(_MARKER_MAGIC, 0, marker.closed, marker.serial))


def decode_marker(raw: bytes) -> Marker:
    """Decode the marker's sector; raise FormatError for a damaged one."""
    magic, crc, closed, serial = _MARKER.unpack(raw)
    if magic != _MARKER_MAGIC or crc32c(raw[_CRC_END:]) != crc or closed > 1:
        raise FormatError("the open/closed marker is damaged")
    return Marker(bool(closed), serial)


class PageKey(NamedTuple):
    """The address of a page: a bitmap id and the page number within that bitmap."""

    map_id: int
    page_no: int


def encode_page(key: PageKey, epoch: int, node_id: int, bits: bytes) -> bytes:
    """Encode a page in its on-disk form."""
    assert len(bits) == (INTENT_PAGE_BYTES if key.map_id == INTENTS_ID else DIRTY_PAGE_BYTES)
    header = _PAGE.pack(_PAGE_MAGIC, 0, key.map_id, key.page_no, epoch, node_id)
    return _with_crc(header + bits)


def encode_all_set(key: PageKey, epoch: int, node_id: int) -> bytes:
    """Encode a sector that, written as a page's first, makes all bits of the page read as set.

    The page's other sectors are then ignored. Writing this sector over a damaged page is therefore
    atomic: the page never reads as anything but all set.
    """
    header = _PAGE.pack(_ALL_SET_MAGIC, 0, key.map_id, key.page_no, epoch, node_id)
    return _with_crc(header + bytes(SECTOR_BYTES - PAGE_HEADER_BYTES))


def decode_page(raw: bytes, key: PageKey, node_id: int) -> tuple[int, bytes]:
    """Return (epoch, bits) of a written page. Raises FormatError if the page is damaged.

    A page that was never written is all zero bytes. The caller must check for that first.
    """
    magic, crc, map_id, page_no, epoch, owner = _PAGE.unpack_from(raw)
    all_set = magic == _ALL_SET_MAGIC
    covered = raw[_CRC_END:SECTOR_BYTES] if all_set else raw[_CRC_END:]
    if (magic != _PAGE_MAGIC and not all_set) or crc32c(covered) != crc:
        raise FormatError("torn or damaged (checksum)")
    if (map_id, page_no, owner) != (key.map_id, key.page_no, node_id):
        raise FormatError("in the wrong place (header)")
    bits = raw[PAGE_HEADER_BYTES:]
    return epoch, b"\xff" * len(bits) if all_set else bits


def _with_crc(unit: bytes) -> bytes:
    return unit[:8] + struct.pack("<I", crc32c(unit[_CRC_END:])) + unit[_CRC_END:]
