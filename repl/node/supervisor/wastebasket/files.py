"""The files of kept replicas: putting them away, reading them, and bringing them back.

    STATE_DIR/wastebasket/ID/kept.json          the record, written first and removed last
    STATE_DIR/wastebasket/ID/volumes/NAME.meta  the metadata
    STATE_DIR/wastebasket/ID/ancestry.json      its link to a recent generation of the volume

The backing stays in place. The snapshots, digests and undo files stay in their directories, under
a name that no volume can have. Nothing here erases data. All functions block, raise OSError and
ReplError, and are safe to repeat after a crash.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import shutil
import stat
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from nbdserver.linux.shortage import is_shortage, retrying
from repl.cluster.catalogue.model import encoding
from repl.cluster.catalogue.model.encoding import Unreadable
from repl.cluster.catalogue.model.entries import PlacedReplica, VolumeEntry
from repl.cluster.catalogue.model.wastebasket import DiscardCause, Kept, Worth, worth_of
from repl.cluster.catalogue.recovery.kept_copies import History, KeptFacts
from repl.config import disk_marks, kinds
from repl.config.constants import NAME_PATTERN
from repl.core.model.outbox import Commit
from repl.core.model.record import VolumeRecord
from repl.core.model.retirement import Ancestry, as_new_volume, is_dispensable, whole_generations
from repl.core.model.snapshot_index import ANCHOR, BACKUP, IMAGE, Snapshot, SnapshotIndex
from repl.disk.delta.files import DiskFolder
from repl.disk.replica import errors, sharing
from repl.disk.replica.digests import digests_path
from repl.disk.replica.metadata import file as metafile
from repl.disk.replica.metadata.commit import OPENING_COMMIT, read_body
from repl.disk.replica.open import ReplicaFiles, adopt_replica, open_replica
from repl.disk.replica.renaming import ASIDE
from repl.disk.replica.results_file import ResultsFile
from repl.disk.replica.snapshots import directories
from repl.disk.replica.snapshots.records import read_index
from repl.disk.undo.file import folder_of as undo_folder_of
from repl.disk.undo.file import path_of as undo_path_of
from repl.disk.undo.file import versions_in
from repl.messages.errors import ReplError
from repl.system.boot import boot_id
from repl.system.files import exists, is_taken, replace_file

FORMAT_VERSION: Final = 1
RECORD_NAME: Final = "kept.json"
ANCESTRY_NAME: Final = "ancestry.json"
#: The mark on the folder of a replica whose erasure has begun.
ERASING: Final = ".erasing"
_FOLDER: Final = re.compile(r"[0-9a-f]{16}")
_REPLICA_FILE: Final = re.compile(r"(.+)\.([0-9a-f]{8})\.img")


@dataclass(frozen=True, slots=True)
class Item:
    """A kept replica, and what its files show."""

    kept: Kept
    #: None without readable metadata.
    record: VolumeRecord | None = None
    #: Those that an operator can see. None if their files cannot be read.
    snapshots: tuple[Snapshot, ...] | None = ()
    #: By the device number of each filesystem.
    used_bytes: Mapping[int, int] = field(default_factory=dict)
    ancestry: Ancestry | None = None
    #: Whether a shortage has kept its snapshots from being read.
    is_partly_read: bool = False
    #: `sharing.device_of` its backing file. `used_bytes` includes the blocks that it shares.
    sharing_device: int = 0
    #: The numbers of its undo versions, which no other replica has.
    undo_versions: tuple[int, ...] = ()
    index: SnapshotIndex = field(default_factory=SnapshotIndex)
    #: Whether another replica may have the only good copy of one of its blocks.
    has_damage: bool = False


def root_of(state_dir: str) -> str:
    return os.path.join(state_dir, "wastebasket")


def folder_of(state_dir: str, kept_id: int) -> str:
    """Return the folder of a kept replica. `open_replica` takes it as a state directory."""
    return os.path.join(root_of(state_dir), f"{kept_id:016x}")


def alias_of(kept: Kept) -> str:
    """Return what stands for the volume's name in the names of the files that stay in place."""
    return f".kept-{kept.id:016x}"


def areas_of(state_dir: str, kept: Kept) -> list[str]:
    """Return the directories of a kept replica's snapshots."""
    return areas_named(state_dir, _snapshot_dir(kept.settings), alias_of(kept))


def _snapshot_dir(settings: Mapping[str, Any]) -> str:
    return str(settings.get("snapshot_dir") or "")


def areas_named(state_dir: str, snapshot_dir: str, name: str, node: str = "") -> list[str]:
    """Return the snapshots' directories of a name, also those outside the `snapshot_dir`."""
    prefix = f"{name}@{node}@" if node else f"{name}@"
    return [
        os.path.join(folder, entry)
        for folder in directories.all_paths(state_dir, name, snapshot_dir)
        for entry in _names_in(folder)
        if entry.startswith(prefix)
    ]


def _names_in(folder: str) -> list[str]:
    try:
        return sorted(os.listdir(folder))
    except FileNotFoundError:
        return []


def rename(old: str, new: str) -> None:
    """Rename a file or a directory durably, unless that has happened already."""
    if is_taken(old) and old != new:
        os.rename(old, new)
    if is_taken(new):
        for folder in filter(exists, dict.fromkeys(map(os.path.dirname, (new, old)))):
            metafile.sync_dir(folder)


def read_record(state_dir: str, name: str) -> VolumeRecord | None:
    """Return the record in a volume's metadata; None if there is no such file."""
    try:
        file = metafile.open_for_reading(metafile.metadata_path(state_dir, name))
    except FileNotFoundError:
        return None
    with contextlib.closing(file):
        return read_body(file, name).facts


def open_identified(state_dir: str, name: str, backing: str) -> ReplicaFiles:
    """Open a replica that exists, and thereby check that its metadata describes this backing."""
    if not exists(metafile.metadata_path(state_dir, name)):
        raise errors.corrupt_metadata(name, state_dir, "it is missing")
    return open_replica(state_dir, name, 0, backing, (), _random_id)


def _random_id() -> int:
    return secrets.randbits(63) or 1


# Putting away.


def put_away(state_dir: str, node: str, held: VolumeEntry, entry: VolumeEntry) -> None:
    """Move a stopped replica into the wastebasket. A file without metadata is left for a scan.

    held: the entry by which it has run. entry: the one that deletes or retires it.
    """
    name, replica = held.name, held.replica_on(node)
    assert replica is not None
    folder, cause, worth, counter = (
        folder_of(state_dir, replica.id),
        DiscardCause.FOUND,
        Worth.UNKNOWN,
        0,
    )
    paths = metafile.metadata_path(state_dir, name), metafile.metadata_path(folder, name)
    if exists(paths[1]) and not exists(paths[0]):
        rename(*paths)  # a crash may have come before its sync
        return
    size_bytes = held.size_bytes
    with contextlib.suppress(ReplError):  # unreadable metadata identifies nothing
        record = read_record(state_dir, name)
        if record is None:
            return
        is_superseded = bool(entry.volume_id) and record.volume_id not in (0, entry.volume_id)
        # A restore gives the entry a new volume id. A replica that it had given up may still exist.
        has_returned = record.volume_id == held.volume_id and exists(replica.backing)
        if is_superseded and not has_returned:
            return
        is_member = entry.is_deleted and replica in entry.placed
        final = entry.deletion.generation if entry.deletion else 0
        cause = DiscardCause.DELETED if is_member else DiscardCause.RETIRED
        worth = worth_of(whole_generations(record, boot_id()), final, is_retired=not is_member)
        if is_superseded and worth is Worth.OLDER:  # it may well be newer than the backup
            worth = Worth.UNKNOWN
        # Either entry alone may be from before the end of the creation.
        if is_member and held.is_unfilled and entry.deletion and entry.deletion.was_unfilled:
            worth = Worth.INCOMPLETE
        size_bytes, counter = record.size_bytes, record.lineage[0].counter if record.lineage else 0
    kept = Kept(
        replica.id,
        held.id,
        name,
        cause,
        worth,
        replica.backing,
        size_bytes,
        replica.is_device,
        int(time.time()),
        counter,
        held.filesystem,
        held.settings,
        entry.pvc,
    )
    _store(state_dir, kept)
    move_files(state_dir, node, kept.settings, name, alias_of(kept))
    rename(*paths)


def _store(state_dir: str, kept: Kept) -> None:
    folder = folder_of(state_dir, kept.id)
    for each in (root_of(state_dir), folder, metafile.volumes_dir(folder)):
        os.makedirs(each, 0o700, exist_ok=True)
        metafile.sync_dir(os.path.dirname(each))
    replace_file(Path(folder, RECORD_NAME), encoding.encode(kept, FORMAT_VERSION).encode(), 0o600)


def store_ancestry(state_dir: str, kept: Kept, ancestry: Ancestry) -> None:
    """Replace a kept replica's link to its volume."""
    path = Path(folder_of(state_dir, kept.id), ANCESTRY_NAME)
    replace_file(path, encoding.encode(ancestry, FORMAT_VERSION).encode(), 0o600)


def move_files(state_dir: str, node: str, settings: Mapping[str, Any], old: str, new: str) -> None:
    """Rename the snapshots, the digests and the undo files."""
    for area in areas_named(state_dir, _snapshot_dir(settings), old, node):
        folder, name = os.path.split(area)
        rename(area, os.path.join(folder, new + name.removeprefix(old)))
    rename(directories.path_of(state_dir, old), directories.path_of(state_dir, new))
    rename(digests_path(state_dir, old), digests_path(state_dir, new))
    source, target = undo_folder_of(state_dir, old), undo_folder_of(state_dir, new)
    if is_taken(source) and is_taken(target):  # an earlier volume has left it
        rename(target, metafile.retired_path(target))
    rename(source, target)


def set_aside(state_dir: str, node: str, settings: Mapping[str, Any], name: str) -> str:
    """Give the files of a removed volume a name that no volume can have, and return it.

    The next volume of its name would delete its snapshots. A volume with its backing takes it over.
    """
    alias = f"{name}{ASIDE}{secrets.token_hex(4)}"
    move_files(state_dir, node, settings, name, alias)
    rename(metafile.metadata_path(state_dir, name), metafile.metadata_path(state_dir, alias))
    return alias


# Reading.


def read_kept(folder: str) -> Kept | None:
    """Return the record in a folder; None if it is missing, damaged, or of a later release."""
    with contextlib.suppress(FileNotFoundError, Unreadable):
        text = Path(folder, RECORD_NAME).read_bytes().decode("latin-1")
        kept = encoding.decode(Kept, text, FORMAT_VERSION)
        return kept if NAME_PATTERN.fullmatch(kept.name) else None
    return None


def _read_ancestry(state_dir: str, kept: Kept) -> Ancestry | None:
    path = Path(folder_of(state_dir, kept.id), ANCESTRY_NAME)
    with contextlib.suppress(OSError, Unreadable):  # without it, a proof only covers less
        text = retrying(path.read_bytes, is_brief=True).decode("latin-1")
        return encoding.decode(Ancestry, text, FORMAT_VERSION)
    return None


def read_item(state_dir: str, kept: Kept) -> Item:
    """Read a kept replica's metadata, and measure its files."""
    record, snapshots = None, None
    with contextlib.suppress(ReplError):
        record = read_record(folder_of(state_dir, kept.id), kept.name)
    areas, area_id = areas_of(state_dir, kept), record.snapshots_id if record else 0
    is_partly_read = False
    index = SnapshotIndex()
    for area in (each for each in areas if each.endswith(f"@{area_id:016x}")):
        try:
            index = read_index(DiskFolder(area), area_id)
            listed = index.snapshots
            snapshots = tuple(each for each in listed if each.kind not in (ANCHOR, BACKUP, IMAGE))
        except OSError as error:
            is_partly_read = is_shortage(error)
    used_bytes: dict[int, int] = {}
    undo_folder = undo_folder_of(state_dir, alias_of(kept))
    undo_versions = versions_in(undo_folder)
    paths = [os.path.join(area, name) for area in areas for name in _names_in(area)]
    paths += [undo_path_of(undo_folder, *each) for each in undo_versions.items()]
    for path in (kept.backing, *paths):
        with contextlib.suppress(OSError):
            if stat.S_ISREG((found := os.stat(path)).st_mode):
                used_bytes[found.st_dev] = used_bytes.get(found.st_dev, 0) + found.st_blocks * 512
    if not os.path.exists(kept.backing):  # `read_all` corrects a wrong result
        kept = replace(kept, worth=Worth.MISSING)
    ancestry = _read_ancestry(state_dir, kept)
    item = Item(kept, record, snapshots if area_id else (), used_bytes, ancestry, is_partly_read)
    has_damage = record is not None and _has_damage(state_dir, record)
    item = replace(item, undo_versions=tuple(undo_versions), index=index, has_damage=has_damage)
    return _with_sharing(item)


def _has_damage(state_dir: str, record: VolumeRecord) -> bool:
    results, _why_unusable = ResultsFile(state_dir, record.node_id).load()
    return bool(record.condemned) or results.casts_doubt_on(record.node_id)


def _with_sharing(item: Item) -> Item:
    if item.kept.is_device or item.kept.worth is Worth.MISSING:
        return item
    return replace(item, sharing_device=sharing.device_of(os.path.dirname(item.kept.backing)))


def history_of(record: VolumeRecord, snapshots: Iterable[int]) -> History | None:
    """Summarize a stopped replica's lineage. Return None if the replica is no whole image."""
    whole = whole_generations(record, boot_id())
    if whole is None:
        return None
    generations = tuple(each.id for each in record.lineage)
    return History(
        node_id=record.node_id,
        generations=generations,
        whole=whole,
        sufficient=tuple(each for each in generations if is_dispensable(record, (each,))),
        members=record.generation.members,
        snapshots=tuple(snapshots),
        volume_id=record.volume_id,
    )


def facts_of(item: Item) -> KeptFacts:
    """Return a kept replica with its lineage, as another node needs it to rank the copies."""
    kept = replace(item.kept, settings={})
    mark = os.path.join(os.path.dirname(kept.backing), disk_marks.MARK_NAME)
    is_erased = os.path.exists(mark) and not exists(kept.backing)
    facts = KeptFacts(
        kept,
        is_erased=is_erased,
        has_undo_versions=bool(item.undo_versions),
        has_unreadable_snapshots=item.snapshots is None,
    )
    if item.record is None or kept.cause is DiscardCause.FOUND:
        return facts
    history = history_of(item.record, (each.id for each in item.snapshots or ()))
    if history is None:  # a half copy is of no use, even if its disk comes back
        return replace(facts, kept=replace(kept, worth=Worth.INCOMPLETE), is_erased=False)
    history = replace(
        history,
        doubted_snapshots=item.index.doubted,
        deleted_snapshots=item.index.deleted,
        has_damage=item.has_damage,
    )
    return replace(facts, history=history)


def read_all(state_dir: str, known: Mapping[int, Item]) -> dict[int, Item]:
    """Return the wastebasket's items. A `known` item is read again if it may be out of date."""
    items = {}
    for name in filter(_FOLDER.fullmatch, _names_in(root_of(state_dir))):
        old = known.get(int(name, 16))
        if old and _is_current(old):
            items[old.kept.id] = old
        elif (kept := read_kept(os.path.join(root_of(state_dir), name))) is not None:
            items[kept.id] = read_item(state_dir, kept)
    return items


def _is_current(item: Item) -> bool:
    """Return whether an item was read in full, and its disk has neither come nor gone since."""
    is_missing = item.kept.worth is Worth.MISSING
    return not item.is_partly_read and os.path.exists(item.kept.backing) != is_missing


def find_strays(
    directories: Iterable[str],
    former: Mapping[str, tuple[VolumeEntry, PlacedReplica]],
    used: Iterable[str],
) -> list[Item]:
    """Return the replicas' files that are none of those `used`.

    former: by path, the replicas that this node has had and that the catalogue still names.
    """
    items, used = [], set(map(os.path.realpath, used))
    paths = []
    for directory in directories:
        with contextlib.suppress(OSError):  # a dead disk has a finding of its own
            paths += [os.path.join(directory, name) for name in _names_in(directory)]
    paths += [path for path, (_entry, replica) in former.items() if replica.is_imported]
    for path in dict.fromkeys(paths):
        match = _REPLICA_FILE.fullmatch(os.path.basename(path))
        if path in former:
            entry, replica = former[path]
            ids = replica.id, entry.id, entry.name
        elif match and NAME_PATTERN.fullmatch(match[1]):
            ids = int(match[2], 16), int(match[2], 16), match[1]
        else:
            continue
        with contextlib.suppress(OSError):
            found = os.lstat(path)
            if stat.S_ISREG(found.st_mode) and os.path.realpath(path) not in used:
                size_bytes = found.st_size - found.st_size % kinds.BLOCK_BYTES
                worth = Worth.UNKNOWN if size_bytes >= kinds.SIZE_BYTES_MIN else Worth.INCOMPLETE
                kept = Kept(
                    *ids, DiscardCause.FOUND, worth, path, size_bytes, False, int(found.st_mtime)
                )
                item = Item(kept, used_bytes={found.st_dev: found.st_blocks * 512})
                items.append(_with_sharing(item))
    return items


# Bringing back.


def prepare(state_dir: str, kept: Kept) -> None:
    """Check that a kept replica opens. Give a file without usable metadata new metadata."""
    folder = folder_of(state_dir, kept.id)
    if kept.cause is not DiscardCause.FOUND:
        open_identified(folder, kept.name, kept.backing).close()
        return
    _store(state_dir, kept)
    if exists(path := metafile.metadata_path(folder, kept.name)):
        rename(path, metafile.retired_path(path))
    size_bytes = kept.size_bytes
    adopt_replica(
        folder, kept.name, size_bytes, kept.backing, (), _random_id, discard=False
    ).close()


def bring_back(state_dir: str, node: str, kept_id: int, entry: VolumeEntry) -> bool:
    """Make a kept replica the first replica of a new volume. Return False if none is kept."""
    folder, replica = folder_of(state_dir, kept_id), entry.replica_on(node)
    if replica is None or (kept := read_kept(folder)) is None:
        return False
    old, new = (
        metafile.metadata_path(folder, kept.name),
        metafile.metadata_path(state_dir, entry.name),
    )
    if exists(old):
        if not exists(replica.backing):
            os.stat(kept.backing)  # its disk may not be mounted
        rename(kept.backing, replica.backing)
        if exists(new):  # a volume of the files has left it
            set_aside(state_dir, node, kept.settings, entry.name)
        move_files(state_dir, node, kept.settings, alias_of(kept), entry.name)
        _give_identity(folder, kept.name, replica.backing, entry)
        metafile.make_volumes_dir(state_dir)
    rename(old, new)
    shutil.rmtree(folder)
    return True


def _give_identity(folder: str, name: str, backing: str, entry: VolumeEntry) -> None:
    if (record := read_record(folder, name)) is not None and record.volume_id == entry.volume_id:
        return
    with contextlib.closing(open_identified(folder, name, backing)) as opened:
        may_follow = entry.provenance is None or not entry.provenance.is_second_copy
        record = as_new_volume(
            opened.record, entry.volume_id, _random_id(), int(time.time()), may_follow=may_follow
        )
        opened.metadata.set_volume(entry.name)
        opened.commit(Commit(OPENING_COMMIT, record), idle=record.clean)
