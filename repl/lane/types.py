"""What the worker and the native lane exchange. The C code builds its tuples by position."""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

from repl.core.model.lane import Decline


class Kind(enum.IntEnum):
    """What can have a slot. The lane carries the first five, and some of the next two."""

    READ = 0
    WRITE = 1
    FLUSH = 2
    WRITE_FRAME = 3
    SYNC_FRAME = 4
    TRIM = 5
    ZERO_FRAME = 6
    ZEROES = 7
    #: A frame that leaves when all earlier ones have begun, and one that leaves at once.
    ORDERED_FRAME = 8
    URGENT_FRAME = 9


class Speaks(enum.IntEnum):
    """The protocol of a stream: NBD with one of its three reply styles, or the peer protocol."""

    SIMPLE = 0
    STRUCTURED = 1
    EXTENDED = 2
    FRAMES = 3


class Timed(enum.IntEnum):
    """The histogram that a duration belongs to."""

    READ = 0
    WRITE = 1
    FLUSH = 2
    OTHER = 3
    PEER = 4
    SYNC = 5


#: By the number of a `Decline` of slots.h. None means that the grant did not permit the request.
REASONS: Final = {
    1: None,
    2: Decline.COMMAND,
    3: Decline.SIZE,
    4: Decline.PIN,
    5: Decline.LINK,
    6: Decline.LIMIT,
    7: Decline.NEW_WRITER,
    8: Decline.DISK_ERROR,
    9: Decline.CONTROL_FRAME,
    10: Decline.CLOSED,
    11: Decline.MEMORY,
    12: Decline.IO_LIMIT,
    13: Decline.SLOW,
    14: Decline.DIGEST,
}


class Geometry(NamedTuple):
    """What stays the same for the life of a lane."""

    sector_bytes: int
    #: The largest payload of a frame.
    frame_bytes_max: int
    #: A longer time between two readings of the clock is a process pause.
    pause_s: float
    #: The upper bounds of the histograms' buckets.
    bounds_s: tuple[float, ...]


class ClientTerms(NamedTuple):
    """What one client may ask of the lane."""

    size_bytes: int
    #: A valid request is aligned to this.
    block_bytes: int
    may_write: bool
    requests_max: int
    #: What its own limit and that of all clients have left, beside the requests that are in the
    #: lane now. Both may be negative.
    free_bytes: int
    shared_free_bytes: int


class Handed(NamedTuple):
    """A request or a frame that the lane has given up."""

    #: If its local write has begun, the result comes later under this number.
    slot: int
    stream: int
    kind: int
    frame_type: int
    flags: int
    #: A client's cookie, or the sequence number of a frame.
    id: int
    offset: int
    length: int
    generation: int
    payload: bytes
    age_s: float
    #: The errno with which the disk has failed it, or 0.
    error: int
    #: It is a write or a frame that has begun. Anything else must begin anew.
    is_recalled: bool
    #: The rest are the fields of `Progress`.
    number: int
    is_issued: bool
    seqs: tuple[int, int]
    needs_receipts: tuple[bool, bool]
    syncs_early: bool


class Outcome(NamedTuple):
    """What the data path must know after a run."""

    #: The requests that were answered, and the frames that were applied.
    carried: int
    #: The lengths of the trims among the journal's `begun`, together.
    trimmed_bytes: int
    #: (stream, key of `REASONS`) for each stream of which Python must take all that has not begun.
    declines: list[tuple[int, int]]
    #: If single requests leave: the key of `REASONS` for the last one. Otherwise 0.
    leaving: int
    #: The disk has failed a write.
    wants_recall: bool
    #: A write waits for the send window.
    wants_credit: bool
    holds_requests: bool
    #: The fields of the `Allowance`, after the requests that have begun.
    requests_paid_s: float
    bytes_paid_s: float
    #: (`Timed`, count, mean in seconds) for each bucket of a histogram.
    durations: list[tuple[int, int, float]]


class Traffic(NamedTuple):
    """What has passed over one stream in a run."""

    stream: int
    #: Its requests that are in the lane now, and for a client the bytes that they read or write.
    in_flight: int
    in_flight_bytes: int
    requests: int
    read_bytes: int
    written_bytes: int
    received_bytes: int
    sent_bytes: int
    #: What the socket has refused. With TLS, the ciphertext goes first.
    unsent: list[bytes] | None
    unsent_ciphertext: bytes | None
    #: What has ended the connection. The kernel and TLS report that only once.
    error: BaseException | None
    #: Bytes are left that may be whole requests. The socket will not become readable for those.
    has_unparsed_input: bool = False
    #: Its next request waits for a free slot, or for the rest of its payload.
    is_starved: bool = False
    is_filling: bool = False
