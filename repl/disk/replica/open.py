"""Opening, creating and adopting a replica's files: its metadata file and its backing.

This module decides what happens when either one is missing or the two do not match (see
docs/internals/opening.md). The main rule: a backing is created only if the volume has no
metadata, or if its creation was interrupted. Otherwise an empty file on the mount point of an
unmounted filesystem would pass for a valid replica. Nothing is retried or overwritten, and every
refusal names the command to run.

A new volume is created in three steps. After a crash at any point, the next open completes them
without an operator:

1. Write metadata whose stamp has `creating` set and names the tag that the file will carry.
2. Create the file, tag it while it is empty, then set its size.
3. Write the metadata with the final stamp.

A clone's replica is created from a finished seed instead. `seed.py` has those steps.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace

from nbdserver.linux.shortage import is_shortage
from repl.config import backing_checks, kinds
from repl.config.backing_content import read_content
from repl.core.membership.peer_names import configure_peers
from repl.core.model.bitmap import Bitmap
from repl.core.model.outbox import Commit, MapName, MapPage
from repl.core.model.pins import PinTable, Trust
from repl.core.model.placement import Placement
from repl.core.model.record import Bitmaps, PeerRecord, VolumeRecord, block_shift_for
from repl.disk.replica import content_decision, errors, seed
from repl.disk.replica.backing import Backing
from repl.disk.replica.block_identity import attachment_of
from repl.disk.replica.content_decision import REFUSALS, Decision, Facts, Verdict
from repl.disk.replica.digests import FIRST_SERIAL
from repl.disk.replica.metadata import file as metafile
from repl.disk.replica.metadata.commit import OPENING_COMMIT, Loaded, Metadata
from repl.disk.replica.metadata.format import CHANGED_ID, PEER_SLOTS, Layout
from repl.disk.replica.renaming import other_owner, take_metadata
from repl.disk.replica.samples import Sampler
from repl.disk.replica.stamp import BackingKind, Stamp, difference
from repl.disk.replica.undo import UndoArea
from repl.disk.undo.file import State as UndoState
from repl.disk.undo.file import folder_of
from repl.messages.errors import ReplError
from repl.messages.settings import for_either_kind
from repl.messages.steps import Steps
from repl.system.files import is_taken

RandomId = Callable[[], int]

_CAUSES = (
    "it is another disk, another program wrote to it, the disk has damaged it, or only one of the "
    "backing and state_dir was restored from a backup"
)


@dataclass(slots=True)
class ReplicaFiles:
    """An open volume: both files are locked until `close`."""

    record: VolumeRecord
    maps: Bitmaps
    metadata: Metadata
    backing: Backing
    undo: UndoArea
    #: Messages about damage found in the metadata.
    reports: list[str]
    #: Risks that the operator should know of, as (event code, sentence).
    warnings: list[tuple[str, str]]
    #: What the samples and pins have shown of the backing. The core must be told.
    trust: Trust
    #: The blocks that they have shown to be damaged, with their right digests. Before the first
    #: commit, `rot_listing.list_damage` must store them.
    damaged: dict[int, bytes]
    _sampler: Sampler = field(repr=False)
    _file: metafile.DiskMetadataFile = field(repr=False)
    #: The metadata file for the size that `prepare_metadata` was last called with.
    _successor: tuple[int, metafile.DiskMetadataFile] | None = field(default=None, repr=False)
    #: All dirty bitmaps, including those of former peers, which the core does not get.
    _dirty: dict[str, Bitmap] = field(default_factory=dict, repr=False)

    def __post_init__(self) -> None:
        self._dirty = dict(self.maps.dirty)

    @property
    def metadata_path(self) -> str:
        """The metadata file's path."""
        return self._file.path

    @property
    def state_dir(self) -> str:
        return os.path.dirname(os.path.dirname(self.metadata_path))

    def commit(self, commit: Commit, idle: bool = False) -> PinTable:
        """Make a commit durable, together with the samples of the backing that it needs. Blocks.

        Commits come one at a time and in order. `idle` promises that no write to the backing is
        in flight or waiting. Returns the stored pins. Raises OSError, or ReplError if the record
        does not fit.
        """
        if commit.record and commit.record.size_bytes != self.metadata.record.size_bytes:
            self._commit_new_size(commit, commit.record, idle)
        else:
            samples = self._sampler.samples_for(commit, idle=idle)
            self.metadata.carry_out(self.metadata.prepare(commit, samples))
        return self._sampler.pin_table

    def probe_metadata(self) -> None:
        """Try the metadata file's disk, between two commits. Blocks. Raises OSError."""
        self._file.pwrite(0, b"")  # it waits for a frozen filesystem
        self._file.sync()

    def exempt_from_samples(self, spans: list[tuple[int, int]]) -> None:
        """Let these ranges (offset, length) change without an intent, after the next commit."""
        self._sampler.exempt = spans

    def prepare_metadata(self, size_bytes: int) -> None:
        """Create the metadata file that a commit with this size needs. Blocks. Raises OSError."""
        self._drop_successor()
        layout = Layout.for_volume(size_bytes)
        reserved_bytes = layout.used_bytes(len(self._dirty.keys() | self.maps.dirty.keys()))
        self._successor = size_bytes, self._file.make_successor(layout.file_bytes, reserved_bytes)
        _make_room_for_changes(self._successor[1], size_bytes)

    def _commit_new_size(self, commit: Commit, record: VolumeRecord, idle: bool) -> None:
        """Write everything into the prepared metadata file, which then replaces the old one."""
        size_bytes = record.size_bytes
        assert self._successor is not None and self._successor[0] == size_bytes
        successor = self._successor[1]
        pages = list(commit.pages)
        for peer in record.peers:
            bitmap = self._dirty.get(peer.name)
            if bitmap is not None and (MapName.DIRTY, peer.name) not in commit.emptied:
                bitmap.resize(size_bytes, block_shift_for(size_bytes))
                pages += [
                    MapPage(MapName.DIRTY, peer.name, page_no, bitmap.page(page_no))
                    for page_no in bitmap.set_pages()
                ]
        self.backing.resize(size_bytes)
        self._sampler.on_resized()
        samples = self._sampler.samples_for(commit, idle=idle)
        prepared = self.metadata.prepare(replace(commit, pages=pages), samples)
        self.metadata.carry_out_in(successor, prepared)
        self._file.hand_over()
        self._file.close()
        self._file, self._successor = successor, None

    def _drop_successor(self) -> None:
        if self._successor is not None:
            self._successor[1].close()
            self._successor = None
            with contextlib.suppress(OSError):  # the next open removes it
                self._file.remove_successor()

    def close(self) -> None:
        """Close both files. No thread may be using them.

        This writes nothing. For a clean close, the caller must make the final commit first.
        """
        self._drop_successor()
        self.backing.close()
        self._file.close()


@dataclass(frozen=True, slots=True)
class _Request:
    """The arguments of `open_replica` or `adopt_replica`."""

    state_dir: str
    name: str
    #: The configured size, or 0.
    size_bytes: int
    backing_path: str
    peer_names: tuple[str, ...]
    random_id: RandomId
    placement: Placement = field(default_factory=Placement)

    @property
    def metadata_path(self) -> str:
        return metafile.metadata_path(self.state_dir, self.name)


def open_replica(
    state_dir: str,
    name: str,
    size_bytes: int,
    backing_path: str,
    peer_names: tuple[str, ...],
    random_id: RandomId,
    *,
    placement: Placement | None = None,
) -> ReplicaFiles:
    """Open the volume, or create it if neither its metadata nor its backing exists.

    A new replica is blank, unless a finished seed lies beside the backing's path.
    `size_bytes` is the configured size, or 0. It applies only to a volume without metadata.
    With three replicas, `placement` and the record decide which nodes get a dirty bitmap.
    `random_id` must return random numbers from 1 to 2**63-1. Raises Refused, PermissionRefused and
    ReplError with the codes BACKING_*, METADATA_* and PERMISSION.
    """
    request = _Request(state_dir, name, size_bytes, backing_path, tuple(peer_names), random_id)
    request = replace(request, placement=placement or Placement())
    _check_peer_count(name, request.peer_names)
    with _explained(request), contextlib.ExitStack() as undo:
        metafile.make_volumes_dir(state_dir)
        file = metafile.open_locked(request.metadata_path, name)
        former = ""
        if file is None:
            file = _create_from_seed(request)
        if file is None and is_taken(backing_path):
            # Report an unusable path first, so that the error never suggests an adoption that
            # would fail.
            _check_path(request)
            with contextlib.closing(Backing.open(backing_path, name)) as backing:
                former = take_metadata(state_dir, name, backing)
                if (file := metafile.open_locked(request.metadata_path, name)) is None:
                    raise _unknown(request, backing)
        if file is None:
            file = _create_metadata(request, _creating_stamp(request), known_zeroes=True)
        undo.callback(file.close)
        try:
            files = _open_with(request, file, undo)
        except ReplError as error:
            # The advice of these errors would replace the backing.
            is_mismatch = error.code in ("BACKING_FOREIGN", "BACKING_SIZE")
            if is_mismatch and (owner := other_owner(state_dir, name, backing_path)):
                raise errors.backing_of_other(name, backing_path, owner) from error
            raise
        if former:
            text = f"{name} has the backing of {former}, and has taken over its metadata"
            files.warnings.append(("VOLUME_RENAMED", text))
        undo.pop_all()
        return files


def adopt_replica(
    state_dir: str,
    name: str,
    size_bytes: int,
    backing_path: str,
    peer_names: tuple[str, ...],
    random_id: RandomId,
    *,
    discard: bool,
    placement: Placement | None = None,
    former: VolumeRecord | None = None,
) -> ReplicaFiles:
    """Give an existing backing new metadata and open it, for `replctl volume adopt`.

    With `discard`, the replica becomes fresh (it has no generation) and a resync will overwrite it.
    Existing metadata is renamed to NAME.meta.retired-<n>. A missing backing is created, as is
    needed after its filesystem was replaced. The snapshots of a `former` record stay, as suspect.

    Without `discard`, the volume must have no metadata or no generation yet. The caller creates the
    first generation.

    The volume must not be open. Raises like `open_replica`, and Refused (ADOPT_*).
    """
    if former is not None and former.snapshots_id:
        size_bytes = former.size_bytes  # the snapshots share blocks up to there
    request = _Request(state_dir, name, size_bytes, backing_path, tuple(peer_names), random_id)
    request = replace(request, placement=placement or Placement())
    _check_peer_count(name, request.peer_names)
    with _explained(request), contextlib.ExitStack() as undo:
        metafile.make_volumes_dir(state_dir)
        if owner := other_owner(state_dir, name, backing_path):
            owners_path = metafile.metadata_path(state_dir, owner)
            raise errors.adoption_of_other(name, backing_path, owner, owners_path)
        file = metafile.open_locked(request.metadata_path, name)
        if file is not None:
            undo.callback(file.close)
            if not discard:
                files = _open_with(request, file, undo)
                if not files.record.fresh:
                    raise errors.adopt_not_needed(name)
                undo.pop_all()
                return files
        if not is_taken(backing_path):
            if not discard:
                raise _missing(request)
            stamp = _creating_stamp(request)
        else:
            stamp = _adopt_backing(request, discard=discard)
        if file is not None:
            # Keep the old file open until the end: its lock keeps other processes out until the new
            # file exists.
            file.retire()
        file = _create_metadata(request, stamp, known_zeroes=False, former=former)
        with contextlib.ExitStack() as undo_new:
            undo_new.callback(file.close)
            files = _open_with(request, file, undo_new)
            undo_new.pop_all()
        found_bytes = backing_checks.size_of(backing_path) or 0
        is_larger = found_bytes > size_bytes > 0
        if not discard and is_larger and "BACKING_DRBD" not in dict(files.warnings):
            text = errors.larger_backing(
                name, backing_path, request.metadata_path, found_bytes, size_bytes
            )
            files.warnings.append(("BACKING_LARGER", text))
        return files


def _creating_stamp(request: _Request) -> Stamp:
    """Return the stamp for a file that is about to be created. Raises if it cannot be created."""
    _check_path(request)
    if not request.size_bytes:
        raise errors.no_size(request.name, request.backing_path, None)
    folder = os.path.dirname(request.backing_path) or "."
    if not os.access(folder, os.W_OK | os.X_OK):
        error = PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        raise errors.open_failure(request.backing_path, request.name, error)
    tag = f"{request.random_id():016x}"
    return Stamp(BackingKind.FILE, request.size_bytes, tag=tag, creating=True)


def _check_path(request: _Request) -> None:
    if (problem := backing_checks.path_problem(request.backing_path)) is not None:
        raise errors.unusable_path(request.name, request.backing_path, problem)


def _unknown(request: _Request, backing: Backing) -> ReplError:
    return errors.unknown_backing(
        request.name, backing.path, backing.kind, backing.size_bytes, request.size_bytes
    )


def _missing(request: _Request) -> ReplError:
    problem = backing_checks.path_problem(request.backing_path)
    return errors.missing_backing(request.name, request.backing_path, problem)


def _adopt_backing(request: _Request, *, discard: bool) -> Stamp:
    """Check and tag an existing backing, and return its stamp."""
    _check_path(request)
    backing = Backing.open(request.backing_path, request.name)
    try:
        if backing.size_bytes < request.size_bytes:
            raise errors.small_backing(
                request.name, backing.path, backing.kind, backing.size_bytes, request.size_bytes
            )
        size_bytes = request.size_bytes or _natural_size(request.name, backing)
        backing.limit_to(size_bytes)
        backing.forget_cached()
        if not discard:
            objection = read_content(backing.path).objection(request.name, size_bytes)
            if objection is not None:
                raise errors.not_adoptable(request.name, objection)
        backing.write_tag(f"{request.random_id():016x}")
        return backing.stamp()
    finally:
        backing.close()


def _natural_size(name: str, backing: Backing) -> int:
    """Return the size of a volume that has none configured: all whole blocks of its backing.

    On a former DRBD backing it is the size of DRBD's device.
    """
    found_bytes = backing.size_bytes
    with contextlib.suppress(OSError):  # a bad sector must not prevent a discard
        if (drbd := read_content(backing.path).drbd) is not None and drbd.device_bytes:
            found_bytes = drbd.device_bytes + -drbd.device_bytes % kinds.BLOCK_BYTES
    if found_bytes < kinds.SIZE_BYTES_MIN:
        raise errors.no_size(name, backing.path, found_bytes)
    return min(found_bytes - found_bytes % kinds.BLOCK_BYTES, kinds.SIZE_BYTES_MAX)


def _create_metadata(
    request: _Request, stamp: Stamp, *, known_zeroes: bool, former: VolumeRecord | None = None
) -> metafile.DiskMetadataFile:
    record = VolumeRecord(
        node_id=request.random_id(),
        size_bytes=stamp.size_bytes,
        known_zeroes=known_zeroes,
        peers=tuple(PeerRecord(peer) for peer in request.peer_names),
        size_is_open=not request.size_bytes,
    )
    if former is not None:
        record = record.inherit_snapshots(former)
    return _write_metadata(request, record, stamp, [])


def _create_from_seed(request: _Request) -> metafile.DiskMetadataFile | None:
    """Make a finished seed the backing, and return its new metadata. None without such a seed."""
    found = seed.install(request.state_dir, request.name, request.backing_path, request.size_bytes)
    if found is None:
        if not is_taken(request.backing_path):
            # A crash may have left a seed unfinished, or the volume may have outgrown it.
            seed.remove(request.state_dir, request.backing_path)
        return None
    record = VolumeRecord(
        node_id=request.random_id(),
        size_bytes=found.stamp.size_bytes,
        peers=tuple(PeerRecord(peer) for peer in request.peer_names),
        seed_id=found.snapshot_id,
    )
    if found.digests_id:
        record = record.with_digests(found.digests_id, FIRST_SERIAL)
    return _write_metadata(request, record, found.stamp, found.map_pages())


def _write_metadata(
    request: _Request, record: VolumeRecord, stamp: Stamp, pages: list[MapPage]
) -> metafile.DiskMetadataFile:
    layout = Layout.for_volume(stamp.size_bytes)
    return metafile.create_locked(
        request.metadata_path,
        request.name,
        layout.file_bytes,
        layout.used_bytes(len(request.peer_names)),
        lambda file: _fill(file, request.name, record, stamp, pages),
    )


def _fill(
    file: metafile.DiskMetadataFile,
    name: str,
    record: VolumeRecord,
    stamp: Stamp,
    pages: list[MapPage],
) -> None:
    metadata = Metadata.create(file, name, record, stamp)
    if pages:
        metadata.carry_out(metadata.prepare(Commit(OPENING_COMMIT, None, pages)))


def _open_with(
    request: _Request, file: metafile.DiskMetadataFile, undo: contextlib.ExitStack
) -> ReplicaFiles:
    """Load the metadata and open the matching backing. Registers its cleanup with `undo`."""
    name, path = request.name, request.backing_path
    try:
        loaded = Metadata.load(file, name, file.path)
    except OSError as error:
        if is_shortage(error):
            raise
        raise errors.corrupt_metadata(name, file.path, f"reading it failed: {error}") from error
    file.remove_successor()
    _make_room_for_changes(file, loaded.record.size_bytes)
    size_warnings = _size_warnings(request, loaded.record.size_bytes)
    request = replace(request, size_bytes=loaded.record.size_bytes)
    recorded = loaded.metadata.stamp
    if recorded.creating:
        backing = _finish_creation(request, loaded.metadata, undo)
    else:
        try:
            backing = Backing.open(path, name)
        except FileNotFoundError as error:
            raise _missing(request) from error
        undo.callback(backing.close)
    if backing.size_bytes < request.size_bytes:
        raise errors.shrunk_backing(
            name, path, backing.kind, backing.size_bytes, request.size_bytes
        )
    backing.limit_to(request.size_bytes)
    found = backing.stamp()
    if not recorded.creating:
        reason = difference(recorded, found)
        if reason:
            raise errors.foreign_backing(name, path, file.path, reason)
        # The identity matched. Refresh the stamp, because a reboot may have changed the device
        # number, or a restore the inode number.
        loaded.metadata.set_stamp(replace(found, tag=found.tag or recorded.tag))
    if loaded.record.unused_seed_id or (loaded.record.fresh and seed.is_ready(path)):
        seed.withdraw(path)
    warnings = _risks(request) + size_warnings
    sampler, trust, damaged = _check_content(request, loaded, backing, found, warnings)
    names = request.placement.marked_in(loaded.record) or request.peer_names
    record = configure_peers(loaded.record, loaded.maps, names, PEER_SLOTS)
    folder, trusted = folder_of(request.state_dir, name), not record.everything_suspect
    area = UndoArea(folder, backing, record.node_id, trusted=trusted)
    if trust is Trust.REFUTED:
        area.give_up(UndoState.DISK_ERROR, "the backing has changed")
    return ReplicaFiles(
        record,
        loaded.maps,
        loaded.metadata,
        backing,
        area,
        loaded.reports,
        warnings,
        trust,
        damaged,
        sampler,
        file,
    )


def _make_room_for_changes(file: metafile.DiskMetadataFile, size_bytes: int) -> None:
    """Extend a metadata file of an older format by the change map and the maps of the digests."""
    layout = Layout.for_volume(size_bytes)
    file.extend(layout.region(CHANGED_ID).offset, layout.file_bytes)


def _size_warnings(request: _Request, stored_bytes: int) -> list[tuple[str, str]]:
    """Return a warning if the configuration names another size than the stored one, which wins."""
    name, size_bytes = request.name, request.size_bytes
    if size_bytes in (0, stored_bytes):
        return []
    text = f"{name} has {stored_bytes} bytes, although its configured size is {size_bytes}; "
    if size_bytes < stored_bytes:
        advice: Steps = for_either_kind(
            "a volume never shrinks, and the catalogue takes the primary's size by itself",
            f"set volumes.{name}.size to {stored_bytes}",
        )
    else:
        advice = (
            "a replica that has missed a grow follows its primary by itself. "
            f"Otherwise, to grow it:  replctl volume grow {name} {size_bytes}"
        )
    return [("SIZE_DIFFERS", f"{text}{advice}")]


def _risks(request: _Request) -> list[tuple[str, str]]:
    found = (
        ("STORAGE_IN_RAM", backing_checks.ram_warning("the backing", request.backing_path)),
        ("STORAGE_IN_RAM", backing_checks.ram_warning("state_dir", request.state_dir)),
        ("BACKING_EXPOSED", backing_checks.udev_warning(request.backing_path)),
        ("BACKING_DRBD", _drbd_warning(request)),
    )
    return [(code, text) for code, text in found if text]


def _drbd_warning(request: _Request) -> str:
    """Return a warning if DRBD's metadata follows the volume on its backing; else ""."""
    if (backing_checks.size_of(request.backing_path) or 0) <= request.size_bytes:
        return ""
    try:
        return read_content(request.backing_path).drbd_warning(request.size_bytes)
    except OSError:
        return ""  # a bad sector outside the volume must not keep it closed


def _check_content(
    request: _Request,
    loaded: Loaded,
    backing: Backing,
    found: Stamp,
    warnings: list[tuple[str, str]],
) -> tuple[Sampler, Trust, dict[int, bytes]]:
    """Check the backing against its samples and pins. Raises Refused if it must not be opened.

    The last result is `ReplicaFiles.damaged`. `content_decision.py` has the rules.
    """
    path = request.backing_path
    sampler, facts = _gather_facts(request, loaded, backing, found)
    decision = content_decision.decide(facts)
    verdict = decision.verdict
    if verdict in REFUSALS:
        reason = _refusal_reason(decision, facts)
        raise errors.foreign_backing(request.name, path, request.metadata_path, reason)
    damaged = facts.sampled.damaged
    if verdict is Verdict.RESAMPLE:
        sampler.forget()
        # An operator may accept the replica as it is, and the digests may be of other content.
        loaded.record = loaded.record.with_digests(0, 0).with_condemned(())
    if verdict is Verdict.RESYNC:
        sampler.forget()
        damaged = {}
    if verdict in (Verdict.RESYNC, Verdict.COMPARE):
        text = f"{path} is compared with the peer in full, because {decision.clause}"
        warnings.append(("BACKING_DOUBTED", text))
    if verdict is Verdict.ACCEPT_UNVERIFIED:
        text = (
            f"{path} has no serial number, and the metadata has no samples of it yet: "
            "this start cannot check that it is the right disk"
        )
        warnings.append(("BACKING_UNVERIFIED", text))
    return sampler, decision.trust, damaged


def _gather_facts(
    request: _Request, loaded: Loaded, backing: Backing, found: Stamp
) -> tuple[Sampler, Facts]:
    """Read the sampled pieces and the pinned blocks of the backing. This writes nothing."""
    record = loaded.record
    stored = loaded.metadata.samples
    is_identified = bool(found.tag or found.serial)
    is_anonymous = found.kind is BackingKind.BLOCK and not is_identified
    attachment = attachment_of(request.backing_path) if is_anonymous else ""
    samples = replace(stored, attachment=attachment)
    sampler = Sampler(backing, samples, record, loaded.maps.intents, spread=not is_identified)
    comparison = sampler.compare()
    # A damaged block must not refute the backing, so the pins are checked without those.
    sampled = content_decision.set_damage_aside(comparison, record, is_identified=is_identified)
    is_marked = loaded.maps.intents.count > 0 and not stored.sealed
    pin_trust, pin_clause = sampler.pins.check(
        is_marked=is_marked, has_other_proof=comparison.proven, damaged=sampled.damaged
    )
    facts = Facts(
        record=record,
        stored=stored,
        sampled=sampled,
        pin_trust=pin_trust,
        pin_clause=pin_clause,
        has_pinned_data=sampler.pins.has_data,
        is_marked=is_marked,
        is_anonymous=is_anonymous,
        attachment=attachment,
        has_peers=bool(request.peer_names),
    )
    return sampler, facts


def _refusal_reason(decision: Decision, facts: Facts) -> str:
    """Return the words for one of the `REFUSALS`."""
    if decision.verdict is Verdict.REFUSE_CHANGED:
        changed = facts.sampled.comparison.changed
        return (
            f"{len(changed)} of {len(facts.stored.pieces)} sampled pieces differ from what "
            f"this node stored, the first at byte {min(changed)}: {_CAUSES}"
        )
    if decision.verdict is Verdict.REFUSE_REFUTED:
        return f"{decision.clause}: {_CAUSES}"
    if decision.verdict is Verdict.REFUSE_MOVED:
        return (
            "the device has no serial number, no sampled data identifies it after the crash, "
            f"and it is attached elsewhere ({facts.attachment}, not {facts.stored.attachment})"
        )
    assert decision.verdict is Verdict.REFUSE_UNCONFIRMED
    return f"the device has no serial number, no peer can confirm it, and {decision.clause}"


def _finish_creation(request: _Request, metadata: Metadata, undo: contextlib.ExitStack) -> Backing:
    """Create the backing file that the stamp describes, or resume an interrupted creation.

    An existing file is accepted if it carries the stamp's tag, or if it is empty and so holds
    nothing to lose. Any other file is refused as unknown.
    """
    name, path = request.name, request.backing_path
    tag = metadata.stamp.tag
    _check_path(request)
    try:
        backing = Backing.create(path, name)
    except FileExistsError:
        backing = Backing.open(path, name)
    undo.callback(backing.close)
    if backing.kind is not BackingKind.FILE:
        raise _unknown(request, backing)
    if backing.size_bytes != 0 and backing.stamp().tag != tag:
        raise _unknown(request, backing)
    backing.write_tag(tag)
    try:
        backing.set_size(request.size_bytes)
    except OSError as error:
        if is_shortage(error):
            raise  # the next open goes on from here
        # The file is ours and holds no data. Remove it and its metadata, so that the operator can
        # configure another size.
        os.unlink(path)
        os.unlink(request.metadata_path)
        raise errors.cannot_make(name, path, request.size_bytes, error) from error
    metafile.sync_dir(os.path.dirname(path))
    metadata.set_stamp(backing.stamp())
    record = metadata.record
    metadata.carry_out(metadata.prepare(Commit(OPENING_COMMIT, record)))
    return backing


def _check_peer_count(name: str, peer_names: tuple[str, ...]) -> None:
    if len(peer_names) > PEER_SLOTS:
        raise errors.too_many_peers(name, peer_names, PEER_SLOTS)


@contextlib.contextmanager
def _explained(request: _Request) -> Iterator[None]:
    """Convert any unhandled OSError into a ReplError with a cause and a next step."""
    try:
        yield
    except OSError as error:
        path = error.filename or request.metadata_path
        raise errors.open_failure(str(path), request.name, error) from error
