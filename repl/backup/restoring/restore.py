"""Read a backup: as an image, as its differences from another, or into a file."""

from __future__ import annotations

import errno
import functools
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from repl.backup.store.manifest import Manifest
from repl.backup.store.names import DIGEST_BYTES, ZEROES
from repl.backup.store.store import Damaged, Progress, Store, no_progress
from repl.messages.errors import Refused, ReplError
from repl.system.images import Image, Piece, write_image

CACHED_CHUNKS: Final = 32
CACHED_PAGES: Final = 16


class BackupImage(Image):
    """A backup as an image. It fetches only the chunks that are read."""

    def __init__(self, store: Store, manifest: Manifest) -> None:
        self._store = store
        self._manifest = manifest
        self.size_bytes = manifest.size_bytes
        self._page = functools.lru_cache(CACHED_PAGES)(store.page)
        self._chunk = functools.lru_cache(CACHED_CHUNKS)(store.chunk)

    def read(self, offset: int, length: int) -> bytes:
        """Return exactly these bytes. Raises OSError."""
        parts, end = [], offset + length
        try:
            while offset < end:
                number, within = divmod(offset, self._store.chunk_bytes)
                page, place = divmod(number, self._store.page_names)
                chunk = self._chunk(self._page(self._manifest.page(page))[place])
                parts.append(chunk[within : within + end - offset])
                offset += len(parts[-1])
        except ReplError as error:
            raise OSError(errno.EIO, error.why) from error
        return b"".join(parts)

    def pieces(self) -> Iterator[Piece]:
        """Yield the chunks with data, of which several are fetched at a time. Raises ReplError."""
        return differences(self._store, self._manifest)


class Salvaging(Store):
    """A store that returns zeroes for a damaged chunk or page, and remembers its name."""

    def __init__(self, store: Store) -> None:
        vars(self).update(vars(store))
        self._lost: set[bytes] = set()

    def _named(self, name: bytes, size_bytes: int) -> bytes:
        try:
            return super()._named(name, size_bytes)
        except Damaged:
            self._lost.add(name)
            return bytes(size_bytes)

    def lost_ranges(self, manifest: Manifest) -> list[tuple[int, int]]:
        """Return the start and length of each range of a backup that was read as zeroes."""
        ranges: list[tuple[int, int]] = []
        for number in range(self.count_pages(manifest.size_bytes) if self._lost else 0):
            page = self.page(page_name := manifest.page(number))
            for at, name in enumerate(page, number * self.page_names):
                start = at * self.chunk_bytes
                end = min(start + self.chunk_bytes, manifest.size_bytes)
                if start < end and (name in self._lost or page_name in self._lost):
                    start = ranges.pop()[0] if ranges and sum(ranges[-1]) == start else start
                    ranges.append((start, end - start))
        return ranges


def lost_ranges(store: Store, manifest: Manifest) -> list[dict[str, int]]:
    """Return the ranges of a backup that a salvage has replaced with zeroes."""
    ranges = store.lost_ranges(manifest) if isinstance(store, Salvaging) else []
    return [{"offset": offset, "length": length} for offset, length in ranges]


def differences(
    store: Store, manifest: Manifest, older: Manifest | None = None
) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and data of each chunk that differs from `older`, or else from zeroes."""

    def wanted() -> Iterator[tuple[int, bytes]]:
        for number in range(store.count_pages(manifest.size_bytes)):
            new, old = manifest.page(number), older.page(number) if older else ZEROES
            if new != old:
                pairs = zip(store.page(new), store.page(old), strict=True)
                for at, (name, before) in enumerate(pairs, number * store.page_names):
                    offset = at * store.chunk_bytes
                    differs = name[:DIGEST_BYTES] != before[:DIGEST_BYTES]
                    if differs and offset < manifest.size_bytes:
                        yield offset, name

    def fetch(place: tuple[int, bytes]) -> tuple[int, bytes]:
        offset, name = place
        return offset, store.chunk(name)[: manifest.size_bytes - offset]

    return store.map(fetch, wanted())


def restore(store: Store, manifest: Manifest, path: Path, progress: Progress = no_progress) -> int:
    """Write a new, sparse file, which gets its name only when it is whole. Raises ReplError.

    Returns the bytes that were written.
    """
    try:
        return write_image(BackupImage(store, manifest), path, progress)
    except Damaged:
        store.require_backup(manifest.id)  # a prune may have deleted it meanwhile
        raise
    except OSError as error:
        raise _unwritable(manifest, path, str(error.strerror)) from error


def require_writable(manifest: Manifest, path: Path) -> None:
    """Raise Refused if `restore` could not create its file. Change nothing."""
    if os.path.lexists(path):
        raise _unwritable(manifest, path, "it exists, and is not overwritten")
    if not (path.parent.is_dir() and os.access(path.parent, os.W_OK | os.X_OK)):
        raise _unwritable(manifest, path, "its directory is missing, or cannot be written")


def _unwritable(manifest: Manifest, path: Path, why: str) -> Refused:
    what = f"Backup {manifest.id} cannot be written to {path}."
    advice = "name a new file in a directory that has free space:  df -h"
    return Refused(what, why, advice, code="RESTORE_FILE")
