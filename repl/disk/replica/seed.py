"""A seed: the copy of a snapshot that is to become the backing of a clone's replica.

The source's worker fills the file `.NAME.seed` beside the future backing `NAME`. When that is
durable, it publishes a manifest, `.NAME.seed-ready`, with the snapshot's id and the file's stamp.
A file without a manifest is never used.

The clone's worker then takes three steps. After a crash at any point, the next open completes them:

1. Rename the seed to the backing, and its digests to the volume's digest file.
2. Create the metadata, with the snapshot's id as `seed_id`.
3. Remove the manifest. No write reaches the backing before that is durable.

Every function blocks, and raises OSError unless it says otherwise.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import secrets
import zlib
from dataclasses import dataclass
from typing import Final

from repl.core.model.bitmap import Bitmap
from repl.core.model.outbox import MapName, MapPage
from repl.disk.replica import digests as digest_files
from repl.disk.replica.backing import Backing
from repl.disk.replica.inherited_digests import InheritedDigests
from repl.disk.replica.metadata.file import sync_dir
from repl.disk.replica.metadata.record_json import from_json, to_json
from repl.disk.replica.stamp import Stamp, difference
from repl.messages.errors import ReplError
from repl.system.files import is_taken, opened

MANIFEST_VERSION: Final = 1
_DATA: Final = ".seed"
_MANIFEST: Final = ".seed-ready"
_NEW_MANIFEST: Final = ".seed-ready.new"


@dataclass(frozen=True, slots=True)
class _Page:
    """A page of a bitmap, with its bits in hexadecimal."""

    number: int
    bits: str


@dataclass(frozen=True, slots=True)
class Manifest:
    """What a finished seed holds. It is stored as JSON in a zlib stream, which has a checksum."""

    version: int
    snapshot_id: int
    stamp: Stamp
    #: The id of the inherited digest file, or 0, and the maps that go with it.
    digests_id: int = 0
    uncovered: tuple[_Page, ...] = ()
    tabled: tuple[_Page, ...] = ()

    def map_pages(self) -> list[MapPage]:
        """Return the pages with which the replica's metadata begins."""
        maps = ((MapName.UNCOVERED, self.uncovered), (MapName.TABLED, self.tabled))
        return [
            MapPage(name, "", page.number, bytes.fromhex(page.bits))
            for name, pages in maps
            for page in pages
        ]


class Seed:
    """A seed that is being filled. Use `begin` to get one. One thread at a time may use it."""

    def __init__(self, state_dir: str, backing_path: str, file: Backing) -> None:
        self._state_dir = state_dir
        self._backing_path = backing_path
        self._file: Backing | None = file
        self.size_bytes = file.size_bytes
        #: Where the inherited digests go.
        self.digest_file = digest_files.in_state_dir(state_dir, _digests_name(backing_path))

    def fileno(self) -> int:
        """Return the descriptor, which is open for reading and writing."""
        assert self._file is not None
        return self._file.fileno()

    def finish(self, snapshot_id: int, digests: InheritedDigests | None = None) -> None:
        """Make the seed durable, publish it and close it. After an error, call `abandon`."""
        file = self._file
        assert file is not None and snapshot_id
        os.fsync(file.fileno())
        file.forget_cached()  # the clone's worker may bypass the cache
        if not self._has_its_name():
            raise OSError(errno.ESTALE, "the seed was removed before it was finished")
        manifest = _manifest_of(snapshot_id, file.stamp(), digests)
        # The clone's worker may open the file as soon as the manifest is there.
        self._close()
        _publish(self._backing_path, manifest)

    def abandon(self) -> None:
        """Close the seed and remove it, unless it is finished. Raises nothing."""
        with contextlib.suppress(OSError):  # `begin` and `remove` take what is left
            is_replaced = self._file is not None and not self._has_its_name()
            if not (is_replaced or is_ready(self._backing_path)):
                remove(self._state_dir, self._backing_path)
        with contextlib.suppress(OSError):
            self._close()

    def _has_its_name(self) -> bool:
        try:
            named = os.stat(_beside(self._backing_path, _DATA))
        except FileNotFoundError:
            return False
        return os.path.samestat(named, os.fstat(self.fileno()))

    def _close(self) -> None:
        file = self._file
        self._file = None
        if file is not None:
            file.close()


def begin(state_dir: str, backing_path: str, size_bytes: int) -> Seed:
    """Create an empty, sparse seed in place of any earlier one. The backing must not exist."""
    if is_taken(backing_path):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), backing_path)
    remove(state_dir, backing_path)
    path = _beside(backing_path, _DATA)
    try:
        file = Backing.create(path, os.path.basename(backing_path))
    except ReplError as error:
        raise _as_os_error(error) from error
    with contextlib.ExitStack() as undo:
        undo.callback(_unlink, path)
        undo.callback(file.close)
        file.write_tag(secrets.token_hex(8))
        file.set_size(size_bytes)
        undo.pop_all()
    return Seed(state_dir, backing_path, file)


def is_ready(backing_path: str) -> bool:
    """Return whether a finished seed waits for the open that creates the replica."""
    return is_taken(_beside(backing_path, _MANIFEST))


def is_seed_file(name: str) -> bool:
    """Return whether a file of this name belongs to a seed."""
    return name.startswith(".") and name.endswith((_DATA, _MANIFEST, _NEW_MANIFEST))


def remove(state_dir: str, backing_path: str) -> None:
    """Remove every file of the seed, finished or not. The backing stays."""
    if is_ready(backing_path):
        withdraw(backing_path)
    _unlink(_beside(backing_path, _NEW_MANIFEST))
    _unlink(_beside(backing_path, _DATA))
    _unlink(digest_files.digests_path(state_dir, _digests_name(backing_path)))


def withdraw(backing_path: str) -> None:
    """Remove the manifest durably, so that no file passes for the seed any more."""
    _unlink(_beside(backing_path, _MANIFEST))
    # Also if it is gone: the process that removed it may have been killed before its sync.
    sync_dir(_folder_of(backing_path))


def install(state_dir: str, name: str, backing_path: str, size_bytes: int) -> Manifest | None:
    """Make a finished seed the backing of a volume without metadata, and return its manifest.

    Returns None if there is no such seed of this size. Raises like `Backing.open` too.
    """
    manifest = _read_manifest(backing_path)
    if manifest is None or manifest.stamp.size_bytes != size_bytes:
        return None
    is_renamed = is_taken(backing_path)
    path = backing_path if is_renamed else _beside(backing_path, _DATA)
    if not _is_described(path, name, manifest):
        return None
    if not is_renamed:
        os.rename(path, backing_path)
    sync_dir(_folder_of(backing_path))
    if manifest.digests_id:
        _install_digests(state_dir, name, backing_path)
    return manifest


def _is_described(path: str, name: str, manifest: Manifest) -> bool:
    try:
        file = Backing.open(path, name)
    except FileNotFoundError:
        return False
    with contextlib.closing(file):
        found = file.stamp()
    return found.size_bytes == manifest.stamp.size_bytes and not difference(manifest.stamp, found)


def _install_digests(state_dir: str, name: str, backing_path: str) -> None:
    """Give the digest file its name. If it is lost, the worker notices that as for any replica."""
    path = digest_files.digests_path(state_dir, name)
    with contextlib.suppress(FileNotFoundError):
        os.rename(digest_files.digests_path(state_dir, _digests_name(backing_path)), path)
    if is_taken(path):
        sync_dir(_folder_of(path))


def _manifest_of(snapshot_id: int, stamp: Stamp, digests: InheritedDigests | None) -> Manifest:
    if digests is None:
        return Manifest(MANIFEST_VERSION, snapshot_id, stamp)
    assert digests.uncovered.size_bytes == stamp.size_bytes
    maps = (_pages_of(digests.uncovered), _pages_of(digests.tabled))
    return Manifest(MANIFEST_VERSION, snapshot_id, stamp, digests.digests_id, *maps)


def _pages_of(bitmap: Bitmap) -> tuple[_Page, ...]:
    return tuple(_Page(number, bitmap.page(number).hex()) for number in bitmap.set_pages())


def _publish(backing_path: str, manifest: Manifest) -> None:
    temporary = _beside(backing_path, _NEW_MANIFEST)
    data = zlib.compress(json.dumps(to_json(manifest)).encode("ascii"), level=1)
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        done = 0
        while done < len(data):
            done += os.pwrite(descriptor, data[done:], done)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    os.rename(temporary, _beside(backing_path, _MANIFEST))
    sync_dir(_folder_of(backing_path))


def _read_manifest(backing_path: str) -> Manifest | None:
    """Return None if there is no manifest, or one that is damaged or of another version."""
    if not is_ready(backing_path):
        return None
    with opened(_beside(backing_path, _MANIFEST)) as descriptor:
        data = os.pread(descriptor, os.fstat(descriptor).st_size, 0)
    try:
        manifest = from_json(Manifest, json.loads(zlib.decompress(data)), "manifest")
    except (zlib.error, ValueError):
        return None
    return manifest if manifest.version == MANIFEST_VERSION else None


def _as_os_error(error: ReplError) -> OSError:
    cause = error.__cause__
    if isinstance(cause, OSError):
        return OSError(cause.errno, cause.strerror, cause.filename)
    return OSError(errno.EBUSY, error.why)


def _unlink(path: str) -> None:
    if is_taken(path):  # a read-only directory would refuse even a name that it lacks
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)


def _beside(backing_path: str, suffix: str) -> str:
    folder, name = os.path.split(backing_path)
    return os.path.join(folder, f".{name}{suffix}")


def _folder_of(path: str) -> str:
    return os.path.dirname(path) or "."


def _digests_name(backing_path: str) -> str:
    """Return a name in the directory of the digests that no volume can have."""
    return f"{_DATA}-{os.path.basename(backing_path)}"
