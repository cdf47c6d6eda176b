"""A store: its configuration, and reading and writing each kind of object."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import re
import secrets
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from repl.backup.store import names, store_config
from repl.backup.store.backend import Backend
from repl.backup.store.directory import UNFINISHED, Directory
from repl.backup.store.keys import Keys
from repl.backup.store.manifest import ID_PATTERN, Manifest
from repl.backup.store.names import NameSet
from repl.backup.store.rename_marks import RENAMES, RenameMark
from repl.backup.store.store_config import CONFIG, CONFIG_COPY, CONFIGS
from repl.messages.errors import NoSuchThing, Refused, ReplError, UsageError
from repl.messages.fates import Fate
from repl.messages.steps import Advice, Step

#: The formats have the same objects. Release 0.3, which ignores lines, refuses format 2.
FORMAT: Final = 2
FORMAT_OF_0_3: Final = 1
CHUNK_BYTES: Final = 1 << 20
PAGE_NAMES: Final = 1024
THREADS: Final = 8

BACKUPS: Final = "backups"
DRAFTS: Final = "drafts"
CHUNKS: Final = "chunks"
CONDEMNED: Final = "condemned"
DAMAGED: Final = "damaged"
INDEX: Final = "index"
_ENTRY: Final = re.compile(rf"{INDEX}/([0-9a-f]{{16}})/({ID_PATTERN.pattern})\.([0-9a-f]{{16}})")
_MISSING: Final = "missing"
_FOREIGN: Final = "that of another store"
_OUTDATED: Final = "outdated"

Given = TypeVar("Given")
Result = TypeVar("Result")
#: Is told the bytes or chunks that are done, and their total.
Progress = Callable[[int, int], None]


def no_progress(_done: int, _total: int) -> None:
    """Be the `Progress` of a caller that shows none."""


class Entry(NamedTuple):
    """A backup in the index, with the tags of its volume's name and of its line."""

    id: str
    volume: str
    line: str
    #: The tag of the name under which it is stored, if its volume was renamed since.
    former: str = ""

    @property
    def folder(self) -> str:
        return self.former or self.volume

    @property
    def key(self) -> str:
        return f"{INDEX}/{self.folder}/{self.id}.{self.line}"


class Damaged(Refused):
    """An object is missing, changed, unreadable, or in the place of another."""

    def __init__(self, backend: Backend, key: str, problem: str) -> None:
        location, words = backend.location, backend.words
        step = f"see which backups it affects:  replctl backup check {words} --read-data"
        if key.startswith(f"{BACKUPS}/"):
            step = (
                f"if that stays so:  replctl backup prune {words} --delete {key.partition('/')[2]}"
            )
        elif key.startswith((DRAFTS, CONDEMNED)):
            step = f"when nothing else uses the store:  replctl backup prune {words} --alone"
        elif key in CONFIGS:
            step = (
                f"{CONFIG} and {CONFIG_COPY} are the same. Copy a sound one over it, from this "
                "store or from a copy of the store"
            )
        what = f"The store {location} is damaged."
        super().__init__(what, f"{key} is {problem}", step, code="BACKUP_DAMAGED")
        self.key = key
        self.problem = problem


def backend_at(location: str, credentials_file: Path | None = None) -> Backend:
    """Return the backend for a directory or `s3://BUCKET/PREFIX`, without a request to it."""
    if location.startswith("s3://"):
        from repl.backup.store import s3

        return s3.Bucket(location, s3.read_credentials(credentials_file))
    if not location or not location.isprintable() or "://" in location:
        why = "a store is a directory or s3://BUCKET/PREFIX"
        raise UsageError("The store's address is not valid.", why, "replctl backup init --help")
    return Directory(Path(location))


def require_empty(backend: Backend) -> None:
    """Raise Refused unless a new store can be made there."""
    if any(not key.startswith(f"{UNFINISHED}/") for key in backend.keys("")):
        raise _occupied(backend)


def _occupied(backend: Backend) -> Refused:
    return Refused(
        f"No store is made in {backend.location}.",
        "it is a store already" if any(map(backend.has, CONFIGS)) else "it is not empty",
        f"name an empty place, or see its backups:  replctl backup list {backend.location}",
        code="STORE_EXISTS",
    )


def read_config(backend: Backend, key: bytes | None) -> bytes:
    """Return the store's configuration, from an object that is sound. Raises ReplError."""
    found = _stored_configs(backend)
    sound = [each for each in found if store_config.is_sound(each, key)]
    if len(sound) == 2 and store_config.are_of_two_stores(*sound):
        sound.sort(key=lambda each: not _opens_a_backup(Store(backend, each, key)))
    if sound:
        return sound[0]
    for each in found:
        if corrected := store_config.with_one_bit_corrected(each, key):
            return corrected
    if found:
        raise _why_unusable(backend, found, key)
    if any(backend.keys(BACKUPS)):
        raise Damaged(backend, CONFIG, "missing")
    raise NoSuchThing(
        f"There is no store in {backend.location}.",
        f"it has no object named {CONFIG}",
        Advice(
            Step("check the address, and that its disk is mounted", "findmnt --real"),
            Step(
                "only if there never was one",
                f"replctl backup init {backend.location} --key-file KEY",
            ),
        ),
        code="NO_SUCH_STORE",
    )


def _stored_configs(backend: Backend) -> list[bytes]:
    """Return those of `config` and its copy that can be read. Raises ReplError if both fail."""
    found: list[bytes] = []
    errors: list[ReplError] = []
    for name in CONFIGS:
        try:
            config = backend.get(name)
        except ReplError as error:
            errors.append(error)
            continue
        if config is not None:
            found.append(config)
    if errors and not found:
        raise errors[0]
    return found


def _opens_a_backup(store: Store) -> bool:
    ids = (key.partition("/")[2] for key in store.records(BACKUPS))
    return any(store.manifests_of(ids))


def _why_unusable(backend: Backend, configs: list[bytes], key: bytes | None) -> ReplError:
    """Return the error for a store none of whose configurations is sound with this key."""
    errors: list[ReplError] = []
    for each in configs:
        try:
            Store(backend, each, key)
        except ReplError as error:
            errors.append(error)
    found = next((each for each in errors if each.code == "BACKUP_WRONG_KEY"), errors[0])
    is_confirmed = len(configs) == 2 and configs[0] == configs[1]
    if found.code == "BACKUP_WRONG_KEY" and key and not is_confirmed:
        # A changed id looks just like another key.
        found.why += f". Or else its {CONFIG} is damaged: no copy confirms that object"
        found.advice += f"if this is that key, put {CONFIG} back from a copy of the store"
    return found


class Store:
    """An open store. The constructor makes no request. Every method raises ReplError."""

    def __init__(self, backend: Backend, config: bytes, key: bytes | None) -> None:
        self.backend = backend
        self.location = backend.location
        self.threads = THREADS
        #: The bytes that `config` and its copy should have.
        self.config = config
        self._key = key
        #: By the tags of a line and of a former name. None until they are listed.
        #: What this node's catalogue knows of the volumes. The store may not have been told yet.
        self.known_fates: Sequence[Fate] = ()
        self._rename_marks: dict[tuple[str, str], set[RenameMark]] | None = None
        self._is_mark_void: dict[RenameMark, bool] = {}
        #: The volumes' names that are known, by their tags.
        self._names: dict[str, str] = {}
        line, _, mac = config.partition(b"\n")
        try:
            fields = json.loads(line)
            if fields["format"] not in (FORMAT_OF_0_3, FORMAT):
                raise Refused(
                    f"The store {self.location} cannot be read by this release.",
                    f"it has format {int(fields['format'])}, and this release knows {FORMAT}",
                    "use the release that made it, or a newer one:  replctl version",
                    code="STORE_FORMAT",
                )
            self._fields: dict[str, Any] = fields
            self.id: str = fields["id"]
            self.keys = Keys(key, bytes.fromhex(self.id))
            if fields["key_check"] != self.keys.check:
                needs_no_key = key is None and fields["encrypted"] is False
                if needs_no_key or store_config.is_sound_but_for_key_check(config, self.keys):
                    raise Damaged(self.backend, CONFIG, "changed")
                raise self._wrong_key(key, fields["encrypted"])
            self.chunk_bytes: int = fields["chunk_bytes"]
            self.page_names: int = fields["page_names"]
        except (ValueError, KeyError, TypeError, RecursionError) as error:
            raise Damaged(self.backend, CONFIG, "changed") from error
        if mac != self.keys.mac(CONFIG, line).hex().encode() + b"\n":
            raise Damaged(self.backend, CONFIG, "changed")

    @classmethod
    def open(cls, backend: Backend, key: bytes | None) -> Store:
        return cls(backend, read_config(backend, key), key)

    @classmethod
    def init(
        cls,
        backend: Backend,
        key: bytes | None,
        chunk_bytes: int = CHUNK_BYTES,
        page_names: int = PAGE_NAMES,
    ) -> Store:
        """Make a store in an empty place. Without a key it is not encrypted."""
        require_empty(backend)
        store_id = secrets.token_bytes(16)
        keys = Keys(key, store_id)
        fields = {
            "format": FORMAT_OF_0_3,  # until an operator knows that no such node is left
            "id": store_id.hex(),
            "encrypted": key is not None,
            "key_check": keys.check,
            "chunk_bytes": chunk_bytes,
            "page_names": page_names,
        }
        config = store_config.signed(fields, keys)
        # A repeated request may find its own first attempt.
        if not backend.create(CONFIG, config) and backend.get(CONFIG) != config:
            raise _occupied(backend)
        backend.put(CONFIG_COPY, config)
        backend.sync()
        return cls(backend, config, key)

    @property
    def admits_0_3(self) -> bool:
        return bool(self._fields["format"] == FORMAT_OF_0_3)

    def upgrade(self) -> None:
        """Give the store today's format."""
        self.reindex()
        self._fields["format"] = FORMAT
        self.config = store_config.signed(self._fields, self.keys)
        for name in CONFIGS:
            self.backend.put(name, self.config)
        self.backend.sync()

    def require_reachable(self) -> None:
        """Raise ReplError unless this very store answers."""
        failure = None
        for name in CONFIGS:
            try:
                if self._is_own_config(self.backend.get(name) or b""):
                    return
            except ReplError as error:
                failure = failure or error
        raise failure or ReplError(
            f"The store {self.location} cannot be used.",
            "it was there when the command began, and is now gone or replaced",
            "check that its disk is mounted:  findmnt --real",
            code="STORE_FAILED",
        )

    def _is_own_config(self, config: bytes) -> bool:
        """Return whether the object names this store. One of the two fields may be damaged."""
        return self.id.encode() in config or self.keys.check.encode() in config

    def config_problems(self) -> dict[str, str]:
        """Return what is wrong with `config` and with its copy, by their keys."""
        problems = {}
        for name in CONFIGS:
            try:
                stored = self.backend.get(name)
            except ReplError:
                problems[name] = "unreadable"
                continue
            if stored is None:
                problems[name] = _MISSING
            elif store_config.are_of_two_stores(stored, self.config):
                problems[name] = _FOREIGN
            elif not store_config.is_sound(stored, self._key):
                problems[name] = "changed"
            elif name == CONFIG:
                self.config = stored  # another command may have upgraded the store
            elif stored != self.config:
                problems[name] = _OUTDATED
        return problems

    def config_damage(self) -> list[Damaged]:
        """Return the damage to `config` and its copy. Older releases leave no current copy."""
        return [
            Damaged(self.backend, name, problem)
            for name, problem in self.config_problems().items()
            if name == CONFIG or problem not in (_MISSING, _OUTDATED)
        ]

    def repair_config(self) -> None:
        """Store `config` and its copy again where they are missing or damaged."""
        problems = self.config_problems()
        if not problems:
            return
        self.require_reachable()
        for name, problem in problems.items():
            if problem == _MISSING:
                self.backend.create(name, self.config)
            elif problem != _FOREIGN:  # that may be all that opens another store's backups
                self.backend.put(name, self.config)
        self.backend.sync()

    def _wrong_key(self, key: bytes | None, is_encrypted: bool) -> Refused:
        why = "the key is not this store's" if key else "it is encrypted, and no key is given"
        step = "use the key file that `replctl backup init` used, as --key-file or key_file"
        if not is_encrypted:
            why = "it is not encrypted. If you made it with a key, it has been replaced"
            step = "if you made it with --no-key, leave out --key-file"
        what = f"The store {self.location} cannot be opened."
        return Refused(what, why, step, code="BACKUP_WRONG_KEY")

    def map(self, work: Callable[[Given], Result], items: Iterable[Given]) -> Iterator[Result]:
        """Yield the results in order, from several threads. Only a few items are held at a time."""
        if self.threads == 1:
            yield from map(work, items)
            return
        pool, running = ThreadPoolExecutor(self.threads), deque[Future[Result]]()
        try:
            for item in items:
                running.append(pool.submit(work, item))
                if len(running) >= 2 * self.threads:
                    yield running.popleft().result()
            while running:
                yield running.popleft().result()
        finally:
            pool.shutdown(cancel_futures=True)

    # Any object.

    def read(self, key: str) -> bytes | None:
        """Return an object's content, or None if the store says that it has none.

        An object that fails twice while the store answers is damaged. An outage is no damage.
        """
        try:
            sealed = self.backend.get(key)
        except ReplError:
            self.require_reachable()
            try:
                sealed = self.backend.get(key)
            except ReplError as error:
                self.require_reachable()
                raise Damaged(self.backend, key, f"unreadable ({error.why})") from error
        if sealed is None:
            return None
        if (plain := self.keys.unseal(key, sealed)) is None:
            raise Damaged(self.backend, key, "changed")
        return plain

    def read_surely(self, key: str) -> bytes | None:
        """Like `read`, but believe that an object is gone only if a listing agrees."""
        if (plain := self.read(key)) is not None or self.is_gone(key):
            return plain
        if (plain := self.read(key)) is not None or self.is_gone(key):
            return plain
        raise Damaged(self.backend, key, "listed, but not returned")

    def is_gone(self, key: str) -> bool:
        """Return whether both a lookup and a listing lack an object."""
        if self.backend.has(key) or key in self.backend.keys(key.rpartition("/")[0]):
            return False
        self.require_reachable()
        return True

    def require_object(self, key: str) -> None:
        """Raise ReplError unless the store returns what it has just been given."""
        if self.read_surely(key) is None:
            raise self.has_dropped(key)

    def has_dropped(self, what: str) -> ReplError:
        return ReplError(
            f"The store {self.location} cannot be trusted.",
            f"it has acknowledged {what}, and does not return it",
            f"check its server or disk, and then:  replctl backup check {self.backend.words}",
            code="STORE_FAILED",
        )

    def holds(self, key: str, plain: bytes) -> bool:
        """Return whether an object can be read now, and has this content."""
        with contextlib.suppress(ReplError):
            sealed = self.backend.get(key)
            return sealed is not None and self.keys.unseal(key, sealed) == plain
        return False

    def note(self, key: str) -> dict[str, Any]:
        """Return a JSON object that can be made again. It is empty if it is missing or damaged."""
        with contextlib.suppress(Damaged, ValueError, TypeError):
            return dict(json.loads(self.read(key) or b"{}"))
        return {}

    def write_note(self, key: str, fields: dict[str, Any]) -> None:
        self.write(key, json.dumps(fields).encode())
        self.backend.sync()

    def write(self, key: str, plain: bytes) -> int:
        """Put an object, and return its size."""
        sealed = self.keys.seal(key, plain)
        self.backend.put(key, sealed)
        return len(sealed)

    def delete(self, keys: Iterable[str]) -> int:
        """Delete objects durably, and return their number."""
        count = sum(1 for _ in self.map(self.backend.delete, keys))
        self.backend.sync()
        return count

    # Chunks and pages.

    def chunk(self, name: bytes) -> bytes:
        return self._named(name, self.chunk_bytes)

    def page(self, name: bytes) -> list[bytes]:
        """Return the names of a page's chunks."""
        return names.split(self._named(name, self.page_names * names.NAME_BYTES))

    def _named(self, name: bytes, size_bytes: int) -> bytes:
        if name == names.ZEROES:
            return bytes(size_bytes)
        key = names.key_of(CHUNKS, name)
        if (plain := self.read_surely(key)) is None:
            raise Damaged(self.backend, key, "missing")
        if len(plain) != size_bytes or self.keys.digest(plain) != name[: names.DIGEST_BYTES]:
            raise Damaged(self.backend, key, "changed")
        return plain

    def count_chunks(self, size_bytes: int) -> int:
        return -(-size_bytes // self.chunk_bytes)

    def count_pages(self, size_bytes: int) -> int:
        return -(-self.count_chunks(size_bytes) // self.page_names)

    def flags(self, size_bytes: int, ranges: Iterable[tuple[int, int]]) -> bytearray:
        """Return a byte for each chunk of an image, which is 1 if a range touches the chunk."""
        flags = bytearray(self.count_chunks(size_bytes))
        for start, length in ranges:
            if length:
                first = start // self.chunk_bytes
                end = min(self.count_chunks(start + length), len(flags))
                flags[first:end] = b"\1" * (end - first)
        return flags

    def condemned(self) -> NameSet:
        """Return the names that a prune may delete at any time."""
        found = NameSet()
        for key in self.records(CONDEMNED):
            found.update(names.split(self.read_surely(key) or b""))
        return found

    def damaged(self) -> NameSet:
        """Return the names that a check has marked."""
        return NameSet(names.in_keys(self.backend.keys(DAMAGED)))

    # Manifests.

    def records(self, folder: str) -> list[str]:
        """Return the sorted keys of the manifests, the drafts or the lists of condemned names."""
        keys = self.backend.keys(folder)
        return sorted(key for key in keys if ID_PATTERN.fullmatch(key.partition("/")[2]))

    def manifest_at(self, key: str) -> Manifest | None:
        if (plain := self.read_surely(key)) is None:
            return None
        try:
            found = Manifest.decode(plain)
        except (ValueError, KeyError, TypeError) as error:
            raise Damaged(self.backend, key, "not a manifest") from error
        if len(found.pages) != self.count_pages(found.size_bytes) * names.NAME_BYTES:
            raise Damaged(self.backend, key, "not a manifest")
        return self._with_present_name(found)

    def manifest(self, backup_id: str) -> Manifest:
        if found := self.manifest_at(self.require_backup(backup_id)):
            return found
        raise self._no_such_backup(backup_id)

    def require_backup(self, backup_id: str) -> str:
        """Return the key of a backup's manifest, which may be damaged. Raises NoSuchThing."""
        if not ID_PATTERN.fullmatch(backup_id) or self.is_gone(f"{BACKUPS}/{backup_id}"):
            raise self._no_such_backup(backup_id)
        return f"{BACKUPS}/{backup_id}"

    def has_backup(self, backup_id: str) -> bool:
        return self.backend.has(f"{BACKUPS}/{backup_id}")

    def _no_such_backup(self, backup_id: str) -> NoSuchThing:
        return NoSuchThing(
            f"The store {self.location} has no backup {backup_id!r}.",
            "the id is mistyped, or the backup has been deleted",
            f"replctl backup list {self.backend.words}",
            code="NO_SUCH_BACKUP",
        )

    def manifests(
        self, on_damage: Callable[[Damaged], None], volume: str | None = None
    ) -> Iterator[Manifest]:
        """Yield all backups or a volume's, newest first, whether or not the index has them.

        A damaged manifest goes to `on_damage` instead, unless it is known to be another volume's.
        """
        found = self.manifests_of(self.backup_ids(volume), on_damage)
        return (each for each in found if volume in (None, each.volume))

    def backup_ids(self, volume: str | None = None) -> list[str]:
        """Return the ids of all backups, or of those that may be a volume's, newest first."""
        entries = self.index()
        tag = self._tag_of_name(volume or "")
        others = {each.id for each in entries if volume and each.volume != tag}
        listed = {key.partition("/")[2] for key in self.records(BACKUPS)}
        # The index is a second source, for a backup that a listing leaves out.
        listed.update(filter(self.has_backup, {each.id for each in entries} - listed - others))
        return sorted(listed - others, reverse=True)

    def manifests_of(
        self, ids: Iterable[str], on_damage: Callable[[Damaged], None] = lambda _: None
    ) -> Iterator[Manifest]:
        """Yield those of these backups that exist and can be read."""
        for each in ids:
            try:
                if found := self.manifest_at(f"{BACKUPS}/{each}"):
                    yield found
            except Damaged as damage:
                on_damage(damage)

    # The index. It finds one volume's backups without a request for those of the others.

    def tag(self, text: str) -> str:
        """Return what stands for a volume's name or a line in a path."""
        return self.keys.mac(INDEX, text.encode()).hex()[:16]

    def entry_of(self, backup: Manifest) -> Entry:
        return Entry(backup.id, self.tag(backup.volume), self.tag(backup.line))

    def index(self, volume: str | None = None) -> list[Entry]:
        """Return all entries or a volume's, newest first.

        Until `reindex`, it lacks what 0.3 has made, and has what 0.3 has deleted.
        """
        if volume is None:
            return sorted(map(self._renamed, self._stored_entries(INDEX)), reverse=True)
        tag = self._tag_of_name(volume)
        folders = {tag, *(each.former for each in self.rename_marks() if each.present == tag)}
        stored = (each for it in sorted(folders) for each in self._stored_entries(f"{INDEX}/{it}"))
        entries = map(self._renamed, stored)
        return sorted((each for each in entries if each.volume == tag), reverse=True)

    def _stored_entries(self, folder: str) -> list[Entry]:
        matches = filter(None, map(_ENTRY.fullmatch, self.backend.keys(folder)))
        return [Entry(each[2], each[1], each[3]) for each in matches]

    def index_of(self, volume: str) -> list[Entry]:
        """Return a volume's entries. If it has none, first index what 0.3 has made."""
        if not (entries := self.index(volume)):
            self.reindex()
        return entries or self.index(volume)

    def reindex(self) -> None:
        entries = self.index()
        listed = {key.partition("/")[2] for key in self.records(BACKUPS)}
        for each in self.manifests_of(sorted(listed - {each.id for each in entries})):
            self.backend.put(self.entry_of(each).key, b"")
        stale = [each for each in entries if each.id not in listed]
        # A backup has its entry before its manifest, and its draft until then.
        if stale and not self.records(DRAFTS):
            with contextlib.suppress(ReplError):
                self.delete(each.key for each in stale if not self.has_backup(each.id))

    def delete_backups(self, ids: Iterable[str], volume: str | None = None) -> None:
        """Delete manifests, and their entries. With `volume`, they are all that volume's."""
        if unwanted := set(ids):
            self.delete(f"{BACKUPS}/{each}" for each in sorted(unwanted))
            self.delete(each.key for each in self.index(volume) if each.id in unwanted)

    # Renamed volumes. The manifests and entries that this class returns have the present names.

    def rename_marks(self) -> list[RenameMark]:
        """Return the marks that the store had when it was first asked, and the assumed ones."""
        return sorted(each for marks in self._marks_by_origin().values() for each in marks)

    def assume_renames(self, marks: Iterable[RenameMark], name: str) -> None:
        """Apply these marks, which lead to `name`, whether or not the store has them."""
        self._tag_of_name(name)
        for each in marks:
            self._marks_by_origin().setdefault((each.line, each.former), set()).add(each)

    def renamed_to(self, volume: str, line: str | None = None) -> str:
        """Return the present name of the last volume that has given this one up, or "".

        line: if given, only the volume with this line counts.
        """
        former = self.tag(volume)
        marks = [
            each
            for each in self.rename_marks()
            if each.former == former and not each.through
            if line is None or each.line == self.tag(line)
        ]
        last = max(marks, key=lambda each: each.renamed_s, default=None)
        return "" if last is None or last.present == former else self._name_in(last)

    def _tag_of_name(self, name: str) -> str:
        """Return the tag of a volume's name, and remember that name for a mark that is damaged."""
        tag = self.tag(name)
        self._names[tag] = name
        return tag

    def _marks_by_origin(self) -> dict[tuple[str, str], set[RenameMark]]:
        if self._rename_marks is None:
            found: dict[tuple[str, str], set[RenameMark]] = {}
            for each in filter(None, map(RenameMark.parse, self.backend.keys(RENAMES))):
                found.setdefault((each.line, each.former), set()).add(each)
            self._rename_marks = found
        return self._rename_marks

    def _mark_for(self, stored: Entry) -> RenameMark | None:
        """Return the mark that gives a backup another name than it was stored with, if any."""
        marks = self._marks_by_origin().get((stored.line, stored.volume), ())
        for each in sorted(marks, key=lambda each: (each.renamed_s, each), reverse=True):
            if not each.through or (stored.id <= each.through and not self._is_void(each)):
                return None if each.present == stored.volume else each
        return None

    def _is_void(self, mark: RenameMark) -> bool:
        if mark not in self._is_mark_void:
            entries = self._stored_entries(f"{INDEX}/{mark.former}")
            later = (each for each in entries if each.line == mark.line and each.id > mark.through)
            self._is_mark_void[mark] = any(later)
        return self._is_mark_void[mark]

    def _name_in(self, mark: RenameMark) -> str:
        """Return the name to which a mark leads, or "" if the mark's content is damaged."""
        if mark.present not in self._names:
            name = str(self.note(mark.key).get("volume", ""))
            if self.tag(name) != mark.present:
                return ""
            self._names[mark.present] = name
        return self._names[mark.present]

    def _renamed(self, stored: Entry) -> Entry:
        mark = self._mark_for(stored)
        return stored if mark is None else Entry(stored.id, mark.present, stored.line, mark.former)

    def _with_present_name(self, backup: Manifest) -> Manifest:
        mark = self._mark_for(self.entry_of(backup))
        if mark is None:
            return backup
        return dataclasses.replace(backup, volume=self._name_in(mark) or backup.volume)
