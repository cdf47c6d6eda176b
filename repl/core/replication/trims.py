"""Trims and zeroings: the steps that they take beyond those of an ordinary write.

A trim first has its range surveyed, because its holes need neither intents nor dirty bits. While a
replica has snapshots, a long trim or zeroing is admitted piece by piece, as `zeroings.py` cuts it.
Each piece is then a write like any other, and the last one has the reply.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from repl.core.model.differences import Span, overlapping
from repl.core.model.outbox import DiskJob, Op, WriteKind
from repl.core.model.write import Write
from repl.core.replication.freezes import Freezes, HeldRequest
from repl.core.replication.heals import Heals
from repl.core.replication.range_locks import RangeLocks
from repl.core.replication.zeroings import Zeroings, is_small, joined
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import FLAG_HOLE, ZERO_BYTES_MAX, Type

#: A longer trim is always surveyed, because its holes keep their digests.
UNSURVEYED_BYTES_MAX = 64 << 10


class Trims:
    """The trims and zeroings that have locked their range, until `admit` gets their last piece."""

    def __init__(
        self,
        volume: VolumeState,
        locks: RangeLocks,
        freezes: Freezes,
        heals: Heals,
        admit: Callable[[Write], None],
        judge: Callable[[Write], None],
        withdraw: Callable[[Write], None],
    ) -> None:
        self._volume = volume
        self._locks = locks
        self._freezes = freezes
        self._heals = heals
        self._admit = admit
        #: Continues a request that has been without its lock, so that a check may have passed.
        self._judge = judge
        #: Resubmits a request in whose way a read has met a mismatch while it was at the disk.
        self._withdraw = withdraw
        #: The trims that wait to learn where their range has holes.
        self.in_survey: dict[Op, Write] = {}
        self.pieces = Zeroings()
        #: Whether the peer has snapshots, for which it saves blocks.
        self.peer_saves: Callable[[], bool] = lambda: False

    def begin(self, write: Write) -> None:
        """Continue with a trim or a zeroing that has locked its range."""
        if write.kind is WriteKind.TRIM and self._may_gain_from_survey(write):
            self.in_survey[write.op] = write
            survey = DiskJob(write.op, WriteKind.SURVEY, write.offset, write.length)
            self._volume.outbox.disk.append(survey)
        else:
            self._schedule(write)

    def _may_gain_from_survey(self, trim: Write) -> bool:
        """Return whether a trim's holes could spare a commit, a save or dirty bits."""
        if trim.length > UNSURVEYED_BYTES_MAX or self.surveys_all:
            return True
        return not self._volume.intents.durable(trim.offset, trim.length)

    @property
    def surveys_all(self) -> bool:
        """Whether even a small trim with durable intents may gain from a survey."""
        volume = self._volume
        if volume.gate.is_on or volume.intents.unlinked:
            return True
        return not all(peer.is_established for peer in volume.peers_and_extra())

    def on_surveyed(self, op: Op, parts: list[Span]) -> None:
        """Continue a trim, of whose range only these ascending parts hold data.

        The trim has held its range since before the survey, so the holes are still holes.
        """
        volume = self._volume
        write = self.in_survey.pop(op)
        if self._heals.meets_suspicion(write):
            self._withdraw(write)
            return
        position = write.offset
        end = write.offset + write.length
        for offset, length in parts:
            assert position <= offset < offset + length <= end
            position = offset + length
        # A hole may be damage. Its trim then changes the peer, and neither node's digest may
        # survive a crash. A snapshot's save must find that damage too.
        if maybe_damaged := volume.coverage.not_known_as_zeroes(write.offset, write.length):
            parts = joined(parts + maybe_damaged)
        for start, stop, _ in overlapping(volume.listed, write.offset, end):
            # A listed hole may be damage. Its trim changes the peer, and so needs an intent.
            start = max(start, write.offset)
            parts = joined([*parts, (start, min(stop, end) - start)])
        if condemned := volume.coverage.condemned.within(write.offset, write.length):
            parts = joined(parts + condemned)
        write.limit_changes(parts)
        self._schedule(write)

    def _schedule(self, write: Write) -> None:
        """Admit a request whole, or in pieces if snapshots must save much of what it destroys."""
        if is_small(write) or not (self._volume.gate.saves or self.peer_saves()):
            self._admit(write)
        else:
            self.pieces.waiting.append(write)
            self.admit_next_pieces()

    def admit_next_pieces(self) -> None:
        """Admit the pieces for which those in flight leave room."""
        while (piece := self.pieces.take()) is not None:
            self._admit(piece)

    def on_complete(self, piece: Write, *, is_client_gone: bool) -> bool:
        """Begin the next pieces. Return whether this one has ended its request.

        The caller has unlocked the range that the piece shared with the rest of its request.
        """
        rest = self.pieces.end(piece)
        if is_client_gone:
            rest = None
        if rest is not None:
            self._continue(piece, rest)
        if self._should_suspend():
            self._suspend_waiting()
        self.admit_next_pieces()
        return rest is None

    def _continue(self, piece: Write, rest: Write) -> None:
        is_locked = self._locks.ranges.claim(rest.offset, rest.offset + rest.length)
        assert is_locked, "another write has entered the range of a zeroing"
        if self._heals.meets_suspicion(rest):
            self._withdraw(rest)
        elif piece.changes is not None and rest.changes is None:
            self.begin(rest)  # the survey may have stopped here, and called the rest data
        else:
            self.pieces.waiting.append(rest)

    def _should_suspend(self) -> bool:
        # A freeze holds all clients until the volume is drained, which must not take a whole trim.
        # A blocked write may have to follow a zeroing, and a healed one must stay the first held.
        if not self._freezes.is_frozen:
            return False
        return not (self._heals.is_running or self._locks.has_blocked_write)

    def _suspend_waiting(self) -> None:
        """Unlock the requests that are between two pieces, and hold them until the thaw."""
        while self.pieces.waiting:
            rest = self.pieces.waiting.pop()
            self._locks.ranges.remove(rest.offset)
            self._freezes.hold_first(HeldRequest(rest.op, partial(self._judge, rest)))

    def abandon(self) -> list[Op]:
        """Drop all requests. Return those that waited for their next piece, and not for a disk."""
        dropped = [write.op for write in self.pieces.waiting]
        self.in_survey.clear()
        self.pieces = Zeroings()
        return dropped


def send_sparse_trim(peer: Peer, write: Write, changes: list[Span], flags: int) -> None:
    """Send a trim of a range with holes. Only `changes` become dirty if the connection ends.

    A member gets the holes too. It may have space to free there, and its acknowledgement shows that
    it has not been promoted.
    """
    assert peer.is_established or not peer.is_named, "the member's holes may differ"
    position = write.offset
    for offset, length in [*changes, (write.offset + write.length, 0)]:
        if position < offset and peer.is_named:
            send_zeroes(peer, Type.ZERO, position, offset - position, flags | FLAG_HOLE)
        if length:
            seq = send_zeroes(peer, Type.ZERO, offset, length, flags)
            peer.note_sent(seq, offset, length)
        position = offset + length


def send_zeroes(peer: Peer, kind: Type, offset: int, length: int, flags: int) -> int:
    """Queue a range of zeroes as frames of the stream; return the last one's number."""
    end = offset + length
    while end - offset > ZERO_BYTES_MAX:
        # A frame that ended inside a block would leave that block allocated.
        count = ZERO_BYTES_MAX - offset % 4096
        peer.send_numbered(kind, offset, count, flags, None)
        offset += count
    return peer.send_numbered(kind, offset, end - offset, flags, None)
