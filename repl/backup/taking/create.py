"""Write one backup of an image into a store.

A backup takes no lock. It stores its manifest as a draft, which every later prune respects. Then it
looks for what earlier prunes have deleted or may still delete, and stores that again. It publishes
only a draft in which it has found nothing to heal.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from repl.backup.history import descent, lines, proof
from repl.backup.store import names
from repl.backup.store.manifest import Manifest, id_after, new_id
from repl.backup.store.names import DIGEST_BYTES, ZEROES
from repl.backup.store.store import (
    BACKUPS,
    CHUNKS,
    DAMAGED,
    DRAFTS,
    Damaged,
    Progress,
    Store,
    no_progress,
)
from repl.messages.errors import ReplError

DRAFTS_MAX: Final = 8
#: A backup remembers so many names, so that a repeated chunk costs no request.
SOUND_MAX: Final = 1 << 16
#: Finding the holes takes time for each extent of the whole image. So if no more than this share
#: of the chunks is wanted, they are read even if they are holes.
UNMAPPED_SHARE_MAX: Final = 1 / 64
#: Each is a start and a length.
Ranges = Iterable[tuple[int, int]]


class Source(Protocol):
    """An image that never changes. Only the caller's thread uses it."""

    def describe(self) -> Manifest:
        """Return the manifest of the new backup, without its pages.

        Its id is replaced, unless it is in a set.
        """
        ...

    def read(self, offset: int, length: int) -> bytes:
        """Return exactly these bytes. Raises ReplError."""
        ...

    def data(self) -> Ranges:
        """Return the ranges that may hold other bytes than zeroes."""
        ...

    def changes_since(self, older: Manifest) -> Ranges | None:
        """Return the ranges that may differ from a backup, or None if that is not known."""
        ...


@dataclass(frozen=True, slots=True)
class Created:
    manifest: Manifest
    #: The id of the backup since which the changes were known.
    base: str | None
    #: The chunks and pages that were missing or damaged, and are stored again.
    healed_chunks: int

    @property
    def missed_chunks(self) -> int:
        return self.manifest.missed_chunks


def create(
    store: Store,
    source: Source,
    *,
    full: bool = False,
    compared_percent: float = 0,
    restored: Sequence[str] = (),
    rate_bytes_per_s: int | None = None,
    progress: Progress = no_progress,
    before_publishing: Callable[[], None] = lambda: None,
) -> Created:
    """Publish a backup. The rate limits what is read. Raises ReplError, and as the hook does.

    full: read everything, and use no chunk of the store without reading it back.
    compared_percent: the daily share of the unchanged chunks that is read all the same.
    restored: the ids of backups that were restored onto the volume, and so may be its base.
    """
    with contextlib.suppress(ReplError):  # one of the two objects is enough, and a check tells
        store.repair_config()
    backup = _Backup(store, source, full, rate_bytes_per_s, progress)
    return backup.run(compared_percent, restored, before_publishing)


class _Backup:
    def __init__(
        self,
        store: Store,
        source: Source,
        is_full: bool,
        rate_bytes_per_s: int | None,
        progress: Progress,
    ) -> None:
        self._store = store
        self._source = source
        self._is_full = is_full
        self._rate_bytes_per_s = rate_bytes_per_s
        self._progress = progress
        new = source.describe()
        self._entries = store.index_of(new.volume)
        ids = (each.id for each in self._entries)
        self._new = (
            new if new.members else dataclasses.replace(new, id=id_after(ids, new.made_at_s))
        )
        self._count = store.count_chunks(self._new.size_bytes)
        self._zeroes = bytes(store.chunk_bytes)
        #: A flag for each chunk that is not known to be a hole.
        self._data = bytearray(b"\1") * self._count
        self._condemned = store.condemned()
        #: Names whose object is missing or damaged, so that its presence proves nothing.
        self._broken = store.damaged()
        #: Those of them that this backup has stored again.
        self._healed: set[bytes] = set()
        self._healed_chunks = 0
        #: Names that this backup has lately stored or read back.
        self._sound: set[bytes] = set()
        self._read_bytes = self._stored_bytes = self._expected_bytes = self._missed_chunks = 0
        self._next_read_s = time.monotonic()

    def run(
        self,
        compared_percent: float,
        restored: Sequence[str],
        before_publishing: Callable[[], None],
    ) -> Created:
        store, heads = self._store, lines.indexed_heads(self._store, self._entries)
        base, changed = self._find_base(restored)
        # Without a base, the last backup still tells which chunks the store has.
        fitting = (each for each in heads if each.size_bytes <= self._new.size_bytes)
        old = base or next(fitting, None)
        self._inherit(old, heads)
        wanted = bytearray(b"\1") * self._count if self._is_full else changed.copy()
        if base is not None and not self._is_full:
            self._want_share(wanted, base, compared_percent)
        if wanted.count(1) > UNMAPPED_SHARE_MAX * self._count:
            self._data = store.flags(self._new.size_bytes, self._source.data())
        both = int.from_bytes(wanted) & int.from_bytes(self._data)
        self._expected_bytes = min(both.bit_count() * store.chunk_bytes, self._new.size_bytes)
        draft = self._build(old or self._new, wanted, changed)
        for _ in range(DRAFTS_MAX):
            key = f"{DRAFTS}/{new_id(draft.made_at_s)}"
            try:
                store.write(key, draft.encode())
                is_whole = self._is_whole(draft, old)
                store.require_reachable()
                before_publishing()
                if is_whole:
                    if old is not None and old.volume != draft.volume:
                        proof.forget(store, draft.volume)
                    store.backend.put(store.entry_of(draft).key, b"")
                store.backend.sync()
            except BaseException:
                self._discard(key)
                raise
            if is_whole:
                # If this fails, the manifest may still arrive. So the draft must stay then.
                store.write(f"{BACKUPS}/{draft.id}", draft.encode())
                store.backend.sync()
                self._discard(key)
                return Created(draft, base.id if base else None, self._healed_chunks)
            try:
                draft = self._build(draft, bytearray(self._count), wanted)
            finally:
                self._discard(key)
        raise ReplError(
            f"The backup of {draft.volume} is not published.",
            f"chunks went missing from the store {DRAFTS_MAX} times while it was written",
            f"after the prunes:  replctl backup create {draft.volume} {store.backend.words}",
            code="STORE_FAILED",
        )

    def _discard(self, draft_key: str) -> None:
        # A draft that stays only keeps chunks from deletion.
        with contextlib.suppress(ReplError):
            self._store.delete([draft_key])

    def _inherit(self, old: Manifest | None, heads: list[Manifest]) -> None:
        """Fill in what the new manifest takes from earlier ones."""
        new = self._new
        passed = [each for each in heads if self._source.changes_since(each) is not None]
        fresh_at_s = new.made_at_s
        if old is not None and not self._is_full:
            fresh_at_s = old.fresh_at_s if old.fresh_at_s <= new.made_at_s else 0
        # A replica that was built after a restore lacks its bookmark.
        restored = list(self._store.manifests_of(descent.restored_ids(self._store, new.line)))
        succeeds = lines.succeeded(new.line, heads, passed + restored)
        own = [each for each in heads if each.line == new.line]
        succeeds += self._renamed_ancestors(passed + restored + own)
        self._new = dataclasses.replace(
            new, succeeds=succeeds, fresh_at_s=fresh_at_s, compared_at_s=new.made_at_s
        )

    def _renamed_ancestors(self, ancestors: list[Manifest]) -> list[str]:
        """Return the ids of those ancestors, and of theirs, that have another volume's name.

        After an undelete under a new name, `restore --all` gives the volume such a backup.
        """
        ids = {older for each in ancestors for older in (each.id, *each.succeeds)}
        ids -= {each.id for each in self._entries}
        found = self._store.manifests_of(sorted(ids))
        return [each.id for each in found if each.volume != self._new.volume]

    def _want_share(self, wanted: bytearray, base: Manifest, percent: float) -> None:
        """Add the slices that are due to be compared with the snapshot."""
        since_s = base.compared_at_s or base.made_at_s
        count, until_s = proof.slices_due(since_s, self._new.made_at_s, percent)
        for number in range(base.compared_slice, base.compared_slice + count):
            places = slice(number % proof.SLICES, None, proof.SLICES)
            wanted[places] = b"\1" * len(wanted[places])
        following = (base.compared_slice + count) % proof.SLICES
        self._new = dataclasses.replace(self._new, compared_slice=following, compared_at_s=until_s)

    def _find_base(self, restored: Sequence[str]) -> tuple[Manifest | None, bytearray]:
        """Return the newest backup whose changes are known, and a flag for each changed chunk."""
        size_bytes, ids = self._new.size_bytes, {each.id for each in self._entries}
        ids.update(each for each in restored if self._store.has_backup(each))
        for older in self._store.manifests_of(sorted(ids, reverse=True)):
            if older.size_bytes > size_bytes:
                continue
            if (changes := self._source.changes_since(older)) is not None:
                grown = (older.size_bytes, size_bytes - older.size_bytes)
                return older, self._store.flags(size_bytes, [*changes, grown])
        return None, self._store.flags(size_bytes, [(0, size_bytes)])

    def _build(self, old: Manifest, wanted: bytearray, changed: bytearray) -> Manifest:
        """Store the wanted chunks and the unusable ones, and take the others from `old`."""
        numbers = range(self._store.count_pages(self._new.size_bytes))
        pages = b"".join(self._build_page(at, old.page(at), wanted, changed) for at in numbers)
        if self._healed:
            self._store.backend.sync()
            self._store.delete(names.key_of(DAMAGED, name) for name in self._healed)
            self._healed_chunks += len(self._healed)
            self._healed.clear()
        return dataclasses.replace(
            self._new,
            pages=pages,
            read_bytes=self._read_bytes,
            stored_bytes=self._stored_bytes,
            missed_chunks=self._missed_chunks,
        )

    def _build_page(self, number: int, old: bytes, wanted: bytearray, changed: bytearray) -> bytes:
        store = self._store
        first = number * store.page_names
        end = min(first + store.page_names, self._count)
        if old == ZEROES and 1 not in self._data[first:end]:
            return ZEROES
        if 1 not in wanted[first:end] and not self._condemned and not self._broken:
            return old
        try:
            page = store.page(old)
            todo = [at for at in range(first, end) if wanted[at] or self._is_bad(page[at - first])]
            compares = True
        except Damaged:
            self._broken.update([old])
            page, todo, compares = store.page(ZEROES), list(range(first, end)), False

        def read(at: int) -> tuple[bytes | None, bytes]:
            name = page[at - first]
            try:
                return self._read(at), name
            except ReplError as error:
                # The store may have the only good copy of a chunk that is merely compared.
                is_needed = changed[at] or self._is_full or not compares or self._is_bad(name)
                if is_needed or error.code != "DATA_DAMAGED":
                    raise
                return None, name

        reads = (read(at) for at in todo if self._data[at])
        results = store.map(lambda each: self._put(*each), reads)
        for at in todo:
            name, stored_bytes = next(results) if self._data[at] else (ZEROES, 0)
            self._stored_bytes += stored_bytes
            differs = name[:DIGEST_BYTES] != page[at - first][:DIGEST_BYTES]
            self._missed_chunks += compares and differs and not changed[at]
            page[at - first] = name
        if not names.stored(page):
            return ZEROES
        name, stored_bytes = self._put(b"".join(page), old)
        self._stored_bytes += stored_bytes
        return name

    def _is_bad(self, name: bytes) -> bool:
        return name in self._condemned or name in self._broken

    def _read(self, number: int) -> bytes:
        chunk_bytes = self._store.chunk_bytes
        length = min(chunk_bytes, self._new.size_bytes - number * chunk_bytes)
        if self._rate_bytes_per_s:
            time.sleep(max(self._next_read_s - time.monotonic(), 0))
            self._next_read_s = time.monotonic() + length / self._rate_bytes_per_s
        data = self._source.read(number * chunk_bytes, length)
        self._read_bytes += length
        self._progress(self._read_bytes, max(self._expected_bytes, self._read_bytes))
        return data.ljust(chunk_bytes, b"\0")

    def _put(self, data: bytes | None, old: bytes) -> tuple[bytes, int]:
        """Store a chunk in place of `old`. Return its name and the bytes that were sent.

        An inherited chunk is left to the checks. Any other that the store has is read back, because
        no check may have covered it.
        """
        if data is None:
            return old, 0
        if data == self._zeroes:
            return ZEROES, 0
        store, digest = self._store, self._store.keys.digest(data)
        if digest == old[:DIGEST_BYTES] and not (self._is_full or self._is_bad(old)):
            return old, 0
        usual = [old] if digest == old[:DIGEST_BYTES] else []
        copies = itertools.chain(usual, names.copies(digest))
        name = next(each for each in copies if each not in self._condemned)
        key, stored_bytes = names.key_of(CHUNKS, name), 0
        if name in self._broken and name not in self._healed:
            stored_bytes = store.write(key, data)
            if store.holds(key, data):
                self._healed.add(name)
        elif name not in self._sound and not store.holds(key, data):
            stored_bytes = store.write(key, data)
        if len(self._sound) >= SOUND_MAX:
            self._sound.clear()
        self._sound.add(name)
        return name, stored_bytes

    def _is_whole(self, draft: Manifest, base: Manifest | None) -> bool:
        """Return whether all that a stored draft names is there and safe from every prune.

        Otherwise `_condemned` and `_broken` have what is not. The order of the steps matters.
        """
        store = self._store
        self._condemned, self._broken = store.condemned(), store.damaged()
        if base is None or not store.has_backup(base.id):
            base = self._new
        numbers = range(store.count_pages(draft.size_bytes))
        fresh = [at for at in numbers if draft.page(at) not in (ZEROES, base.page(at))]
        if self._note_missing(draft.page(at) for at in fresh):
            return False
        if any(map(self._is_bad, draft.stored_pages())):
            return False
        # From here on, each prune can read the pages. One that could not has stored its list.
        self._condemned = store.condemned()
        if not store.has_backup(base.id):
            base = self._new
        is_whole = True
        for at in numbers:
            name = draft.page(at)
            if name == ZEROES or (name == base.page(at) and not (self._condemned or self._broken)):
                continue
            try:
                page = names.stored(store.page(name))
            except Damaged:
                self._broken.update([name])
                is_whole = False
                continue
            inherited = set(page) if name == base.page(at) else self._names_in(base.page(at))
            is_lacking = self._note_missing(each for each in page if each not in inherited)
            is_whole &= not is_lacking and not any(map(self._is_bad, page))
        return is_whole

    def _names_in(self, page: bytes) -> set[bytes]:
        try:
            return set(self._store.page(page))
        except Damaged:
            return set()

    def _note_missing(self, wanted: Iterable[bytes]) -> bool:
        """Add the names that the store lacks to `_broken`. Return whether there is one."""
        asked = list(wanted)
        found = self._store.map(self._store.backend.has, (names.key_of(CHUNKS, n) for n in asked))
        missing = [name for name, is_there in zip(asked, found, strict=True) if not is_there]
        self._broken.update(missing)
        return bool(missing)
