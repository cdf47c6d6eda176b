"""The small files of an area: its snapshot index and its change maps. Each is replaced whole."""

from __future__ import annotations

import json
import struct
import zlib
from typing import Final

from crc32c import crc32c

from nbdserver.linux.shortage import is_shortage
from repl.core.model.bitmap import Bitmap
from repl.core.model.snapshot_index import SnapshotIndex
from repl.disk.delta.files import Folder, sync_or_fail
from repl.disk.delta.format import Damaged
from repl.disk.replica.metadata.record_json import from_json, to_json

FORMAT_VERSION: Final = 1
#: A snapshot index with suspect snapshots. It has the key `suspect`, which format 1 lacks.
SUSPECT_FORMAT_VERSION: Final = 2
#: The file of the snapshot index. Its name is part of the format.
INDEX_NAME: Final = "catalogue"

_MAGIC: Final = b"REPLSNAP"
_HEAD: Final = struct.Struct("<8sI")  # magic, crc32c of the rest
_IDENTITY: Final = struct.Struct("<IQQ")  # version, id of the area, id of the bookmark or 0
_MAP: Final = struct.Struct("<QII")  # size of the volume, log2 of a bit's bytes, bytes of a page
_PAGE_NO: Final = struct.Struct("<Q")


def delta_name(number: int) -> str:
    return f"{number}.delta"


def changes_name(bookmark_id: int) -> str:
    return f"{bookmark_id:016x}.changes"


def write_index(folder: Folder, area_id: int, index: SnapshotIndex) -> None:
    """Replace the snapshot index durably, after the names of the files that were made for it.

    After an OSError other than SyncFailed, the old snapshot index still counts.
    """
    fields = to_json(index)
    if not index.suspect:
        del fields["suspect"]
    body = json.dumps(fields, separators=(",", ":")).encode("ascii")
    version = SUSPECT_FORMAT_VERSION if index.suspect else FORMAT_VERSION
    _write_new(folder, area_id, 0, body, version)
    sync_or_fail(folder)
    folder.rename("new", INDEX_NAME)
    sync_or_fail(folder)


def read_index(folder: Folder, area_id: int) -> SnapshotIndex:
    """Return the area's stored snapshot index. Raises OSError, such as Damaged."""
    body = _read(folder, INDEX_NAME, area_id, 0)
    try:
        fields = json.loads(body)
        if isinstance(fields, dict):
            fields.setdefault("suspect", [])
        return from_json(SnapshotIndex, fields, "index")
    except ValueError as error:
        raise Damaged(f"the snapshot index is not understood: {error}") from error


def write_changes(folder: Folder, area_id: int, bookmark_id: int, changes: Bitmap) -> None:
    """Replace a bookmark's change map. The next snapshot index makes that durable."""
    parts = [_MAP.pack(changes.size_bytes, changes.block_shift, changes.page_bytes)]
    for page_no in changes.set_pages():
        parts += [_PAGE_NO.pack(page_no), changes.page(page_no)]
    _write_new(folder, area_id, bookmark_id, zlib.compress(b"".join(parts), 1))
    folder.rename("new", changes_name(bookmark_id))


def read_changes(folder: Folder, area_id: int, bookmark_id: int) -> Bitmap | None:
    """Return a bookmark's change map, or None if it cannot be read. Anything may have changed then.

    Raises a shortage.
    """
    try:
        return load_changes(folder, area_id, bookmark_id)
    except OSError as error:
        if is_shortage(error):
            raise
        return None


def load_changes(folder: Folder, area_id: int, bookmark_id: int) -> Bitmap | None:
    """Return a bookmark's change map, or None if it is missing or damaged. Raises OSError."""
    try:
        body = zlib.decompress(_read(folder, changes_name(bookmark_id), area_id, bookmark_id))
    except (FileNotFoundError, Damaged):
        return None
    changes = Bitmap(*_MAP.unpack_from(body))
    step = _PAGE_NO.size + changes.page_bytes
    for at in range(_MAP.size, len(body), step):
        changes.load_page(_PAGE_NO.unpack_from(body, at)[0], body[at + _PAGE_NO.size : at + step])
    return changes


def joined(one: Bitmap, other: Bitmap) -> Bitmap:
    """Return the union of two change maps, which may be of different sizes of the volume."""
    smaller, larger = sorted((one, other), key=lambda each: each.size_bytes)
    larger.merge(smaller)
    return larger


def _write_new(
    folder: Folder, area_id: int, own_id: int, body: bytes, version: int = FORMAT_VERSION
) -> None:
    checked = _IDENTITY.pack(version, area_id, own_id) + body
    file = folder.create("new")
    file.write([_HEAD.pack(_MAGIC, crc32c(checked)), checked], 0)
    file.sync()


def _read(folder: Folder, name: str, area_id: int, own_id: int) -> bytes:
    file = folder.open(name)
    raw = file.read(0, file.size_bytes())
    checked = raw[_HEAD.size :]
    if raw[: _HEAD.size] != _HEAD.pack(_MAGIC, crc32c(checked)):
        raise Damaged(f"the file {name} is damaged")
    versions = (FORMAT_VERSION,) if own_id else (FORMAT_VERSION, SUSPECT_FORMAT_VERSION)
    identities = [_IDENTITY.pack(version, area_id, own_id) for version in versions]
    if checked[: _IDENTITY.size] not in identities:
        raise Damaged(f"the file {name} is of another format or area")
    return checked[_IDENTITY.size :]
