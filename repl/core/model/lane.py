"""What the core and the lane tell each other (docs/internals/lane.md).

The lane is native code that carries ordinary requests. Before each run it gets a `Grant`, and after
it the core catches up from a `Journal`. The C code reads a grant's fields by their names.
"""

from __future__ import annotations

import enum
import math
from operator import itemgetter
from typing import NamedTuple, Protocol

from repl.core.model.differences import Span
from repl.core.model.io_limits import Allowance

#: (start, end, is_strict). `Grant` and `Blocks` say what strict means for their lists.
Range = tuple[int, int, bool]
#: The result of `Bitmap.view`.
BitmapView = tuple[dict[int, bytearray], int, int]
#: (number of its last frame, offset, length) of a write.
LogEntry = tuple[int, int, int]


class Decline(enum.Enum):
    """Why a request takes the Python path. The status shows these values."""

    OFF = "off"
    NOT_BUILT = "not_built"
    WRITEBACK = "writeback"
    NO_IO_URING = "no_io_uring"
    FORWARDING = "forwarding"
    IO_LIMIT = "io_limit"
    ROLE = "role"
    FROZEN = "frozen"
    RESTING = "resting"
    LEASE = "lease"
    DAMAGE = "damage"
    DIGEST = "digest"
    NO_XXHASH = "no_xxhash"
    GENERATION = "generation"
    MEMBER = "member"
    RESYNC = "resync"
    RESYNC_PACE = "resync_pace"
    GROWTH = "growth"
    INTENT_SLOTS = "intent_slots"
    SNAPSHOT = "snapshot"
    UNDO = "undo"
    DISK_FULL = "disk_full"
    DISK_ERROR = "disk_error"
    COMMAND = "command"
    SIZE = "size"
    PIN = "pin"
    LINK = "link"
    LIMIT = "limit"
    MEMORY = "memory"
    BACKLOG = "backlog"
    NEW_WRITER = "new_writer"
    CONTROL_FRAME = "control_frame"
    CLOSED = "closed"
    SLOW = "slow"
    RECALLED = "recalled"


class SyncBy(enum.IntEnum):
    """Who starts the next sync."""

    LANE = 0
    #: The core already wants one.
    CORE = 1
    #: The core does, when the lane asks. It has more to do at that sync, such as a round of pins.
    ON_REQUEST = 2


class Credit(NamedTuple):
    """What the send windows allow. The default limits nothing."""

    #: The payload that they take now.
    free_bytes: int = 1 << 50
    #: A write up to this size waits in the lane for more. A larger one goes to Python.
    waiting_bytes_max: int = 0
    #: The part of the windows that earlier deliveries have earned, and that may expire during the
    #: run. Once the run has delivered as much, each further byte makes the windows larger.
    aging_bytes: int = 1 << 50


class Conditions(NamedTuple):
    """What only the data path knows, and a grant depends on."""

    #: Why no write may pass the lane, or None.
    obstacle: Decline | None = None
    credit: Credit = Credit()
    #: Whether a plain fdatasync may be the next sync.
    may_sync: bool = True
    #: Frames of the core have yet to reach the disk's queue.
    has_waiting_frames: bool = False
    #: The operations in the disk's queue. A change is strict.
    on_disk: tuple[Range, ...] = ()
    #: These become the fields of the same names in the grant.
    wake_applied_seq: int = 0
    allowance: Allowance = Allowance()
    wait_s_max: float = math.inf
    #: The backing can punch holes that are aligned to this. 0 if the lane must punch none.
    hole_unit_bytes: int = 0
    #: The lane can read the replica's digest file.
    has_digest_file: bool = False


class LinkGrant(NamedTuple):
    """A connection over which the lane sends the clients' writes."""

    is_awaited: bool
    asks_for_receipts: bool
    waits_for_receipts: bool
    sent_seq: int
    acked_seq: int
    durable_seq: int
    received_seq: int
    sync_asked_seq: int
    #: The lane returns when a watermark reaches one of these. 0 stands for never.
    wake_acked_seq: int
    wake_durable_seq: int
    wake_received_seq: int


class WriteGrant(NamedTuple):
    """The permission to carry clients' writes and flushes."""

    #: The number of the last write.
    number: int
    credit: Credit
    #: None for a node that is sent nothing. The core marks the writes dirty for it afterwards.
    peer: LinkGrant | None
    extra: LinkGrant | None


class FrameGrant(NamedTuple):
    """The permission to apply, sync and acknowledge the primary's WRITE frames."""

    #: 0 for the peer's connection, and 1 for the extra node's.
    link: int
    #: The core still holds earlier frames back, so none may begin.
    must_wait: bool
    generation: int
    last_seq: int
    applied_seq: int
    durable_seq: int
    received_seq: int
    #: What the last sync covers, and what the primary has asked the lane to sync.
    sync_seq: int
    sync_wanted_seq: int
    #: The lane returns when it has applied this frame. 0 stands for never.
    wake_applied_seq: int


class TrimGrant(NamedTuple):
    """The trims that the lane carries like writes, if their regions have write intents."""

    unit_bytes: int
    bytes_max: int


class Blocks(NamedTuple):
    """The core's tables that decide whether a block may change. The lane only reads them."""

    hot: dict[int, int]
    coming: set[int]
    region_shift: int
    #: The blocks that the live delta has. None if no snapshot saves blocks.
    saved: BitmapView | None
    #: The number of the last save that has ended, and of the one that would be asked for now.
    last_save: int
    next_save: int
    #: A strict pin stops every write, and another one only a trim or a write of zeroes.
    pins: list[Range]
    trims: TrimGrant | None = None


class DigestGrant(NamedTuple):
    """The stored digests that the lane compares reads with. It only reads the two maps."""

    digests_id: int
    #: It changes after a batch is written, and before that covers a block. A cached table holds
    #: only under the serial under which its read began.
    serial: int
    size_bytes: int
    uncovered: BitmapView
    tabled: BitmapView
    #: Without the file, a read that needs a table goes to Python.
    has_file: bool
    #: A batch may be on its way into the file, so a table with a wrong checksum may only be torn.
    is_storing: bool


class SyncGrant(NamedTuple):
    """The syncs, which the core and the lane number together."""

    begun: int
    ended: int
    #: A client's write has ended since the last sync began.
    is_unsynced: bool
    by: SyncBy
    #: The core waits for the end of the running sync.
    wakes_core: bool


class Grant(NamedTuple):
    """All that the lane may do in one run."""

    now_s: float
    size_bytes: int
    #: The stored generation, which each frame carries.
    generation: int
    may_read: bool
    lease_ends_s: float
    writes: WriteGrant | None
    frames: FrameGrant | None
    blocks: Blocks | None
    syncs: SyncGrant
    #: Python works on these ranges. A write waits for all of them, and a read for strict ones.
    busy: list[Range]
    allowance: Allowance
    #: After this time in the lane, a request no longer waits there for Python or for credit.
    wait_s_max: float
    #: None if reads are not checked.
    digests: DigestGrant | None = None


class LinkNews(NamedTuple):
    """What has happened on the connection of a `LinkGrant`."""

    entries: list[LogEntry]
    #: When a frame last arrived, or 0.
    heard_s: float
    acked_seq: int
    durable_seq: int
    received_seq: int
    sync_asked_seq: int


class FrameNews(NamedTuple):
    """What has happened on the connection of a `FrameGrant`."""

    entries: list[LogEntry]
    heard_s: float
    applied_seq: int
    durable_seq: int
    received_seq: int
    sync_seq: int
    sync_wanted_seq: int
    #: The primary has been sent the three watermarks.
    is_acknowledged: bool


class Journal(NamedTuple):
    """What the lane has done in one run."""

    #: Its last reading of the clock that followed no pause.
    now_s: float
    reads: int
    #: The writes or frames that have begun, in order, and those that the local disk has ended.
    #: Here and below, a trim counts as a write.
    begun: list[Span]
    written: list[Span]
    #: How many of `written` had ended when the last sync of this run began.
    covered: int
    syncs_begun: int
    syncs_ended: int
    #: The fields of a `LinkNews` for the peer and for the extra node, and those of a `FrameNews`.
    links: tuple[tuple[object, ...] | None, tuple[object, ...] | None]
    frames: tuple[object, ...] | None
    #: The writes that wait for their intents, and for a save. The core prepares both.
    unmarked: list[Span]
    unsaved: list[Span]
    wants_sync: bool
    #: The clients' writes that have begun in the lane, and are still there.
    writes_in_flight: int
    #: The data of its replies, and the part of it that was compared with digests.
    read_bytes: int = 0
    checked_bytes: int = 0


def total_bytes(spans: list[Span]) -> int:
    """Return the sum of the lengths in one of a journal's lists."""
    total: int = sum(map(itemgetter(1), spans))
    return total


class Carrier(Protocol):
    """The clients' writes in the lane, as the core reaches them in the middle of a turn."""

    def spans(self) -> list[Span]:
        """Return their ranges."""

    def written_seq(self, sent_seq: int) -> int:
        """Return the peer's frame, at most this one, up to which all are in the local backing."""

    def written_number(self, number: int) -> int:
        """Return the write, at most this one, up to which all are in the local backing."""

    def local_waits(self) -> int:
        """Return how many of them wait for this node's own disks."""

    def recall(self) -> None:
        """Move all of them into the core's tables, through `LaneAccess.adopt`."""

    def recall_range(self, start: int, end: int) -> None:
        """Do so with those that overlap a range."""


class NoLane:
    """The `Carrier` of a volume whose requests all take the Python path."""

    def spans(self) -> list[Span]:
        return []

    def written_seq(self, sent_seq: int) -> int:
        return sent_seq

    def written_number(self, number: int) -> int:
        return number

    def local_waits(self) -> int:
        return 0

    def recall(self) -> None:
        """There is nothing to recall."""

    def recall_range(self, start: int, end: int) -> None:
        """There is nothing to recall."""
