"""The undo file: the blocks of one discarded version that the backing no longer holds.

The file is sparse. It has a header that never changes, one bit for each block, and each saved block
at its own offset behind them. Its name is `NUMBER.STATE`. docs/internals/undo.md gives the format.
"""

from __future__ import annotations

import enum
import errno
import json
import os
import re
import struct
import weakref
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from typing import Final

from crc32c import crc32c

FORMAT_VERSION: Final = 1
BLOCK_BYTES: Final = 4096
HEADER_BYTES: Final = 4096
#: The bitmap is read and written in pages of one sector, which cannot tear.
PAGE_BYTES: Final = 512
PAGE_BLOCKS: Final = PAGE_BYTES * 8

_MAGIC: Final = b"REPLUNDO"
_PREFIX: Final = struct.Struct("<8sI")
_VERSION_AND_LENGTH: Final = struct.Struct("<II")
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
    State.NO_ROOM: "the undo area had no room for more blocks",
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

    @property
    def page_count(self) -> int:
        return -(-self.size_bytes // (PAGE_BLOCKS * BLOCK_BYTES))

    @property
    def data_offset(self) -> int:
        """Where the volume's byte 0 lies in the file."""
        return HEADER_BYTES + -(-self.page_count * PAGE_BYTES // BLOCK_BYTES) * BLOCK_BYTES

    def encode(self) -> bytes:
        """Return the start of the file."""
        body = json.dumps(asdict(self)).encode("ascii")
        checked = _VERSION_AND_LENGTH.pack(FORMAT_VERSION, len(body)) + body
        return _PREFIX.pack(_MAGIC, crc32c(checked)) + checked

    @classmethod
    def decode(cls, raw: bytes) -> Header:
        """Parse the start of a file. Raises OSError if it is damaged or of another version."""
        raw = raw.ljust(HEADER_BYTES, b"\0")
        magic, checksum = _PREFIX.unpack_from(raw)
        version, length = _VERSION_AND_LENGTH.unpack_from(raw, _PREFIX.size)
        checked = raw[_PREFIX.size :][: _VERSION_AND_LENGTH.size + length]
        if magic != _MAGIC or crc32c(checked) != checksum:
            raise OSError(errno.EBADMSG, "its header is damaged")
        if version != FORMAT_VERSION:
            raise OSError(errno.EBADMSG, f"it has the unknown format version {version}")
        return cls(**json.loads(checked[_VERSION_AND_LENGTH.size :]))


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


class UndoFile:
    """An open undo file. It is closed with its last reference, so no thread loses it in a call.

    Every method blocks, and raises OSError.
    """

    def __init__(self, path: str, *, writable: bool = False) -> None:
        self.fd = os.open(path, (os.O_RDWR if writable else os.O_RDONLY) | os.O_CLOEXEC)
        weakref.finalize(self, os.close, self.fd)
        self.header = Header.decode(os.pread(self.fd, HEADER_BYTES, 0))

    def read_page(self, page_no: int) -> int:
        """Return a page of the bitmap. Bit 0 is the page's first block."""
        raw = self._read(HEADER_BYTES + page_no * PAGE_BYTES, PAGE_BYTES)
        return int.from_bytes(raw, "little")

    def read_pages(self) -> dict[int, int]:
        """Return the pages of the bitmap that have a set bit."""
        pages: dict[int, int] = {}
        step, count = 2048, self.header.page_count
        for first in range(0, count, step):
            raw = self._read(
                HEADER_BYTES + first * PAGE_BYTES, min(step, count - first) * PAGE_BYTES
            )
            for start in range(0, 0 if is_zero(raw) else len(raw), PAGE_BYTES):
                if bits := int.from_bytes(raw[start : start + PAGE_BYTES], "little"):
                    pages[first + start // PAGE_BYTES] = bits
        return pages

    def write_page(self, page_no: int, bits: int) -> None:
        """Write a page of the bitmap."""
        self._write(HEADER_BYTES + page_no * PAGE_BYTES, bits.to_bytes(PAGE_BYTES, "little"))

    def read_data(self, offset: int, length: int) -> bytes:
        """Return saved data by its offset in the volume."""
        return self._read(self.header.data_offset + offset, length)

    def write_data(self, offset: int, data: bytes | bytearray) -> None:
        """Write data under its offset in the volume."""
        self._write(self.header.data_offset + offset, data)

    def _read(self, offset: int, length: int) -> bytes:
        data = os.pread(self.fd, length, offset)
        if len(data) != length:
            raise OSError(errno.EIO, "the undo file was cut short")
        return data

    def _write(self, offset: int, data: bytes | bytearray) -> None:
        done = 0
        while done < len(data):
            done += os.pwrite(self.fd, data[done:], offset + done)


def is_zero(data: bytes | bytearray) -> bool:
    """Return whether all bytes are zero."""
    return data == bytes(len(data))


def runs(
    page_of: Callable[[int], int], offset: int, end: int, *, saved: bool
) -> Iterator[tuple[int, int]]:
    """Yield the ranges (start, end) between `offset` and `end` that are saved, or that are not.

    A range ends at the border of a page at the latest.
    """
    block, last = offset // BLOCK_BYTES, -(-end // BLOCK_BYTES)
    while block < last:
        page_no, first = divmod(block, PAGE_BLOCKS)
        count = min(PAGE_BLOCKS - first, last - block)
        bits = page_of(page_no) >> first
        bits = (bits if saved else ~bits) & ((1 << count) - 1)
        for run in _RUN_OF_ONES.finditer(f"{bits:b}"[::-1]):
            start, stop = (block + run.start()) * BLOCK_BYTES, (block + run.end()) * BLOCK_BYTES
            yield max(start, offset), min(stop, end)
        block += count


def data_runs(data: bytes | bytearray) -> Iterator[tuple[int, int]]:
    """Yield the ranges (start, end) of the blocks in `data` that are not all zeroes."""
    marks = "".join(
        "0" if is_zero(data[start : start + BLOCK_BYTES]) else "1"
        for start in range(0, 0 if is_zero(data) else len(data), BLOCK_BYTES)
    )
    for run in _RUN_OF_ONES.finditer(marks):
        yield run.start() * BLOCK_BYTES, min(run.end() * BLOCK_BYTES, len(data))
