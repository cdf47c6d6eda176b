from collections.abc import Callable
from typing import Any, TypeAlias

from repl.core.model.lane import Grant
from repl.lane.types import ClientTerms, Geometry

#: Streams below `LINKS` go to the peer and the extra node. The rest, up to `STREAMS`, are clients.
LINKS: int
STREAMS: int
RANGES_MAX: int
TRANSFER_BYTES_MAX: int
#: Whether it was built with xxhash.h. If not, Python takes the reads that need a stored digest.
HAS_XXHASH: int

_Prepare: TypeAlias = Callable[[list[tuple[int, int]], list[tuple[int, int]]], bool]

class Rules:
    """The deciding part. Tuples come back plain, with the fields of the class that is named."""

    def begin(self, grant: Grant, /) -> None:
        """Take the grant for the next run, and start an empty journal."""
    def set_client(self, stream: int, terms: ClientTerms, /) -> None:
        """Set what one client may ask of the lane."""
    def journal(self) -> tuple[Any, ...]:
        """Return the run's `Journal`. The core must take it once, before anything else."""
    def offer_preparations(self, prepare: _Prepare) -> bool:
        """Call `prepare` with `unmarked` and `unsaved`. They leave the journal if it agrees."""
    def outcome(self) -> tuple[Any, ...]:
        """Return the run's `Outcome`."""
    def spans(self) -> list[tuple[int, int]]:
        """Return (offset, length) of the clients' writes that have begun."""
    def written_seq(self, sent_seq: int, /) -> int:
        """Return the peer's frame, at most this one, up to which its writes are written locally."""
    def written_number(self, number: int, /) -> int:
        """Return the write, at most this one, up to which all are written locally."""
    def local_waits(self) -> int:
        """Return the number of clients' writes that wait for this node's own disks."""
    def frames(self) -> tuple[int, int]:
        """Return the first and the last frame that has begun and is not counted as applied.

        Both are 0 if there is none.
        """
    def running(self) -> list[tuple[int, bool]]:
        """Return a number of its own, and whether it writes, for each transfer in the kernel."""
    def recall(self) -> list[tuple[Any, ...]]:
        """Give up the writes and frames that have begun. Return a `Handed` for each."""
    def recall_range(self, start: int, end: int, /) -> list[tuple[Any, ...]]:
        """Give up the clients' writes that have begun in a range."""
    def make_way(self, start: int, end: int, changes: bool, /) -> list[tuple[Any, ...]]:
        """Give up the requests that a disk operation of Python's would have to follow."""
    def take_leaving(self) -> list[tuple[Any, ...]]:
        """Give up the single requests that the last run has found to need Python."""
    def take_stream(self, stream: int, /) -> list[tuple[Any, ...]]:
        """Give up all requests of a stream."""
    def withdraw(self, stream: int, /) -> list[tuple[Any, ...]]:
        """Give up a stream's failed reads, and its requests that have not begun."""
    def withdraw_all(self) -> list[tuple[Any, ...]]:
        """Give up all that `recall` does not. Python does each of these anew."""
    def end_epoch(self) -> None:
        """Forget the syncs that were needed for the requests that have been given up."""
    def take_results(self) -> list[tuple[int, int]]:
        """Return (slot, byte count or -errno) of the recalled writes that have ended."""
    def free_memory(self) -> bool:
        """Free the slots and the cached tables, unless a slot is in use. Return whether it did."""

class Stepper(Rules):
    """The rules with events as calls. An effect is one of these tuples:

    ("send", link, type, seq, offset, length, generation, flags, payload), ("read", slot),
    ("write", slot), ("punch", slot), ("tables", slot, offset, length), ("sync",) and
    ("reply", slot).
    """

    def __init__(self, geometry: Geometry, /) -> None: ...
    def tick(self, now_s: float, /) -> bool:
        """Take a reading of the clock. False means a pause, after which the run must end."""
    def admit(
        self,
        stream: int,
        kind: int,
        flags: int,
        id: int,
        offset: int,
        length: int,
        generation: int,
        frame_type: int = 0,
        frame_payload_bytes: int = 0,
        /,
    ) -> int | None:
        """Return the slot of a request or a frame. None: it is declined, or no slot is free."""
    def fill(self, slot: int, payload: bytes | None, /) -> None:
        """Report that an admitted request is whole. None means that Python takes its bytes."""
    def data(self, slot: int, /) -> bytes:
        """Return the payload in a slot."""
    def decline(self, stream: int, why: int, /) -> None:
        """Decline what only the parser judges. `why` is a key of `REASONS`."""
    def ack(self, link: int, applied: int, durable: int, received: int, /) -> bool:
        """Take an ACK. False means that it is declined."""
    def transfer_ended(self, slot: int, result: int, found: bytes = b"", /) -> None:
        """Take a byte count or -errno, and what a read has found."""
    def tables_ended(self, slot: int, result: int, found: bytes, /) -> None:
        """The same for a read of the digest file."""
    def sync_ended(self, has_succeeded: bool, /) -> None: ...
    def advance(self) -> list[tuple[Any, ...]]:
        """Start all that can start, and return the effects."""
    def answer(self, read_bytes_max: int = ..., /) -> list[tuple[Any, ...]]:
        """Return the replies that may leave at the time of the last `tick`.

        They end once they have so much data.
        """
    def used_slots(self) -> int: ...
    def needs_core(self) -> bool:
        """Return whether the run must end."""

class Lane(Rules):
    """The rules with real sockets, a ring on `file_fd`, and the clock.

    `loop_fd` is the event loop's epoll descriptor, and a non-zero `loop_news[0]` says that the loop
    has new work. A thread sets `loop_news[1]` when it has a result for `prepare`. Unless the quick
    checks pass, `judge_reads` is called after a batch of reads, and `judge_sync` with the result of
    a sync. Each returns whether the operation counts.
    `prepare` is for `offer_preparations`. If it returns False, the run ends.
    """

    def __init__(
        self,
        geometry: Geometry,
        file_fd: int,
        uses_threads: bool,
        loop_fd: int,
        loop_news: bytearray,
        judge_reads: Callable[[], bool],
        judge_sync: Callable[[int], bool],
        prepare: _Prepare,
        /,
    ) -> None: ...
    def fileno(self) -> int:
        """Return the ring's descriptor, which is readable while a result waits."""
    def set_checks(self, checks: tuple[int, bool, int, int, int, bytes], /) -> None:
        """Take the backing's `QuickChecks`."""
    def set_digest_file(self, fd: int, uses_threads: bool, /) -> None:
        """Read tables from this descriptor. It must stay open while any transfer is running."""
    def close(self) -> None:
        """Wait until the kernel has ended all operations, and release everything."""
    def open_stream(
        self, stream: int, fd: int, speaks: int, tls: tuple[Any, ...] | None, /
    ) -> None:
        """Let the lane send on a socket. `tls` is from `TlsSocket.session_objects`."""
    def close_stream(self, stream: int, /) -> None:
        """Forget a socket, which stays open. None of its requests may be left."""
    def give_input(self, stream: int, received: bytes, /) -> None:
        """Let the lane receive on a stream. It parses `received` first."""
    def take_input(self, stream: int, /) -> bytes:
        """End that, and return the bytes that have not become a whole request."""
    def run(
        self, duration_s: float, may_spin: bool, may_send: int, muted: int, /
    ) -> tuple[list[tuple[Any, ...]], float, int]:
        """Carry requests under the last grant.

        `may_send` has a bit for each stream with no queue, and `muted` for each whose input the
        event loop does not watch.

        Return a `Traffic` for each stream, the time spent spinning, and how many operations the
        kernel has yet to take.
        """

class BlockReader:
    """What `Additions` needs to read from `file_fd`. One thread at a time may use it."""

    def __init__(self, file_fd: int, /) -> None: ...

class Additions:
    """The protocol of that name in repl/node/worker/datapath/open_saves.py, with real reads.

    `take` waits `linger_s` for an addition. After a batch, it sets `flag[0]` and writes to the
    eventfd `wake_fd`.
    """

    def __init__(
        self,
        reader: BlockReader,
        checks: tuple[int, bool, int, int, int, bytes],
        linger_s: float,
        wake_fd: int,
        flag: memoryview,
        /,
    ) -> None: ...
    def add(self, blocks: list[tuple[int, int]], covers: tuple[Any, ...], /) -> bool: ...
    def close(self) -> None: ...
    def take_saved(self) -> list[tuple[int, int]]: ...
    def running_read(self) -> int: ...
    def take(self, saved: list[tuple[int, int]], /) -> Any: ...
