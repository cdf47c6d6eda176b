"""The work that snapshots ask of the data path, in `Outbox.snapshots`, and its results.

The **area** is the directory with one node's snapshots of a volume. The data path carries out the
jobs that change it one at a time and in their order. It reports each job with
`Snapshots.job_done`. The core passes data along, and never looks at it.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field

from repl.core.model.bitmap import Bitmap
from repl.core.model.coverage import Cover
from repl.core.model.differences import Differences
from repl.core.model.snapshot_index import Snapshot, SnapshotIndex

#: (offset, length).
Span = tuple[int, int]
#: Whole blocks for an open save, and the covers of those that are to be checked.
Addition = tuple[list[Span], tuple[Cover, ...]]


@dataclass(frozen=True, slots=True)
class Load:
    """Open the area. It must be at least as new as the volume record says."""

    serial: int
    length: int
    #: The backing may have lost data, which the snapshots share.
    is_doubted: bool


@dataclass(frozen=True, slots=True)
class Purge:
    """Fail all reads of the open area before any later write, and remove every area's files."""


@dataclass(frozen=True, slots=True)
class Cut:
    """Add a snapshot that equals the backing. The first one creates the area."""

    snapshot: Snapshot
    #: What has changed since the newest bookmark.
    changes: Bitmap


@dataclass(frozen=True, slots=True)
class Save:
    """Put the blocks of these spans into the live delta, durably, unless it has them."""

    writes: list[Span]
    #: Zeroing does not change a hole, so the holes in these need not be saved.
    zeroings: list[Span]
    #: A block that differs from its digest in these is saved as damaged.
    covers: tuple[Cover, ...] = ()
    #: It has no blocks of its own. The lane adds some while it runs.
    is_open: bool = False
    #: (offset, data) of good blocks that the backing could not take. They are saved first. The
    #: area deletes no snapshot for them, until a write is about to replace them.
    supplied: tuple[tuple[int, bytes], ...] = ()
    #: The offsets of supplied blocks that the area must no longer keep for such a write.
    withdrawn: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class Edit:
    """Change the snapshot index."""

    dropped: frozenset[int]
    doubted: frozenset[int]
    deleted: tuple[int, ...]
    renamed: tuple[tuple[int, str], ...]
    #: The snapshots that are no longer doubted.
    trusted: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class Suspect:
    """Mark every snapshot as suspect, also one that an earlier job is still adding."""


@dataclass(frozen=True, slots=True)
class Tidy:
    """Do one step of the background work, and keep the limit."""

    #: A write waits for free space under the backing.
    is_backing_full: bool
    #: If false, an unfinished fetch is discarded.
    is_fetching: bool


@dataclass(frozen=True, slots=True)
class Receive:
    """Store the payload of the peer's `Send`. The last one adds the snapshot."""

    snapshot: Snapshot
    base_id: int
    payload: bytes
    is_first: bool
    is_last: bool


@dataclass(frozen=True, slots=True)
class Send:
    """Read the next blocks, from `cursor` on, in which a snapshot may differ from another."""

    snapshot_id: int
    base_id: int
    cursor: int
    payload_bytes_max: int
    #: To check the blocks that are read from the backing.
    covers: tuple[Cover, ...] = ()


@dataclass(frozen=True, slots=True)
class Lend:
    """Read a range of a snapshot for the peer."""

    snapshot_id: int
    offset: int
    length: int
    #: As for `Send`.
    covers: tuple[Cover, ...] = ()


@dataclass(frozen=True, slots=True)
class Sum:
    """Hash the next blocks, from `cursor` on, in which a snapshot differs from another.

    The XOR of all steps' payloads depends only on the content of the two, except in `listed`.
    """

    snapshot_id: int
    base_id: int
    cursor: int
    #: The replicas may differ in these ranges, and so may their copies of the other snapshot. A
    #: saved block there counts even if it equals that snapshot's.
    listed: Differences = ()


@dataclass(frozen=True, slots=True)
class Check:
    """Compare the next saved blocks of all snapshots, from `cursor` on, with their checksums."""

    cursor: int


@dataclass(frozen=True, slots=True)
class Restore:
    """Read the next blocks in which a snapshot may differ from the backing, as `writes`."""

    snapshot_id: int
    cursor: int
    #: No write has more data than this.
    write_bytes_max: int


@dataclass(frozen=True, slots=True)
class Measure:
    """Count the bytes of all those blocks, into `SnapshotResult.count_bytes`."""

    snapshot_id: int
    #: Also read them, to find any damage.
    checks: bool = False


#: These only read, and may run beside the others.
Read = Send | Lend | Sum | Check | Restore | Measure
Work = Load | Purge | Cut | Save | Edit | Suspect | Tidy | Receive | Read


@dataclass(frozen=True, slots=True)
class SnapshotJob:
    number: int
    area_id: int
    work: Work
    #: The limit on the area's space. The oldest snapshots are given up to keep it.
    bytes_max: int
    #: The target of a rollback, or 0. It stays, and the limit does not apply meanwhile.
    pinned_id: int


@dataclass(frozen=True, slots=True)
class Holdings:
    """The durable state of the area after a job."""

    index: SnapshotIndex = field(default_factory=SnapshotIndex)
    used_bytes: int = 0
    #: How much more the area's filesystem has for it.
    free_bytes: int = 0
    #: The length of the live delta's log.
    length: int = 0
    #: Another `Tidy` has work at once.
    has_work: bool = False


@dataclass(frozen=True, slots=True)
class SnapshotResult:
    #: None if the job only reads, or if its error leaves the area unusable.
    holdings: Holdings | None = None
    error: str = ""
    is_damaged: bool = False
    #: The snapshots that the job has given up, each with the damage found, or "" for lack of room.
    given_up: tuple[tuple[Snapshot, str], ...] = ()
    #: The id of each snapshot in which the job has found damage, and what it is.
    damaged: tuple[tuple[int, str], ...] = ()
    payload: bytes = b""
    #: What a `Send` has read from the backing. With an error: what differs from its digests.
    unsaved: tuple[Span, ...] = ()
    #: (request, offset, length, whether it zeroes). The core submits each like a client's.
    writes: tuple[tuple[Hashable, int, int, bool], ...] = ()
    #: The blocks that a `Restore` leaves out, because an image has saved them as damaged.
    spoiled: tuple[Span, ...] = ()
    #: Where the next `Send`, `Sum`, `Check` or `Restore` goes on; None at the end.
    cursor: int | None = None
    count_bytes: int = 0
