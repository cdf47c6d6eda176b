"""The effects that one turn of the core asks its engine to carry out.

The ordering law is *commit → disk ∥ send → reply*: metadata is durable first, then the local write
and the send to the peer run in parallel, and the client's reply comes last. The core keeps this
order by not emitting an effect until the commit that it depends on is durable. For example, a write
to a cold extent appears under `disk` and `send` only after `metadata_done`.

The engine can therefore carry out the fields in the order of `Outbox.__init__`, run the commit in a
thread, and start the next turn meanwhile. At most one commit runs at a time.

The core handles only offsets and lengths. Payloads stay in the engine's buffers, keyed by `Op`.
"""

from __future__ import annotations

import enum
from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import NamedTuple

from repl.core.model.differences import Differences
from repl.core.model.failover import FailoverMessage
from repl.core.model.fitness import Probe
from repl.core.model.growth import GrowthJob
from repl.core.model.holder import Dismissal
from repl.core.model.pins import PinTable
from repl.core.model.record import VolumeRecord
from repl.core.model.snapshot_jobs import SnapshotJob
from repl.core.model.states import Ending
from repl.core.model.undo import KeepVersion
from repl.core.model.verdict import Verdict
from repl.core.model.verify_jobs import VerifyJob
from repl.core.wire import Type
from repl.messages.events import Note

#: Identifies a client request or a received frame while it is in flight. Opaque to the core.
Op = Hashable


class MapName(enum.Enum):
    """The bitmap that a page belongs to. `REMAINING` is the resync bitmap.

    There is one `DIRTY` bitmap for each peer, so its pages also carry the peer's name.
    """

    INTENTS = "intents"
    REMAINING = "remaining"
    DIRTY = "dirty"
    CHANGED = "changed"
    UNCOVERED = "uncovered"
    TABLED = "tabled"


class MapPage(NamedTuple):
    """The contents of one bitmap page at the time the commit was built."""

    map: MapName
    peer: str  # "" unless map is DIRTY
    page_no: int
    bits: bytes


@dataclass(slots=True)
class Commit:
    """One metadata transaction, in three steps that become durable in order.

    1. The `pages` of every bitmap but that of the intents.
    2. The superblock, if `record` or `pins` is given, with a new epoch for each `emptied` bitmap.
    3. The `pages` of the intent bitmap.

    A step with nothing to write is skipped, so a commit that only sets intents costs one sync.
    """

    number: int
    record: VolumeRecord | None = None
    pages: list[MapPage] = field(default_factory=list)
    #: (bitmap, peer) for each bitmap whose earlier pages must read as zero after this commit.
    emptied: list[tuple[MapName, str]] = field(default_factory=list)
    #: The blocks that are pinned after this commit; None if they stay as they are.
    pins: PinTable | None = None


#: (chunk, offset, length, digest, peer): blocks to read for a resync. The engine reports
#: `chunk_read(...)`. A process never reuses a chunk number, so a late result cannot be mistaken for
#: that of another chunk.
CopyJob = tuple[int, int, int, bool, str]


class WriteKind(enum.IntEnum):
    """What a client write does. Trimmed and zeroed ranges both read as zeroes on every node."""

    WRITE = 0
    ZERO = 1
    TRIM = 2
    #: Only in a `DiskJob`: change nothing, and tell `disk_surveyed` where the range has data.
    SURVEY = 3
    #: Only in a `DiskJob`: change nothing, and call `disk_has_room` once the range can be written.
    PROBE = 4


# Each write makes these jobs, and a frozen class is slow to create.


@dataclass(slots=True, eq=False)
class DiskJob:
    """A client's write or zeroing for the local disk. The engine reports `disk_done(op)`."""

    op: Op
    kind: WriteKind
    offset: int
    length: int


@dataclass(slots=True, eq=False)
class ApplyJob:
    """A received frame, to be applied in list order.

    The engine reports `applied(peer, seq)`, or `compared(...)` for a DIGEST frame.
    """

    peer: str
    kind: Type
    seq: int
    offset: int
    length: int
    flags: int
    payload: object


@dataclass(slots=True, eq=False)
class SendJob:
    """A frame for a peer.

    `source` is the payload's bytes, None, or the `Op` (or chunk number) whose bytes at `offset` are
    the payload.
    """

    kind: Type
    seq: int
    offset: int
    length: int
    generation: int
    flags: int
    source: object


class Outbox:
    """The effects of one turn. Each has a field of its own, and an empty one requests nothing.

    This is not a dataclass: one is created in most turns, and default factories are slower.
    """

    __slots__ = (
        "abandon_clients",
        "answers",
        "apply",
        "changed",
        "closed",
        "commit",
        "copies",
        "cut_device_off",
        "disk",
        "dismissal",
        "drop",
        "forget",
        "growth",
        "keep",
        "messages",
        "notes",
        "probe",
        "reads",
        "rejected",
        "replies",
        "resized",
        "send",
        "snapshots",
        "sync",
        "undo_damage",
        "verify",
        "wake_s",
    )

    def __init__(self) -> None:
        #: The replica has a new stored size.
        self.resized = False
        #: Messages for the supervisor. None while there is none, which saves a list in each turn.
        self.messages: list[FailoverMessage] | None = None
        #: The jobs of a verify or a repair. None while there is none, like `messages`.
        self.verify: list[VerifyJob] | None = None
        #: The jobs of snapshots. None while there is none.
        self.snapshots: list[SnapshotJob] | None = None
        #: Keep the replica's content as an undo version, before this and any later commit.
        self.keep: KeepVersion | None = None
        #: Have a whole undo version name this damage, before this and any later commit.
        self.undo_damage: Differences = ()
        self.commit: Commit | None = None
        self.send: dict[str, list[SendJob]] = {}
        #: Replies go out before any disk work, which could block or fail.
        self.replies: list[Op] = []
        self.reads: list[Op] = []
        self.disk: list[DiskJob] = []
        self.apply: list[ApplyJob] = []
        self.copies: list[CopyJob] = []
        #: Number of a sync of the backing to start after all of the above; 0 for none.
        self.sync = 0
        #: Close every client connection without replying, so that the clients resend elsewhere.
        self.abandon_clients = False
        #: Requests of disconnected clients that were never carried out. Release their payloads.
        self.forget: list[Op] = []
        #: The holder whose connections are to be closed, while those of another one stay open.
        self.dismissal: Dismissal | None = None
        #: Writes that fail with EIO, by the partial-write rule. None while there is none.
        self.rejected: list[Op] | None = None
        #: Connections to close: (peer, reason, ending).
        self.drop: list[tuple[str, str, Ending]] = []
        #: Events and log messages. They only report, and no effect may depend on one.
        self.notes: list[Note] = []
        #: Force-detach the local device, because the supervisor that would do so is silent.
        self.cut_device_off = False
        #: Results of operators' commands: (command number, verdict).
        self.answers: list[tuple[int, Verdict]] = []
        #: The steps of a grow. None while there is none.
        self.growth: list[GrowthJob] | None = None
        #: A probe of the disks to start.
        self.probe: Probe | None = None
        #: Begin a turn after this time, which may be shorter than a tick; 0 for none.
        self.wake_s = 0.0
        #: The last commit of `Volume.close` is durable, so the process may end.
        self.closed = False
        #: The volume's status has changed. It is also published after an answer or a drop.
        self.changed = False

    def add_message(self, message: FailoverMessage) -> None:
        """Queue a message for the supervisor."""
        self.messages = [*(self.messages or ()), message]

    def add_rejected(self, op: Op) -> None:
        """Queue a write that has changed nothing, and gets an error."""
        self.rejected = [*(self.rejected or ()), op]

    def add_verify_job(self, job: VerifyJob) -> None:
        """Queue a job of a verify or a repair."""
        self.verify = [*(self.verify or ()), job]

    def add_snapshot_job(self, job: SnapshotJob) -> None:
        """Queue a job of snapshots."""
        self.snapshots = [*(self.snapshots or ()), job]

    def add_growth(self, job: GrowthJob) -> None:
        """Queue a step of a grow."""
        self.growth = [*(self.growth or ()), job]

    @property
    def empty(self) -> bool:
        """Whether the outbox requests nothing."""
        if self.send or self.disk or self.apply or self.reads or self.copies or self.replies:
            return False
        if self.sync or self.forget or self.abandon_clients or self.drop or self.answers:
            return False
        if self.notes or self.changed or self.wake_s or self.resized or self.cut_device_off:
            return False
        if self.rejected or self.messages or self.verify or self.snapshots or self.growth:
            return False
        if self.dismissal is not None or self.undo_damage:
            return False
        return self.commit is None and self.keep is None and self.probe is None and not self.closed
