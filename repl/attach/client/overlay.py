"""A throw-away writable layer over a read-only image, served as the one file of a `FuseFile`.

A filesystem replays its journal into the layer, and the image never changes. The requests are
served one at a time, which is enough to copy files out.
"""

from __future__ import annotations

import contextlib
import errno
import os
import select
import time
from typing import Final

from nbdserver.protocol import (
    NBD_CMD_FLUSH,
    NBD_CMD_READ,
    NBD_CMD_WRITE,
    NBD_EIO,
    NBD_ENOTSUP,
    REQUEST,
)
from repl.attach.client.fuse_file import REQUEST_BYTES_MAX, FuseFile
from repl.attach.client.relay_loop import Ended, end_unless_passing
from repl.system.images import Image

BLOCK_BYTES: Final = 4096
TICK_S: Final = 0.5


class Overlay:
    """An image with the changed blocks on top. `file` is an empty file that takes those blocks."""

    def __init__(self, image: Image, file: int) -> None:
        self.image = image
        self._file = file
        #: For the start of each changed block, its offset in the file.
        self._places: dict[int, int] = {}

    def read(self, offset: int, length: int) -> bytearray:
        """Return the present bytes, fewer at the image's end. Raises OSError."""
        end = min(offset + length, self.image.size_bytes)
        starts = _blocks(offset, end)
        changed = [start for start in starts if start in self._places]
        if len(changed) < len(starts):
            data = bytearray(self.image.read(offset, end - offset))
        else:
            data = bytearray(max(end - offset, 0))
        for start in changed:
            low, high = max(start, offset), min(start + BLOCK_BYTES, end)
            place = self._places[start] + low - start
            data[low - offset : high - offset] = os.pread(self._file, high - low, place)
        return data

    def write(self, offset: int, data: bytes) -> None:
        """Change bytes within the image's size. Raises OSError."""
        end = offset + len(data)
        for start in _blocks(offset, end):
            low, high = max(start, offset), min(start + BLOCK_BYTES, end)
            block = bytearray() if high - low == BLOCK_BYTES else self.read(start, BLOCK_BYTES)
            block[low - start : high - start] = data[low - offset : high - offset]
            place = self._places.get(start, len(self._places) * BLOCK_BYTES)
            if os.pwrite(self._file, block, place) < len(block):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            self._places[start] = place


def _blocks(offset: int, end: int) -> range:
    """Return the start of each block that a range touches."""
    return range(offset - offset % BLOCK_BYTES, end, BLOCK_BYTES) if offset < end else range(0)


def serve(fuse: int, overlay: Overlay) -> None:
    """Answer the requests on a descriptor of /dev/fuse until its filesystem is gone."""
    file, message = FuseFile(overlay.image.size_bytes), memoryview(bytearray(REQUEST_BYTES_MAX))
    os.set_blocking(fuse, False)
    tick_s = time.monotonic() + TICK_S
    with contextlib.suppress(Ended):
        while True:
            if time.monotonic() >= tick_s:
                overlay.image.on_tick()
                tick_s = time.monotonic() + TICK_S
            if not select.select([fuse], [], [], TICK_S)[0]:
                continue
            try:
                found = file.request_in(message, os.readv(fuse, [message]))
                if isinstance(found, bytes):
                    error_number, data = _carry_out(overlay, found)
                    os.writev(fuse, file.reply_to(found, error_number, memoryview(data)))
                elif found:
                    os.writev(fuse, found)
            except OSError as error:
                end_unless_passing(error)


def _carry_out(overlay: Overlay, request: bytes) -> tuple[int, bytes | bytearray]:
    """Carry out an NBD request. Return the error and the data of its reply."""
    _, _, command, _, offset, length = REQUEST.unpack_from(request)
    try:
        if command == NBD_CMD_READ:
            return 0, overlay.read(offset, length)
        if command == NBD_CMD_WRITE:
            overlay.write(offset, request[REQUEST.size :])
        elif command != NBD_CMD_FLUSH:
            return NBD_ENOTSUP, b""  # the kernel then writes the zeroes itself
    except OSError:
        return NBD_EIO, b""
    return 0, b""
