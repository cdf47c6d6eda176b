"""The undo file: the blocks of one discarded version that the backing no longer holds.

The file has a header, a mark and a delta. Its name is `NUMBER.STATE`. In a file that began in
format 1, the blocks of that format stay where they are. docs/internals/undo.md gives the bytes.
"""

from __future__ import annotations

import enum
import json
import os
import re
import struct
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Final, NamedTuple

from crc32c import crc32c

from nbdserver.linux.transfers import Buffer
from repl.disk.delta.files import File, Tail
from repl.disk.delta.format import ABSENT, BLOCK_BYTES, PAGE_BLOCKS, Damaged

FORMAT_VERSION: Final = 2
#: The format of a version with known damage. Release 0.5 would take that for data.
FORMAT_WITH_DAMAGE: Final = 3
#: The format of a version that may have `LaterDamage`.
FORMAT_WITH_LATER_DAMAGE: Final = 4
#: So many damaged ranges fit into the header.
DAMAGED_RANGES_MAX: Final = 100
HEADER_BYTES: Final = 4096
MARK_BYTES: Final = 4096
#: The worker stores the delta's index after about this much of its log. That bounds the work of
#: opening a version, which a worker does before it serves.
CHECKPOINT_BYTES: Final = 32 << 20

_MAGIC: Final = b"REPLUNDO"
_PREFIX: Final = struct.Struct("<8sI")
_VERSION_AND_LENGTH: Final = struct.Struct("<II")
_MARK: Final = struct.Struct("<QQI")
#: An entry of the later damage. The entries follow the mark's sector.
_RANGE: Final = struct.Struct("<QQI")
_RANGES_AT: Final = 512
_NAME: Final = re.compile(r"([1-9][0-9]{0,8})\.([a-z-]+)")
_RUN_OF_ONES: Final = re.compile("1+")


class State(enum.Enum):
    """Whether a version is whole, or why it no longer is. The value ends the file's name."""

    WHOLE = "whole"
    NO_ROOM = "no-room"
    SUPERSEDED = "superseded"
    DISK_ERROR = "disk-error"
    REPLACED = "replaced"


#: Why a version in this state is partial.
WHY_PARTIAL: Final = {
    State.NO_ROOM: "the undo area had no space for more blocks",
    State.SUPERSEDED: "a newer version was discarded, and only the newest is kept whole",
    State.DISK_ERROR: "the backing or the undo file had a disk error",
    State.REPLACED: "the replica was replaced",
}


@dataclass(frozen=True, slots=True)
class Header:
    """What an undo file says about its version. The field names are the format."""

    cause: str
    made_at_s: int
    size_bytes: int
    #: The replica whose backing holds the blocks that are not saved.
    node_id: int
    #: Where the mark lies, which the delta follows. 0 in format 1, which has neither.
    mark_offset: int = 0
    salt: int = 0
    #: The ranges (start, end) with blocks that were known to be damaged. From format 3.
    damaged: tuple[tuple[int, int], ...] = ()
    #: Stored as the format's version, so that a change of it stays within the first sector.
    has_later_damage: bool = False

    def encode(self) -> bytes:
        """Return the start of the file."""
        fields = asdict(self)
        del fields["has_later_damage"]
        if not self.damaged:
            del fields["damaged"]
        body = json.dumps(fields).encode("ascii")
        checked = _VERSION_AND_LENGTH.pack(self._version, len(body)) + body
        return _PREFIX.pack(_MAGIC, crc32c(checked)) + checked

    @property
    def _version(self) -> int:
        if self.has_later_damage:
            return FORMAT_WITH_LATER_DAMAGE
        return FORMAT_WITH_DAMAGE if self.damaged else FORMAT_VERSION

    @classmethod
    def read(cls, file: File) -> Header:
        """Return a file's header. Raises Damaged, also for an unknown format."""
        raw = file.read(0, HEADER_BYTES).ljust(HEADER_BYTES, b"\0")
        magic, checksum = _PREFIX.unpack_from(raw)
        version, length = _VERSION_AND_LENGTH.unpack_from(raw, _PREFIX.size)
        checked = raw[_PREFIX.size :][: _VERSION_AND_LENGTH.size + length]
        if magic != _MAGIC or crc32c(checked) != checksum:
            raise Damaged("its header is damaged")
        if version not in (1, FORMAT_VERSION, FORMAT_WITH_DAMAGE, FORMAT_WITH_LATER_DAMAGE):
            raise Damaged(f"it has the unknown format version {version}")
        fields = json.loads(checked[_VERSION_AND_LENGTH.size :])
        damaged = tuple([(start, end) for start, end in fields.pop("damaged", ())])
        return cls(**fields, damaged=damaged, has_later_damage=version == FORMAT_WITH_LATER_DAMAGE)

    def delta_part(self, file: File) -> File:
        """Return the part of the file that holds the delta."""
        return Tail(file, self.mark_offset + MARK_BYTES)


class Mark(NamedTuple):
    """How much of the delta's log is known to be durable, and the number of blocks in that."""

    length: int = 0
    block_count: int = 0

    def encode(self) -> bytes:
        return _MARK.pack(*self, crc32c(struct.pack("<QQ", *self)))

    @classmethod
    def read(cls, file: File, header: Header) -> Mark:
        """Return a file's mark. One that is missing or not intact says that nothing is known."""
        raw = file.read(header.mark_offset, _MARK.size) if header.mark_offset else b""
        mark = cls(*_MARK.unpack(raw.ljust(_MARK.size, b"\0"))[:2])
        return mark if mark.encode() == raw else cls()


class LaterDamage:
    """The ranges (start, end) whose damage became known after the version began.

    Entries are only added, so a torn write loses no earlier one.
    """

    COUNT_MAX: Final = (MARK_BYTES - _RANGES_AT) // _RANGE.size

    def __init__(self, file: File, header: Header) -> None:
        self._file = file
        self._offset = header.mark_offset + _RANGES_AT
        size_bytes = self.COUNT_MAX * _RANGE.size
        raw = file.read(self._offset, size_bytes) if header.mark_offset else b""
        self.ranges: list[tuple[int, int]] = []
        #: The number of entries up to the last intact one.
        self._used = 0
        for index, entry in enumerate(_RANGE.iter_unpack(raw.ljust(size_bytes, b"\0"))):
            if entry == _with_checksum(entry[0], entry[1]):
                self.ranges.append((entry[0], entry[1]))
                self._used = index + 1

    @property
    def free_count(self) -> int:
        """How many more ranges fit."""
        return self.COUNT_MAX - self._used

    def add(self, ranges: list[tuple[int, int]]) -> None:
        """Add at most `free_count` ranges, durably."""
        assert len(ranges) <= self.free_count
        entries = [_RANGE.pack(*_with_checksum(start, end)) for start, end in ranges]
        self._file.write([b"".join(entries)], self._offset + self._used * _RANGE.size)
        self._file.sync()
        self.ranges += ranges
        self._used += len(ranges)


def _with_checksum(start: int, end: int) -> tuple[int, int, int]:
    return start, end, crc32c(struct.pack("<QQ", start, end))


def damaged_ranges(file: File, header: Header) -> list[tuple[int, int]]:
    """Return the ascending, disjoint ranges (start, end) in which a version has known damage."""
    joined: list[tuple[int, int]] = []
    for start, end in sorted([*header.damaged, *LaterDamage(file, header).ranges]):
        if joined and start <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(joined[-1][1], end)
        else:
            joined.append((start, end))
    return joined


def folder_of(state_dir: str, volume: str) -> str:
    """Return the directory of a volume's undo files."""
    return os.path.join(state_dir, "undo", volume)


def path_of(folder: str, number: int, state: State) -> str:
    """Return the path of a version's file."""
    return os.path.join(folder, f"{number}.{state.value}")


def versions_in(folder: str) -> dict[int, State]:
    """Return the state of each version, by ascending number. Raises OSError."""
    try:
        names = os.listdir(folder)
    except (FileNotFoundError, NotADirectoryError):
        return {}
    states = {state.value: state for state in State}
    matches = filter(None, map(_NAME.fullmatch, names))
    return dict(sorted((int(m[1]), states[m[2]]) for m in matches if m[2] in states))


class OldBlocks:
    """The blocks that were saved in format 1, as a member of a chain. Nothing here writes them.

    A bitmap follows the header. Behind it, each saved block lies at its offset in the volume.
    A worker of release 0.2.0 may still be adding blocks, so nothing is cached.
    """

    _PAGE_BYTES: Final = PAGE_BLOCKS // 8
    _STEP_PAGES: Final = 1024

    def __init__(self, file: File, size_bytes: int) -> None:
        self._file = file
        self._bitmap_bytes = -(-size_bytes // (8 * BLOCK_BYTES))
        self._data_offset = HEADER_BYTES + self._bitmap_bytes + -self._bitmap_bytes % BLOCK_BYTES
        #: The size of the file in format 1.
        self.end = self._data_offset + size_bytes

    @classmethod
    def of(cls, file: File, header: Header) -> list[OldBlocks]:
        """Return them for a file that began in format 1, and otherwise nothing."""
        return [] if header.mark_offset == HEADER_BYTES else [cls(file, header.size_bytes)]

    def has_page(self, page_no: int) -> bool:
        return bool(self._bits(page_no, 1))

    def next_page(self, page_no: int) -> int | None:
        for first in self._steps(page_no):
            if bits := self._bits(first, self._STEP_PAGES):
                return first + ((bits & -bits).bit_length() - 1) // PAGE_BLOCKS
        return None

    def page(self, page_no: int) -> list[int]:
        """An entry is the block's offset in the file."""
        bits, start = (
            self._bits(page_no, 1),
            self._data_offset + page_no * PAGE_BLOCKS * BLOCK_BYTES,
        )
        return [start + n * BLOCK_BYTES if bits >> n & 1 else ABSENT for n in range(PAGE_BLOCKS)]

    def read(self, entries: Sequence[int]) -> list[Buffer]:
        found = (self._read(at, min(BLOCK_BYTES, self.end - at)) for at in entries)
        return [data.ljust(BLOCK_BYTES, b"\0") for data in found]

    def count(self) -> int:
        """Return the number of saved blocks."""
        return sum(self._bits(first, self._STEP_PAGES).bit_count() for first in self._steps(0))

    def _steps(self, page_no: int) -> range:
        return range(page_no, -(-self._bitmap_bytes // self._PAGE_BYTES), self._STEP_PAGES)

    def _bits(self, page_no: int, count: int) -> int:
        start = page_no * self._PAGE_BYTES
        length = max(0, min(count * self._PAGE_BYTES, self._bitmap_bytes - start))
        return int.from_bytes(self._read(HEADER_BYTES + start, length), "little")

    def _read(self, offset: int, length: int) -> bytes:
        if len(data := self._file.read(offset, length)) != length:
            raise Damaged("the undo file was cut short")
        return data


def is_zero(data: bytes | bytearray) -> bool:
    """Return whether all bytes are zero."""
    return data == bytes(len(data))


def data_runs(data: bytes | bytearray) -> Iterator[tuple[int, int]]:
    """Yield the ranges (start, end) of the blocks in `data` that are not all zeroes."""
    marks = "".join(
        "0" if is_zero(data[start : start + BLOCK_BYTES]) else "1"
        for start in range(0, 0 if is_zero(data) else len(data), BLOCK_BYTES)
    )
    for run in _RUN_OF_ONES.finditer(marks):
        yield run.start() * BLOCK_BYTES, min(run.end() * BLOCK_BYTES, len(data))
