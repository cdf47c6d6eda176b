"""Unpack a compressed image into a sparse file that has no name.

The libraries' own file objects will not do. Those of xz and bzip2 take a damaged stream after the
first for the end of the file, and that of zstd does not notice a cut.
"""

from __future__ import annotations

import bz2
import lzma
import os
import zlib
from collections.abc import Callable, Iterator
from typing import Final, Protocol

import zstandard

from repl.images.reading import ImageFile, Unreadable
from repl.messages.units import format_size

_INPUT_BYTES: Final = 128 << 10
_OUTPUT_BYTES: Final = 1 << 20
_HOLE: Final = bytes(64 << 10)
#: zstd's library cannot limit its output, which may be 32768 times the input.
_ZSTD_INPUT_BYTES: Final = 1 << 10
#: What `zstd --long=31` needs.
_ZSTD_WINDOW_BYTES_MAX: Final = 1 << 31
#: pzstd writes this skippable frame, with a length, before each frame of data.
_PZSTD_ANNOUNCEMENT: Final = b"\x50\x2a\x4d\x18\4\0\0\0"
_RESERVE_BYTES_MAX: Final = 32 << 30


class _Stream(Protocol):
    """The decompressor of one stream, as `lzma` and `bz2` have it."""

    @property
    def eof(self) -> bool: ...
    @property
    def needs_input(self) -> bool: ...
    @property
    def unused_data(self) -> bytes: ...
    def decompress(self, data: bytes, max_length: int) -> bytes: ...


class _GzipStream:
    def __init__(self) -> None:
        self._stream = zlib.decompressobj(16 + zlib.MAX_WBITS)
        self.eof = False
        self.needs_input = True
        self.unused_data = b""

    def decompress(self, data: bytes, max_length: int) -> bytes:
        plain = self._stream.decompress(self._stream.unconsumed_tail + data, max_length)
        self.eof = self._stream.eof
        self.needs_input = len(plain) < max_length
        self.unused_data = self._stream.unused_data
        return plain


class _ZstdStream:
    def __init__(self) -> None:
        decompressor = zstandard.ZstdDecompressor(max_window_size=_ZSTD_WINDOW_BYTES_MAX)
        self._stream = decompressor.decompressobj()
        self._input = memoryview(b"")
        self.eof = False
        self.needs_input = True
        self.unused_data = b""

    def decompress(self, data: bytes, max_length: int) -> bytes:
        """Stop soon after `max_length`."""
        if data:
            self._input = memoryview(data)
        plain = bytearray()
        while self._input and len(plain) < max_length and not self._stream.eof:
            plain += self._stream.decompress(self._input[:_ZSTD_INPUT_BYTES])
            self._input = self._input[_ZSTD_INPUT_BYTES:]
        self.eof = self._stream.eof
        self.needs_input = not self._input
        if self.eof:
            self.unused_data = self._stream.unused_data + self._input
        return bytes(plain)


_STREAMS: Final[dict[str, Callable[[], _Stream]]] = {
    "gzip": _GzipStream,
    "xz": lambda: lzma.LZMADecompressor(lzma.FORMAT_XZ),
    "zstd": _ZstdStream,
    "bzip2": bz2.BZ2Decompressor,
}
COMPRESSIONS: Final = frozenset(_STREAMS)


class NotStored(Exception):
    """The unpacked image cannot be written. The message has the cause."""


class TrailingData(Unreadable):
    """What follows a whole stream is a damaged stream, or something else such as a signature."""


def folder() -> str:
    """Return the directory for unpacked images. /tmp is often in memory."""
    return os.environ.get("TMPDIR") or "/var/tmp"


def head(file: ImageFile, compression: str, length: int) -> bytes:
    """Return the first bytes of the content. Raises Unreadable or OSError."""
    found = b""
    for plain, _position in _content(file, compression):
        found += plain[:length]
        if len(found) >= length:
            break
    return found[:length]


def unpack(
    file: ImageFile, compression: str, target: int, progress: Callable[[int, int], None]
) -> None:
    """Write the content to the empty file `target`. Raises Unreadable, NotStored or OSError.

    Half of the free space stays free, up to a limit, because a replica may be on that filesystem.
    """
    reserve_bytes = min(_free_bytes(target) // 2, _RESERVE_BYTES_MAX)
    size_bytes = 0
    for plain, position in _content(file, compression):
        _store(target, size_bytes, plain, reserve_bytes)
        size_bytes += len(plain)
        progress(position, file.size_bytes)
    try:
        os.ftruncate(target, size_bytes)
        # After a failed writeback, the lost pages would be read as zeroes.
        os.fsync(target)
    except OSError as error:
        raise NotStored(error.strerror) from error


def _store(target: int, offset: int, plain: bytes, reserve_bytes: int) -> None:
    try:
        free_bytes = _free_bytes(target)
        for start in range(0, len(plain), len(_HOLE)):
            block = plain[start : start + len(_HOLE)]
            if _HOLE.startswith(block):
                continue
            free_bytes -= len(block)
            if free_bytes < reserve_bytes:
                raise NotStored(f"it would leave less than {format_size(reserve_bytes)} free there")
            written = 0
            while written < len(block):
                written += os.pwrite(target, block[written:], offset + start + written)
    except OSError as error:
        raise NotStored(error.strerror) from error


def _free_bytes(descriptor: int) -> int:
    filesystem = os.fstatvfs(descriptor)
    return filesystem.f_bavail * filesystem.f_frsize


def _content(file: ImageFile, compression: str) -> Iterator[tuple[bytes, int]]:
    """Yield each piece of the content of all streams, and how much of the file has been read."""
    position = 0
    while position < file.size_bytes:
        start = position
        signature = file.read(start, len(_PZSTD_ANNOUNCEMENT))
        stream = _STREAMS[compression]()
        has_content = False
        while not stream.eof:
            packed = b""
            if stream.needs_input and not (packed := file.read(position, _INPUT_BYTES)):
                raise Unreadable(f"is truncated: it ends within a stream of {compression}")
            position += len(packed)
            try:
                plain = stream.decompress(packed, _OUTPUT_BYTES)
            except (OSError, zlib.error, lzma.LZMAError, zstandard.ZstdError) as error:
                if start and not has_content:
                    why = f"has something other than a valid {compression} stream from byte {start}"
                    raise TrailingData(f"{why} on") from error
                raise Unreadable(f"is damaged: {compression}: {error}") from error
            has_content = has_content or bool(plain)
            yield plain, position
        position = _after_padding(file, position - len(stream.unused_data))
        if position == file.size_bytes and signature == _PZSTD_ANNOUNCEMENT:
            raise Unreadable("is truncated: it ends before a zstd frame that it announces")


def _after_padding(file: ImageFile, position: int) -> int:
    """Skip the zeroes after a stream. xz allows them, and a tape or a block device adds them."""
    while block := file.read(position, len(_HOLE)):
        rest = block.lstrip(b"\0")
        position += len(block) - len(rest)
        if rest:
            break
    return position
