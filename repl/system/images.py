"""Read-only images: a snapshot, a backup or an undo version, and writing one to a file.

`repl/attach/mount/image.py` mounts one.
"""

from __future__ import annotations

import errno
import itertools
import os
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from repl.system.files import name_new_file, opened_folder

#: A restore hands its file to the disk in steps of this size.
WRITEBACK_BYTES: Final = 16 << 20
_HOLE: Final = bytes(4096)

#: An offset in an image, and the bytes there.
Piece = tuple[int, bytes | bytearray]


class Image(ABC):
    """Bytes that never change. A mount forks, so a new image must run no thread yet."""

    size_bytes: int

    @abstractmethod
    def read(self, offset: int, length: int) -> bytes | bytearray:
        """Return exactly these bytes, in bounded time. Raises OSError."""

    @abstractmethod
    def pieces(self) -> Iterator[Piece]:
        """Yield all data in ascending order, for a copy. The gaps count as zeroes.

        The pieces are valid only if the iteration ends without an error.
        """

    def on_tick(self) -> None:  # noqa: B027 - only an image with a connection needs it
        """Keep the image available. A mount calls this regularly, between its reads."""

    def close(self) -> None:  # noqa: B027 - only an image with a connection needs it
        """End the image's connection."""


def write_image(image: Image, path: Path, progress: Callable[[int, int], None]) -> int:
    """Write a new, sparse file, which gets its name only when it is whole and durable.

    Return the bytes that were written. `progress` takes each offset reached, and the size. Raises
    FileExistsError, other OSErrors, and the errors of `pieces`.
    """
    written_bytes = handed_bytes = 0
    if os.path.lexists(path):
        raise FileExistsError(errno.EEXIST, "it exists, and is not overwritten")
    descriptor, temporary = tempfile.mkstemp(".partial", "restore-", path.parent)
    try:
        with open(descriptor, "wb") as file:
            file.truncate(image.size_bytes)
            for offset, data in image.pieces():
                for start, end in filled(data):
                    file.seek(offset + start)
                    written_bytes += file.write(memoryview(data)[start:end])
                if written_bytes >= handed_bytes + WRITEBACK_BYTES:
                    # This starts the writeback, and frees the cache of the earlier steps.
                    os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
                    handed_bytes = written_bytes
                progress(offset + len(data), image.size_bytes)
            file.flush()
            os.fsync(descriptor)
        if not name_new_file(Path(temporary), path):
            raise FileExistsError(errno.EEXIST, "it was created meanwhile")
    finally:
        Path(temporary).unlink(missing_ok=True)
    with opened_folder(path.parent) as folder:
        os.fsync(folder)
    return written_bytes


def filled(data: bytes | bytearray) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each run of blocks that are not zeroes."""
    starts = range(0, len(data), len(_HOLE))
    for is_hole, run in itertools.groupby(starts, lambda at: data.startswith(_HOLE, at)):
        if not is_hole:
            blocks = list(run)
            yield blocks[0], blocks[-1] + len(_HOLE)
