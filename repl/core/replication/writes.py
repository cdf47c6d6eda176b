"""Client requests, from acceptance to their single reply.

A write passes through four stages:

1. Admitted: it overlaps no write in flight, and there are intent slots for it.
2. Launched: the write intents of its extents are durable, so it goes to the disk and the peers.
3. Complete: this node and every member of the in-sync set have applied it.
4. Acknowledged: its generation's `answered` mark is durable. A FUA write must also be durable on
   every member.

The `answered` mark records that writes may have been acknowledged under a generation. If the
replicas diverge, generations without the mark can be discarded without an operator.

While the volume is frozen, requests wait here in arrival order. This module does no I/O and never
sees data. The rules that comments name are defined in `docs/internals/replication.md`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from repl.core.model.lineage import mark_answered
from repl.core.model.outbox import Op, WriteKind
from repl.core.model.ranges import Spans
from repl.core.model.record import Facts
from repl.core.replication.intent_slots import Room
from repl.core.state.barrier import Barrier, Waiter
from repl.core.wire import FLAG_PUNCH, PAYLOAD_BYTES_MAX, ZERO_BYTES_MAX, Type

if TYPE_CHECKING:
    from repl.core.state.peer import Session
    from repl.core.volume import Volume

#: Aliases for use in every write: looking up an enum member is several times slower.
_WRITE: Final = WriteKind.WRITE
_WRITE_FRAME: Final = Type.WRITE

#: A `sync_first` value above every sequence number: the end of the peer's resync is not sent yet.
END_NOT_TOLD = 1 << 62


class Write:
    """One client write in flight.

    `waiting` counts the replicas that have not applied it yet. `sync_first` means that a peer which
    may have applied it has disconnected, so the write is synced locally before it is acknowledged
    (see `ClientWrites.lost`).
    """

    __slots__ = (
        *("fua", "kind", "launched", "length", "number", "offset", "op", "sync_first", "waiting"),
    )

    def __init__(self, op: Op, kind: WriteKind, offset: int, length: int, fua: bool) -> None:
        self.op = op
        self.kind = kind
        self.offset = offset
        self.length = length
        self.fua = fua
        self.number = 0
        self.waiting = 0
        self.launched = False
        self.sync_first = False


class Reservation:
    """A range that a resync briefly locks against writes. It queues like a write."""

    __slots__ = ("epoch", "granted", "length", "offset")

    def __init__(self, offset: int, length: int, granted: Callable[[], None]) -> None:
        self.offset = offset
        self.length = length
        self.granted = granted
        self.epoch = -1


class ClientWrites:
    """All client requests of a volume that have not had their reply yet."""

    def __init__(self, volume: Volume) -> None:
        self._volume = volume
        self.in_flight: dict[Op, Write] = {}
        #: Writes that are launched but have not reached the local backing yet.
        self._applying: dict[Op, Write] = {}
        #: All clients were disconnected. Their requests in flight finish, but get no reply.
        self.silent = False
        #: The number of the last admitted write. Each hot extent records that of its last write.
        self.number = 0
        self.spans = Spans()
        #: Requests that arrived during a freeze, in arrival order: (method, arguments).
        self._held: deque[tuple[Callable[..., None], tuple[object, ...]]] = deque()
        #: Writes and reservations that overlap one in flight, or an earlier entry of this list.
        self._blocked: list[Write | Reservation] = []
        self.room = Room(volume.intents)
        self._unanswered: list[Op] = []
        #: A peer disconnected that may hold the only durable copy of the writes in `_unanswered`.
        #: They must be synced locally before they are acknowledged.
        self._sync_unanswered = False
        #: Members that are still recovering from a power loss or a resync. If this node lost power
        #: now, its replica would overwrite theirs, so each write is synced locally before it is
        #: acknowledged. Maps the peer's name to a sequence number; an ACK above it proves that the
        #: peer has stored the end of its recovery.
        self.sync_first: dict[str, int] = {}
        self._flushes: dict[Op, None] = {}
        #: Abandoned writes that the local disk still works on.
        self._abandoned: set[Op] = set()
        #: Incremented by `abandon`, so that late callbacks for abandoned requests do nothing.
        self._epoch = 0
        #: Cache for `_may_answer`: the volume record in memory, the stored record, and the result.
        self._judged: tuple[Facts | None, Facts | None, bool] = (None, None, False)
        #: The id of the generation that this process marked `answered`, until the first reply under
        #: it is sent. Otherwise 0.
        self.marked_ahead = 0
        #: The number of pending commits that remove such a mark.
        self.taking_back = 0

    @property
    def drained(self) -> bool:
        """Whether no request is in flight. Requests held by a freeze have not begun."""
        waiting = self.room.waiting or any(isinstance(entry, Write) for entry in self._blocked)
        return not (self.in_flight or waiting or self._unanswered or self._flushes)

    def applying(self, start: int, end: int) -> bool:
        """Return whether a launched write into start..end has yet to reach the local backing."""
        return any(
            write.offset < end and start < write.offset + write.length
            for write in self._applying.values()
        )

    def applying_from(self, start: int, end: int) -> int:
        """Return the lowest offset in start..end where a pending local write begins, or `end`."""
        return min(
            (write.offset for write in self._applying.values() if start <= write.offset < end),
            default=end,
        )

    @property
    def written_number(self) -> int:
        """The write number up to which all writes have been sent and are in the local backing.

        A write that waits for an intent commit or for free space has already touched its extents.
        This number stays below it, so that a checkpoint keeps those intents.
        """
        waiting = [
            write.number
            for write in self.in_flight.values()
            if not write.launched or write.op in self._applying
        ]
        return min(waiting) - 1 if waiting else self.number

    @property
    def disk_owes(self) -> bool:
        """Whether the local disk is still working on an abandoned write.

        No handshake starts meanwhile, because that write could overwrite data from the peer.
        """
        return bool(self._abandoned)

    @property
    def pending(self) -> int:
        """The number of requests that are held, queued, in flight or waiting for the mark."""
        held = len(self._held) + len(self.room.waiting)
        return len(self.in_flight) + len(self._blocked) + len(self._unanswered) + held

    def write(self, op: Op, kind: WriteKind, offset: int, length: int, fua: bool) -> None:
        """Accept a write of `length` > 0 bytes inside the volume."""
        if self._volume.frozen:
            self._held.append((self.write, (op, kind, offset, length, fua)))
            return
        write = Write(op, kind, offset, length, fua)
        if self._claim(write):
            self._admit(write)
        else:
            self._blocked.append(write)

    def read(self, op: Op) -> None:
        """Accept a read. It is performed now, or when the volume thaws."""
        if self._volume.frozen:
            self._held.append((self.read, (op,)))
        else:
            self._volume.outbox.reads.append(op)

    def flush(self, op: Op) -> None:
        """Accept a flush. Its reply waits until all writes acknowledged before it are durable."""
        if self._volume.frozen:
            self._held.append((self.flush, (op,)))
            return
        self._flush(op, Waiter.FLUSH)

    def release_held(self) -> None:
        """Resubmit the requests held by a freeze, in arrival order, while the volume is thawed."""
        while self._held and not self._volume.frozen:
            method, arguments = self._held.popleft()
            method(*arguments)

    def go_silent(self) -> None:
        """Suppress the replies to all requests in flight, because their clients were closed.

        A generation that is created only to finish those requests is then never marked `answered`.
        """
        self.silent = True
        self._volume.outbox.forget += self._unanswered
        self._unanswered.clear()
        self.take_back_mark()

    def drop_held(self) -> None:
        """Drop the requests held by a freeze, whose clients were closed. They had no effect."""
        self._volume.outbox.forget += [arguments[0] for _, arguments in self._held]
        self._held.clear()

    def abandon(self) -> None:
        """Drop all requests without a reply, after a forced step-down or a disk failure."""
        volume = self._volume
        for session in volume.sessions.values():
            session.forget_waiters()
        # Writes that the local disk is still working on are released later, in `disk_done`.
        self._abandoned |= self._applying.keys()
        elsewhere = [op for op in self.in_flight if op not in self._abandoned]
        waiting = (*self.room.waiting, *self._blocked)
        blocked = [entry.op for entry in waiting if isinstance(entry, Write)]
        volume.outbox.forget += [*elsewhere, *blocked, *self._unanswered, *self._flushes]
        self.drop_held()
        self.in_flight.clear()
        self._applying.clear()
        self.spans = Spans()
        self._blocked.clear()
        self.room.clear()
        self._unanswered.clear()
        self._flushes.clear()
        self.silent = False
        self._epoch += 1

    def reserve(self, reservation: Reservation) -> None:
        """Lock a range against writes. The lock is granted once earlier writes to it complete."""
        if self._claim(reservation):
            self._grant(reservation)
        else:
            self._blocked.append(reservation)

    def release(self, reservation: Reservation) -> None:
        """Unlock a reserved range, or cancel a reservation that has not been granted yet."""
        if reservation in self._blocked:
            self._blocked.remove(reservation)
        elif reservation.epoch == self._epoch:
            self.spans.remove(reservation.offset)
        self._admit_blocked()

    def _grant(self, reservation: Reservation) -> None:
        reservation.epoch = self._epoch
        reservation.granted()

    def disk_done(self, op: Op) -> None:
        """Record that a write has reached the local backing. It is not durable yet."""
        write = self.in_flight.get(op)
        if write is None:
            if op in self._abandoned:
                self._abandoned.discard(op)
                self._volume.forget(op)
                if not self._abandoned:
                    for session in self._volume.sessions.values():
                        session.greet()
            return
        self._applying.pop(op, None)
        self._volume.syncs.unsynced.add(write.offset, write.length)
        self.one_done(write)

    def applied_there(self, peer: str, seq: int) -> None:
        """Remove a peer from `sync_first` if its ACK of `seq` proves its recovery is stored."""
        if seq > self.sync_first.get(peer, seq):
            del self.sync_first[peer]

    def lost(self, peer: str) -> None:
        """Require a local sync before acknowledging writes that a disconnected peer has applied.

        The peer may lose or discard those writes before this node has stored the generation without
        it.
        """
        self.sync_first.pop(peer, 0)
        for write in self._applying.values():
            write.sync_first = True
        self._sync_unanswered = bool(self._unanswered)

    def never_done(self, ops: list[Op]) -> None:
        """Release abandoned writes that were never submitted to the local disk."""
        self._abandoned.difference_update(ops)
        self._volume.outbox.forget += ops

    def one_done(self, write: Write) -> None:
        """Count one replica as done with the write: it applied it, or left the in-sync set."""
        write.waiting -= 1
        if write.waiting == 0:
            self._complete(write)

    def barrier(self, waiter: Waiter, then: Callable[[], None]) -> None:
        """Call `then` when all writes completed so far are durable here and on every member.

        This is the all-members rule for flushes. If a member is not established, a checkpoint
        barrier (`Waiter.UPKEEP`) is abandoned and never calls `then`.
        """
        members = self._volume.member_sessions()
        barrier = Barrier({session.name for session in members}, waiter, then)
        for session in members:
            session.require_durable(barrier)
        self._volume.syncs.request(barrier.local_done)

    def _claim(self, entry: Write | Reservation) -> bool:
        """Claim the entry's byte range, and return whether that succeeded.

        It fails if the range overlaps one in flight, or a blocked entry, which must go first.
        """
        start, end = entry.offset, entry.offset + entry.length
        if self._blocked and any(
            other.offset < end and start < other.offset + other.length for other in self._blocked
        ):
            return False
        return self.spans.claim(start, end)

    def _admit(self, write: Write) -> None:
        intents = self._volume.intents
        most = len(intents.hot) + intents.clearing + (write.length >> intents.shift) + 2
        if (self.room.waiting or most > intents.limit) and not self.room.takes(write):
            return
        self._admit_now(write)

    def room_made(self) -> None:
        """Admit writes that wait for intent slots. Call once cleared intents are durable."""
        self.room.made(self._admit_now)

    def _admit_now(self, write: Write) -> None:
        self.in_flight[write.op] = write
        self.number += 1
        write.number = self.number
        volume = self._volume
        if volume.intents.touch(write.offset, write.length, write.number):
            self._launch(write)
        else:
            self._launch_once_marked(write)

    def _launch_once_marked(self, write: Write) -> None:
        # A separate method, because a closure would slow down every call of `_admit_now`.
        volume, epoch = self._volume, self._epoch
        volume.commit_intents(lambda: self._launch(write) if epoch == self._epoch else None)

    def _launch(self, write: Write) -> None:
        volume = self._volume
        write.launched = True
        self._applying[write.op] = write
        write.waiting = 1
        for session in volume.sessions.values():
            replicate(session, write)
        assert write.waiting >= len(volume.facts.lineage[0].members), "G2: one is not waited for"
        assert volume.intents.durable(write.offset, write.length), "data before its intent"
        volume.outbox.disk.append((write.op, write.kind, write.offset, write.length))

    def _complete(self, write: Write) -> None:
        del self.in_flight[write.op]
        self.spans.remove(write.offset)
        if write.fua:
            self._flush(write.op, Waiter.WRITE)
        elif self.sync_first or write.sync_first:
            self._reply_synced(write.op)
        else:
            self.reply(write.op)
        if self._blocked:
            self._admit_blocked()

    def _admit_blocked(self) -> None:
        waiting, self._blocked = self._blocked, []
        for entry in waiting:
            if not self._claim(entry):
                self._blocked.append(entry)
            elif isinstance(entry, Write):
                self._admit(entry)
            else:
                self._grant(entry)

    def _flush(self, op: Op, waiter: Waiter) -> None:
        self._flushes[op] = None
        epoch = self._epoch
        self.barrier(waiter, lambda: self._flushed(op, epoch, waiter))

    def _reply_synced(self, op: Op) -> None:
        self._flushes[op] = None
        epoch = self._epoch
        self._volume.syncs.request(lambda: self._flushed(op, epoch))

    def _flushed(self, op: Op, epoch: int, waiter: Waiter = Waiter.WRITE) -> None:
        if epoch == self._epoch:
            del self._flushes[op]
            self.reply(op, waiter)

    def reply(self, op: Op, waiter: Waiter = Waiter.WRITE) -> None:
        """Reply to a finished request, now or as soon as `_may_answer` allows it."""
        if self.silent:
            self._volume.forget(op)
            return
        if self._may_answer() or (waiter is Waiter.FLUSH and self._set_is_stored()):
            self._volume.outbox.replies.append(op)
            return
        self._unanswered.append(op)
        if len(self._unanswered) == 1 and not self._volume.absence.doubtful:
            # During revalidation after a process pause, leave this to `answer_waiting`. The
            # generation may have been superseded, and can be discarded only while it is unmarked.
            self.mark_answered()

    def _set_is_stored(self) -> bool:
        """Return whether the current generation is stored and no revalidation is pending.

        That suffices to reply to a flush, without the `answered` mark. A member that is promoted in
        this node's place has every write that the flush covers.
        """
        stored, facts = self._volume.commits.stored, self._volume.facts
        return not self._volume.absence.doubtful and stored.generation.id == facts.generation.id

    def _may_answer(self) -> bool:
        """Return whether writes may be acknowledged now.

        The current generation, with its in-sync set and its `answered` mark, must be durable (see
        the peer-loss rule). No revalidation after a process pause may be pending.
        """
        volume = self._volume
        if volume.absence.doubtful:
            return False
        facts, stored = volume.facts, volume.commits.stored
        if facts is not self._judged[0] or stored is not self._judged[1]:
            # Both records are immutable, so the result holds until one of them is replaced.
            generation = stored.generation
            # A pending commit that removes the mark may already have reached the disk.
            answered = generation.answered and not self.taking_back
            answered = answered and generation.id == facts.generation.id
            self._judged = facts, stored, answered
        return self._judged[2]

    def mark_answered(self) -> None:
        """Store the current generation's `answered` mark, then send the replies that wait for it.

        While this node revalidates its peers after a process pause, it neither replies nor marks a
        generation.
        """
        facts = self._volume.facts
        if self._volume.absence.doubtful:
            return  # `answer_waiting` retries after the revalidation
        if not facts.generation.answered:
            self._volume.change_facts(lineage=mark_answered(facts.lineage))
            self.marked_ahead = facts.generation.id
        self._volume.commits.request(self._answer)

    def take_back_mark(self) -> None:
        """Remove the `answered` mark if this process set it and has sent no reply under it.

        Call this when replies are no longer allowed. Without the mark, this node can still discard
        its generation in favour of a peer that was promoted in its place.
        """
        volume = self._volume
        facts, marked = volume.facts, self.marked_ahead
        if marked and marked == facts.generation.id:
            self.marked_ahead = 0
            self.taking_back += 1
            volume.change_facts(lineage=mark_answered(facts.lineage, False))
            volume.commits.request(self._taken_back)

    def _taken_back(self) -> None:
        self.taking_back -= 1
        self._judged = (None, None, False)

    def answer_waiting(self) -> None:
        """Send the replies that waited for revalidation, unless something else still holds them."""
        self._answer()

    def _answer(self) -> None:
        if not self._unanswered or self._volume.absence.doubtful:
            return
        if not self._may_answer():
            self.mark_answered()  # a new generation was created meanwhile, and needs its mark
            return
        unanswered, self._unanswered = self._unanswered, []
        sync, self._sync_unanswered = self._sync_unanswered or bool(self.sync_first), False
        if sync:
            for op in unanswered:
                self._reply_synced(op)
        else:
            self._volume.outbox.replies += unanswered


def replicate(session: Session, write: Write) -> None:
    """Send a launched write to a peer, or mark it dirty if the peer does not receive it."""
    if not session.mirroring:
        _mark_for_absent(session, write)
        return
    offset, length = write.offset, write.length
    if write.kind is _WRITE and length <= PAYLOAD_BYTES_MAX:
        seq = session.send_numbered(_WRITE_FRAME, offset, length, 0, write.op)
    else:
        seq = _send_pieces(session, write)
    session.recent.append((seq, offset, length))
    if session.source is not None:
        session.source.write_launched(offset, length)
    if session.is_member:
        write.waiting += 1
        session.awaiting.append((seq, write))


def _mark_for_absent(session: Session, write: Write) -> None:
    """Mark a write dirty for a peer that cannot receive it. The write still waits for a member."""
    session.volume.maps.dirty[session.name].mark(write.offset, write.length)
    if session.is_member:
        write.waiting += 1
        session.orphans.append(write)
        session.need()


def _send_pieces(session: Session, write: Write) -> int:
    """Send a trim, a zeroing or a write too large for one frame. Return the last frame's number."""
    if write.kind is not _WRITE:
        flags = FLAG_PUNCH if write.kind is WriteKind.TRIM else 0
        return send_zeroes(session, Type.ZERO, write.offset, write.length, flags)
    op, offset, end = write.op, write.offset, write.offset + write.length
    while end - offset > PAYLOAD_BYTES_MAX:
        session.send_numbered(_WRITE_FRAME, offset, PAYLOAD_BYTES_MAX, 0, op)
        offset += PAYLOAD_BYTES_MAX
    return session.send_numbered(_WRITE_FRAME, offset, end - offset, 0, op)


def send_zeroes(session: Session, kind: Type, offset: int, length: int, flags: int) -> int:
    """Queue a range of zeroes as frames of the stream; return the last one's number."""
    end = offset + length
    while end - offset > ZERO_BYTES_MAX:
        session.send_numbered(kind, offset, ZERO_BYTES_MAX, flags, None)
        offset += ZERO_BYTES_MAX
    return session.send_numbered(kind, offset, end - offset, flags, None)
