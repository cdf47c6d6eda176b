"""Open saves: the lane adds blocks to one, and hears of each batch as soon as that is durable.

That takes neither a turn of the core nor a new job for the area's thread. Whatever is not reported
counts as not saved, and the lane asks for it again once the job has ended. So the thread may stop
at any time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from nbdserver.disk.threads import PolledThread
from repl.core.model.coverage import Cover
from repl.core.model.differences import BLOCK_BYTES, Span
from repl.disk.delta.delta import Piece
from repl.disk.replica.backing import Backing
from repl.disk.replica.checks import QuickChecker
from repl.disk.replica.snapshots.area import Area
from repl.disk.replica.snapshots.checking import Checker, StoredDigests
from repl.disk.replica.snapshots.reading import Gone

if TYPE_CHECKING:
    from repl.lane import _native
else:
    try:
        from repl.lane import _native
    except ImportError:  # an installation without a compiler, where no lane opens a save
        _native = None

#: The thread waits this long for more blocks, and then ends the save.
LINGER_S = 0.01
#: An addition has at most this much data. The disk's queue reads a larger save, while the thread
#: writes the one before.
ADDITION_BYTES_MAX: Final = 256 << 10
#: A batch is no larger either. So a stream of larger writes would need several syncs for each MiB,
#: where ordinary saves share one.
SMALL_WRITE_BYTES_MAX: Final = 32 << 10

#: The blocks of a batch, their old content, those that need a careful read instead, and covers.
Batch = tuple[list[Span], list[Piece], list[Span], list[Cover]]


class Additions(Protocol):
    """The blocks of one open save, on their way between the event loop and the area's thread."""

    def add(self, blocks: list[Span], covers: tuple[Cover, ...], /) -> bool:
        """Pass whole blocks to the thread. Return False if this takes no more, or not these."""

    def close(self) -> None:
        """Let the thread end the save after what has been added."""

    def take_saved(self) -> list[Span]:
        """Return the blocks that have become durable since the last call."""

    def running_read(self) -> int:
        """Return a number for the read of the backing that the thread is making, or 0."""

    def take(self, saved: list[Span], /) -> Batch | None:
        """In the thread: report blocks as durable, and read the next batch. None ends the save."""


class AdditionsMaker(Protocol):
    """The methods of `NativeAdditions`."""

    def make(self) -> Additions | None: ...
    def release_memory(self) -> None: ...


class NativeAdditions:
    """Makes the `Additions` of a backing in direct mode. They share a ring and a buffer."""

    def __init__(self, backing: Backing, thread: PolledThread) -> None:
        self._backing = backing
        self._thread = thread
        self._reader: _native.BlockReader | None = None

    def make(self) -> Additions | None:
        """Return new ones, or None in a shortage. This never waits for the backing's disk."""
        checks = self._backing.quick_checks(QuickChecker.SAVES)
        thread = self._thread
        try:
            if self._reader is None:
                self._reader = _native.BlockReader(self._backing.fileno())
            return _native.Additions(self._reader, checks, LINGER_S, thread.wake_fd, thread.flag)
        except (OSError, MemoryError):
            return None

    def release_memory(self) -> None:
        """Give the ring and the buffer back. No save that will still read may be left."""
        self._reader = None


def save_additions(area: Area, additions: Additions, digests: StoredDigests) -> None:
    """In the area's thread: save batches until none comes, or the core must hear of more."""
    view = area.view
    saves_quickly = None
    saved: list[Span] = []
    while (batch := additions.take(saved)) is not None:
        if area.is_void:  # the backing's descriptor may have been closed during the read
            raise Gone
        blocks, pieces, failed, covers = batch
        is_suspect = bool(covers) and not _are_confirmed(pieces, covers, digests)
        if is_suspect or failed or saves_quickly is None or not saves_quickly(pieces):
            area.save(pieces, Checker(digests.expected, covers) if covers else None, failed)
            if area.view is not view or area.has_damage:
                return
            saves_quickly = area.quick_save()
        saved = blocks


def _are_confirmed(pieces: list[Piece], covers: list[Cover], digests: StoredDigests) -> bool:
    """Return True if each cover describes exactly one piece, and that piece matches its digests."""
    data_of = dict(pieces)
    if len(data_of) < len(pieces):  # two reads of a block may differ
        return False
    for cover in covers:
        data = data_of.get(cover.offset // BLOCK_BYTES, b"")
        if not digests.confirms(cover, data):
            return False
    return True
