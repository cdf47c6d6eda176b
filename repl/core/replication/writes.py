"""Client requests, from acceptance to their single reply.

A write passes through four stages:

1. Admitted: it overlaps no write in flight, and there are intent slots for it. A trim first has
   its range surveyed, because its holes need neither intents nor dirty bits. Beside snapshots, a
   long trim or zeroing passes the first three stages piece by piece.
2. Launched: the write intents of its extents are durable, so it goes to the peers. It goes to the
   local disk when every member has received it, or has stored dirty bits for it (the receipt rule).
   An eager primary does not wait for that. It also waits until the snapshots have saved its blocks.
3. Complete: this node and every member of the in-sync set have applied it.
4. Acknowledged: its generation's `answered` mark is durable. A FUA write must also be durable on
   every member.

The `answered` mark records that writes may have been acknowledged under a generation. If the
replicas diverge, generations without the mark can be discarded without an operator.

The lane carries ordinary writes past this module, which enters them in bulk (`on_carried`). It
takes over those in flight (`adopt`) before it looks at its tables as a whole.

While the volume is frozen, requests wait here in arrival order. This module does no I/O and never
sees data. The rules that comments name are defined in `docs/internals/replication.md`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, cast

from repl.core.model.differences import overlapping
from repl.core.model.intents import Intents
from repl.core.model.lane import Journal, Range
from repl.core.model.outbox import DiskJob, Op, WriteKind
from repl.core.model.ranges import Ranges
from repl.core.model.record import VolumeRecord
from repl.core.model.states import Phase
from repl.core.model.write import Write
from repl.core.replication.zeroings import Zeroings, is_small, joined
from repl.core.state.durability import Barrier, Waiter
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import (
    FLAG_HOLE,
    FLAG_PUNCH,
    FLAG_RECEIPT,
    PAYLOAD_BYTES_MAX,
    ZERO_BYTES_MAX,
    PeerError,
    Type,
)

#: Aliases for use in every write: looking up an enum member is several times slower.
_WRITE: Final = WriteKind.WRITE
_TRIM: Final = WriteKind.TRIM
_WRITE_FRAME: Final = Type.WRITE

#: After this many flushes in a row that each followed a single write, the next write is synced
#: without waiting for its flush.
LOCKSTEP_FLUSHES: Final = 2

#: Above every sequence number. In `_recovering_members`: the end of the resync is not sent yet.
_END_NOT_SENT = 1 << 62
_HEALING: Final = "a damaged block is healed"

HealBefore = Callable[[tuple[int, int], Callable[[bool], None]], bool]


class Reservation:
    """A range that a resync briefly locks against writes. It queues like a write."""

    __slots__ = ("epoch", "granted", "length", "offset")

    def __init__(self, offset: int, length: int, granted: Callable[[], None]) -> None:
        self.offset = offset
        self.length = length
        self.granted = granted
        self.epoch = -1

    @property
    def is_granted(self) -> bool:
        """Whether `granted` has been called."""
        return self.epoch >= 0

    def overlaps(self, other: Write | Reservation) -> bool:
        """Return whether the two ranges share a byte."""
        return (
            other.offset < self.offset + self.length and self.offset < other.offset + other.length
        )


class IntentSlots:
    """The queue of writes that wait for intent slots, in arrival order.

    At most `HOT_REGIONS_MAX` regions are hot, that is, hold a write intent for recent writes. A
    write that needs more slots than are free waits here until other intents are cleared. A waiting
    write has only claimed its byte range, so that overlapping writes queue behind it.

    A write whose regions are all hot normally bypasses the queue. Such writes could starve the
    first waiter. So if a round of clearing frees too few slots for it, all new writes wait. The
    writes in flight then finish, and every intent can be cleared.
    """

    def __init__(self, intents: Intents) -> None:
        self._intents = intents
        self.waiting: deque[Write] = deque()
        self._closed = False

    @property
    def wanted(self) -> int:
        """The number of slots that the first waiting write needs, or 0 if the queue is empty."""
        return self._missing(self.waiting[0]) if self.waiting else 0

    def takes(self, write: Write) -> bool:
        """Return True if a new write is admitted now. Otherwise queue it and return False."""
        missing = self._missing(write)
        if missing:
            admitted = not self.waiting and self._intents.has_free_slots(missing)
        else:
            admitted = not self._closed
        if not admitted:
            self.waiting.append(write)
        return admitted

    def made(self, admit: Callable[[Write], None]) -> None:
        """Admit waiting writes while slots are free. Call once cleared intents are durable."""
        while self.waiting:
            missing = self._missing(self.waiting[0])
            if missing and not self._intents.has_free_slots(missing):
                self._closed = True
                return
            admit(self.waiting.popleft())
        self._closed = False

    def clear(self) -> None:
        """Drop all waiting writes."""
        self.waiting.clear()
        self._closed = False

    def _missing(self, write: Write) -> int:
        return (
            self._intents.missing(write.intent_offset, write.intent_bytes)
            if write.intent_bytes
            else 0
        )


class ClientWrites:
    """All client requests of a volume that have not had their reply yet."""

    def __init__(self, volume: VolumeState) -> None:
        self._volume = volume
        self.in_flight: dict[Op, Write] = {}
        #: Writes that are launched but have not reached the local backing yet.
        self._applying: dict[Op, Write] = {}
        #: The number of writes that are in flight in the lane, and so in neither table.
        self._carried = 0
        #: Adopted writes whose local part has not begun. The end of the turn lets them go on.
        self.adopted: list[Write] = []
        #: Trims that have claimed their range, and wait to learn where it has holes.
        self._surveyed: dict[Op, Write] = {}
        self._zeroings = Zeroings()
        #: The export's clients, as the data path last reported them.
        self.client_names: list[str] = []
        #: Whether local writes start without a receipt. `Eagerness` decides that.
        self.is_eager = False
        #: Whether the peer has snapshots, for which it saves blocks.
        self.peer_saves: Callable[[], bool] = lambda: False
        #: The number of the last admitted write. Each hot region records that of its last write.
        self.number = 0
        self.ranges = Ranges()
        #: The reasons for which new requests are held.
        self._freezes: set[str] = set()
        #: All clients were disconnected. Their requests in flight finish, but get no reply.
        self.replies_suppressed = False
        #: Requests that arrived during a freeze, in arrival order: (method, arguments).
        self._held: deque[tuple[Callable[..., None], tuple[object, ...]]] = deque()
        #: Reads and flushes that wait for the read lease: (method, request).
        self._awaiting_lease: list[tuple[Callable[[Op], None], Op]] = []
        #: Writes and reservations that overlap one in flight, or an earlier entry of this list.
        self._blocked: list[Write | Reservation] = []
        #: The reservations of `overtake`, and the writes whose admission waits for one of them.
        self._overtaking: list[Reservation] = []
        self._overtaken: list[Write] = []
        self.slots = IntentSlots(volume.intents)
        self._unacknowledged: list[Op] = []
        #: A peer disconnected that may hold the only durable copy of the writes in
        #: `_unacknowledged`. They must be synced locally before they are acknowledged.
        self._sync_unacknowledged = False
        #: Members that are still recovering from a power loss or a resync. If this node lost power
        #: now, its replica would overwrite theirs, so each write is synced locally before it is
        #: acknowledged. Maps the peer's name to a sequence number; an ACK above it proves that the
        #: peer has stored the end of its recovery.
        self._recovering_members: dict[str, int] = {}
        self._flushes: dict[Op, None] = {}
        #: `number` at the last flush, and how many flushes in a row followed a single write.
        self._flushed_number = 0
        self._lockstep_flushes = 0
        #: The number of the write that is expected to be flushed next, or 0.
        self._expected_number = 0
        #: Incremented by `abandon`, so that late callbacks for abandoned requests do nothing.
        self._epoch = 0
        #: Cache for `_may_acknowledge`: the record in memory, the stored record, and the result.
        self._judged: tuple[VolumeRecord | None, VolumeRecord | None, bool] = (None, None, False)
        #: The id of the generation that this process marked `answered`, until the first reply under
        #: it is sent. Otherwise 0.
        self.marked_ahead = 0
        #: The number of pending commits that remove such a mark.
        self.mark_removals_pending = 0
        #: `partial_writes.heal_before`, and the write that it has just passed or rejected.
        self.heal_before: HealBefore = lambda _span, _then: False
        self._judged_write: tuple[Op | None, bool] = (None, True)

    @property
    def frozen(self) -> bool:
        """Whether new requests wait."""
        return not self._volume.is_primary or bool(self._freezes or self._volume.failed)

    @property
    def drained(self) -> bool:
        """Whether no request is in flight. Requests held by a freeze have not begun."""
        waiting = self.slots.waiting or self.has_blocked_write
        begun = self.in_flight or self._surveyed or self._carried
        return not (begun or waiting or self._unacknowledged or self._flushes)

    @property
    def has_held_replies(self) -> bool:
        """Whether a finished request waits until the generation allows its reply."""
        return bool(self._unacknowledged)

    @property
    def has_blocked_write(self) -> bool:
        """Whether a write waits for an overlapping write or reservation."""
        return bool(self._overtaken) or any(isinstance(entry, Write) for entry in self._blocked)

    def has_client_waiting(self, peer: Peer, *waiters: Waiter) -> bool:
        """Return whether a reply waits for this absent member; see `Peer.awaited_by`."""
        return not self.replies_suppressed and peer.awaited_by(*waiters)

    def applying(self, start: int, end: int) -> bool:
        """Return whether a launched write into start..end has yet to reach the local backing."""
        return any(offset < end and start < offset + length for offset, length in self._unwritten())

    def applying_from(self, start: int, end: int) -> int:
        """Return the lowest offset in start..end where a pending local write begins, or `end`."""
        return min((at for at, _length in self._unwritten() if start <= at < end), default=end)

    def _unwritten(self) -> list[tuple[int, int]]:
        spans = [(write.offset, write.length) for write in self._applying.values()]
        return spans + self._volume.lane.spans() if self._carried else spans

    @property
    def written_number(self) -> int:
        """The write number up to which all writes have been sent and are in the local backing.

        A write that waits for an intent commit or for free space has already touched its extents.
        This number stays below it, so that a checkpoint keeps those intents.
        """
        self._volume.lane.recall()
        waiting = [
            write.number
            for write in self.in_flight.values()
            if not write.launched or write.op in self._applying
        ]
        return min(waiting) - 1 if waiting else self.number

    @property
    def has_unlogged_write(self) -> bool:
        """Whether a write from an earlier connection has yet to reach the local disk."""
        return any(write.needs_local_sync for write in self._applying.values())

    def written_seq(self, peer: Peer) -> int:
        """Return the frame up to which all writes sent to the peer are in the local backing."""
        seq = min((write.after_seq for write in self._applying.values()), default=peer.sent_seq)
        return self._volume.lane.written_seq(seq)

    @property
    def pending(self) -> int:
        """The number of requests that are held, queued, in flight or waiting for the mark."""
        held = len(self._held) + len(self._awaiting_lease) + len(self.slots.waiting)
        begun = len(self.in_flight) + len(self._surveyed) + len(self._zeroings.waiting)
        blocked = len(self._blocked) + len(self._overtaken)
        return begun + self._carried + blocked + len(self._unacknowledged) + held

    def unsent_bytes(self) -> int:
        """Return the payload of the writes that are held or queued, or wait for their intents."""
        size_bytes = 0
        for entry in (
            *self.in_flight.values(),
            *self.slots.waiting,
            *self._blocked,
            *self._overtaken,
        ):
            if isinstance(entry, Write) and entry.kind is _WRITE and not entry.launched:
                size_bytes += entry.length
        for _method, arguments in self._held:
            if _WRITE in arguments[1:2]:  # they are those of `write`
                size_bytes += cast(int, arguments[3])
        return size_bytes

    def write(self, op: Op, kind: WriteKind, offset: int, length: int, fua: bool) -> None:
        """Accept a write of `length` > 0 bytes inside the volume."""
        if self.frozen:
            self._held.append((self.write, (op, kind, offset, length, fua)))
            return
        if self._volume.listed and self._meets_damage(op, kind, offset, length, fua):
            return
        write = Write(op, kind, offset, length, fua)
        if self._claim(write):
            self._begin(write)
        else:
            self._blocked.append(write)

    def _resume(self, _op: Op, rest: Write) -> None:
        """Continue a zeroing that has made way for a freeze."""
        if self._claim(rest):
            self._begin(rest)
        else:
            self._blocked.append(rest)

    def _meets_damage(self, op: Op, kind: WriteKind, offset: int, length: int, fua: bool) -> bool:
        """Return whether the partial-write rule holds a write back, or has rejected it."""
        (judged, may_go_on), self._judged_write = self._judged_write, (None, True)
        if judged is op:
            if not may_go_on:
                self._volume.outbox.add_rejected(op)
            return not may_go_on

        def on_judged(is_passed: bool) -> None:
            self._judged_write = op, is_passed
            self.thaw(_HEALING)
            self._judged_write = None, True

        # Later requests wait too, so that all keep their order.
        self.freeze(_HEALING)
        self._held.appendleft((self.write, (op, kind, offset, length, fua)))
        if self.heal_before((offset, length), on_judged):
            return True
        self._held.popleft()
        self._freezes.discard(_HEALING)
        return False

    def read(self, op: Op) -> None:
        """Accept a read. It is performed once the volume is thawed and has its read lease."""
        volume = self._volume
        if self.frozen:
            self._held.append((self.read, (op,)))
        elif volume.lease.reads_wait:
            self._awaiting_lease.append((self.read, op))
        else:
            assert volume.now <= volume.lease.ends_s, "lease rule: a read without a lease"
            volume.outbox.reads.append(op)

    @property
    def awaits_lease(self) -> bool:
        """Whether a request waits for the read lease."""
        return bool(self._awaiting_lease)

    def on_lease_renewed(self) -> None:
        """Resubmit the requests that waited for the read lease."""
        waiting, self._awaiting_lease = self._awaiting_lease, []
        for method, op in waiting:
            method(op)

    def flush(self, op: Op) -> None:
        """Accept a flush. Its reply waits until all writes acknowledged before it are durable."""
        if self.frozen:
            self._held.append((self.flush, (op,)))
        elif self._volume.lease.reads_wait:
            # A flush with nothing to sync asks no member. It would not cover a successor's writes.
            self._awaiting_lease.append((self.flush, op))
        else:
            self._expect_flush()
            self._flush(op, Waiter.FLUSH)

    def _expect_flush(self) -> None:
        """Notice a client that flushes after each write, as the log of a database does."""
        writes, self._flushed_number = self.number - self._flushed_number, self.number
        if writes:
            self._lockstep_flushes = self._lockstep_flushes + 1 if writes == 1 else 0
        if self._lockstep_flushes >= LOCKSTEP_FLUSHES:
            self._expected_number = self.number + 1

    def refuse(self, op: Op) -> None:
        """Drop a request that arrives while this node is not serving, and close the clients.

        Never reply with an error: that would turn the client's filesystem read-only, whereas a
        closed connection makes the client send the request again.
        """
        self._volume.outbox.abandon_clients = True
        self._volume.outbox.forget.append(op)

    def resubmit(self, replies: Iterable[Op], reads: Iterable[Op]) -> None:
        """Check again the replies and reads that were approved before a process pause."""
        volume = self._volume
        for op in replies:
            self.reply(op)
        for op in reads:
            if volume.is_primary and not (volume.failed or volume.is_withheld):
                self.read(op)
            else:
                self.refuse(op)

    def freeze(self, reason: str) -> None:
        """Hold new requests until `thaw` is called with the same `reason`."""
        self._freezes.add(reason)

    def thaw(self, reason: str) -> None:
        """Lift the freeze for `reason`. Held requests continue when no freeze is left."""
        self._freezes.discard(reason)
        self.release_held()

    def release_held(self) -> None:
        """Resubmit the requests held by a freeze, in arrival order, while the volume is thawed."""
        while self._held and not self.frozen:
            method, arguments = self._held.popleft()
            method(*arguments)

    def suppress_replies(self) -> None:
        """Suppress the replies to all requests in flight, because their clients were closed.

        A generation that is created only to finish those requests is then never marked `answered`.
        """
        self.replies_suppressed = True
        self._volume.outbox.forget += self._unacknowledged
        self._unacknowledged.clear()
        self.remove_mark()

    def allow_replies(self) -> None:
        """End `suppress_replies`. No request of the closed clients may be left."""
        self.replies_suppressed = False

    def drop_held(self) -> None:
        """Drop the requests that have not begun, because their clients were closed."""
        self._volume.outbox.forget += [arguments[0] for _, arguments in self._held]
        self._volume.outbox.forget += [op for _, op in self._awaiting_lease]
        self._held.clear()
        self._awaiting_lease.clear()

    def mark_unwritten(self) -> None:
        """Make the launched writes dirty that may now never reach the local disk.

        A peer may have reported them already, so no log has them.
        """
        self._volume.lane.recall()
        guest = self._volume.guest
        for write in self._applying.values():
            for peer in self._volume.peers.values():
                peer.mark_dirty(write.intent_offset, write.intent_bytes)
            if guest is not None:
                guest.mark_unsent(write.intent_offset, write.intent_bytes)

    def abandon(self) -> None:
        """Drop all requests without a reply, after a forced step-down or a disk failure."""
        volume = self._volume
        volume.lane.recall()
        for peer in volume.others():
            peer.forget_waiters()
            peer.awaiting.clear()
            peer.unreceived.clear()
        self.mark_unwritten()
        # Writes that the local disk is still working on are released later, in `disk_done`.
        volume.abandoned_writes.update(
            op for op, write in self._applying.items() if write.is_issued
        )
        volume.abandoned_writes.update(self._surveyed)
        elsewhere = [op for op in self.in_flight if op not in volume.abandoned_writes]
        waiting = (*self.slots.waiting, *self._blocked, *self._overtaken, *self._zeroings.waiting)
        blocked = [entry.op for entry in waiting if isinstance(entry, Write)]
        volume.outbox.forget += [*elsewhere, *blocked, *self._unacknowledged, *self._flushes]
        self.drop_held()
        self.in_flight.clear()
        self._applying.clear()
        self.adopted.clear()
        self._surveyed.clear()
        self._zeroings = Zeroings()
        self.ranges = Ranges()
        self._blocked.clear()
        self._overtaking.clear()
        self._overtaken.clear()
        self.slots.clear()
        self._unacknowledged.clear()
        self._flushes.clear()
        self.allow_replies()
        self._epoch += 1

    def reserve(self, reservation: Reservation) -> None:
        """Lock a range against writes. The lock is granted once earlier writes to it complete."""
        if self._claim(reservation):
            self._grant(reservation)
        else:
            self._blocked.append(reservation)

    def overtake(self, reservation: Reservation) -> None:
        """Grant a queued reservation now. `verify/overtaking.py` decides when that is safe."""
        is_surveyed = any(reservation.overlaps(trim) for trim in self._surveyed.values())
        if is_surveyed or reservation not in self._blocked:
            return
        # At the head of the queue, it holds back all that has yet to claim its range.
        self._blocked.remove(reservation)
        self._blocked.insert(0, reservation)
        self._overtaking.append(reservation)
        self._grant(reservation)

    def release(self, reservation: Reservation) -> None:
        """Unlock a reserved range, or cancel a reservation that has not been granted yet."""
        if reservation in self._blocked:
            self._blocked.remove(reservation)
        elif reservation.epoch == self._epoch:
            self.ranges.remove(reservation.offset)
        if reservation in self._overtaking:
            self._overtaking.remove(reservation)
            overtaken, self._overtaken = self._overtaken, []
            for write in overtaken:
                self._admit(write)
        self._admit_blocked()

    def _grant(self, reservation: Reservation) -> None:
        reservation.epoch = self._epoch
        reservation.granted()

    def disk_done(self, op: Op) -> None:
        """Record that a write has reached the local backing. It is not durable yet."""
        write = self.in_flight.get(op)
        if write is None:
            volume = self._volume
            if op in volume.abandoned_writes:
                volume.abandoned_writes.remove(op)
                volume.outbox.forget.append(op)
                if not volume.abandoned_writes:
                    volume.hooks.on_handshakes_unblocked()
            return
        self._applying.pop(op, None)
        syncs = self._volume.syncs
        syncs.unsynced.add(write.offset, write.length)
        self._volume.commits.pins.note(write.intent_offset)
        if write.syncs_early:
            syncs.request_background()
        self.one_done(write)

    def on_ack(self, peer: Peer, applied: int, durable: int, received: int = 0) -> None:
        """Handle a cumulative ACK with the peer's applied and durable watermarks, and its receipt.

        Raises `PeerError` if one moves backwards, or unless `durable <= applied <= sent_seq`.
        """
        if not (peer.acked_seq <= applied <= peer.sent_seq) or not (
            peer.durable_seq <= durable <= applied
        ):
            raise PeerError(f"ACK: {applied}/{durable} does not follow from what was sent")
        if received > peer.sent_seq:
            raise PeerError(f"ACK: frame {received} was not sent")
        peer.on_receipt(received)
        unreceived, known_seq = peer.unreceived, max(received, applied)
        while (write := unreceived.pop(known_seq)) is not None:
            self._on_known(write)
        if applied > peer.acked_seq:
            peer.on_applied(applied)
            recovering = self._recovering_members
            if recovering and applied > recovering.get(peer.name, applied):
                del recovering[peer.name]
            awaiting = peer.awaiting
            while (write := awaiting.pop(applied)) is not None:
                self.one_done(write)
        if durable > peer.durable_seq:
            peer.on_durable(durable)
        if peer.source is not None:
            peer.source.acked(applied, durable)

    def release_waiting(self, peer: Peer) -> None:
        """Release the writes and barriers that wait for a peer that is in sync or left the set."""
        peer.release_waiters(self.one_done)

    def on_recovery_started(self, peer: Peer) -> None:
        """Sync each write locally before it is acknowledged, until this member has recovered."""
        self._recovering_members[peer.name] = _END_NOT_SENT

    def on_recovery_end_sent(self, peer: Peer) -> None:
        """Let the ACK of the next frame end those syncs.

        The peer has not stored the end of its recovery yet, but will before it applies that frame.
        """
        if peer.name in self._recovering_members:
            self._recovering_members[peer.name] = peer.sent_seq

    def on_recovery_ended(self, peer: Peer) -> None:
        """End those syncs, because the peer has recovered or is no longer a member."""
        self._recovering_members.pop(peer.name, 0)

    def lost(self, peer: Peer) -> None:
        """Require a local sync before acknowledging writes that a disconnected peer has applied.

        The peer may lose or discard those writes before this node has stored the generation without
        it. Writes without a receipt wait for their dirty bits, which the caller sets in this turn.
        """
        self._recovering_members.pop(peer.name, 0)
        for write in peer.unreceived.writes():
            self._await_dirty_bits(write)
        for write in self._applying.values():
            write.needs_local_sync = True
            write.after_seq = 0  # the next connection counts anew
        self._sync_unacknowledged = bool(self._unacknowledged)

    def never_done(self, ops: list[Op]) -> None:
        """Release abandoned writes that were never submitted to the local disk."""
        self._volume.abandoned_writes.difference_update(ops)
        self._volume.outbox.forget += ops

    def one_done(self, write: Write) -> None:
        """Count one replica as done with the write: it applied it, or left the in-sync set."""
        write.waiting -= 1
        if write.waiting == 0:
            self._complete(write)

    def barrier(self, waiter: Waiter, then: Callable[[], None]) -> None:
        """Call `then` when all writes completed so far are durable here and on every member.

        This is the all-members rule for flushes. If a member is not established, a checkpoint
        barrier (`Waiter.CHECKPOINT`) is abandoned and never calls `then`.
        """
        named = self._volume.named()
        barrier = Barrier({peer.name for peer in named}, waiter, then)
        for peer in named:
            peer.require_durable(barrier)
        if waiter is Waiter.FLUSH or waiter is Waiter.WRITE:
            self._volume.syncs.require(barrier.local_done)
        else:
            self._volume.syncs.request(barrier.local_done)

    def _claim(self, entry: Write | Reservation) -> bool:
        """Claim the entry's byte range, and return whether that succeeded.

        It fails if the range overlaps one in flight, or a blocked entry, which must go first.
        """
        start, end = entry.offset, entry.offset + entry.length
        lane = self._volume.lane
        if self._carried and any(at < end and start < at + size for at, size in lane.spans()):
            lane.recall()
        if self._blocked and any(
            other.offset < end and start < other.offset + other.length for other in self._blocked
        ):
            return False
        return self.ranges.claim(start, end)

    def _begin(self, write: Write) -> None:
        """Continue with a write that has claimed its range."""
        if write.kind is _WRITE:
            self._admit(write)
        elif write.kind is _TRIM:
            self._surveyed[write.op] = write
            self._volume.outbox.disk.append(
                DiskJob(write.op, WriteKind.SURVEY, write.offset, write.length)
            )
        else:
            self._begin_zeroing(write)

    def on_surveyed(self, op: Op, parts: list[tuple[int, int]]) -> None:
        """Continue a trim, of whose range only these ascending parts (offset, length) hold data.

        The trim has held its range since before the survey, so the holes are still holes.
        """
        write = self._surveyed.pop(op, None)
        if write is None:
            self.disk_done(op)  # it was abandoned
            return
        position = write.offset
        for offset, length in parts:
            assert position <= offset < offset + length <= write.offset + write.length
            position = offset + length
        if self._volume.gate.saves:
            # A hole that has a digest may be damage, which the save must find.
            parts = joined(parts + self._volume.coverage.digested(write.offset, write.length))
        end = write.offset + write.length
        for start, stop, _ in overlapping(self._volume.listed, write.offset, end):
            # A listed hole may be damage. Its trim changes the peer, and so needs an intent.
            start = max(start, write.offset)
            parts = joined([*parts, (start, min(stop, end) - start)])
        write.limit_changes(parts)
        self._begin_zeroing(write)

    def _begin_zeroing(self, write: Write) -> None:
        if is_small(write) or not (self._volume.gate.saves or self.peer_saves()):
            self._admit_zeroing(write)
        else:
            self._zeroings.waiting.append(write)
            self._admit_pieces()

    def _admit_zeroing(self, write: Write) -> None:
        if write.kind is _TRIM:
            self._volume.coverage.on_hole_zeroed(write.offset, write.length)
        self._admit(write)

    def _admit_pieces(self) -> None:
        while (piece := self._zeroings.take()) is not None:
            self._admit_zeroing(piece)

    def _on_zeroed(self, piece: Write) -> bool:
        """Begin the next pieces. Return whether this one has ended its request."""
        rest = self._zeroings.end(piece)
        if self.replies_suppressed:
            rest = None
        if rest is not None:
            is_claimed = self.ranges.claim(rest.offset, rest.offset + rest.length)
            assert is_claimed, "another write has entered the range of a zeroing"
            if piece.changes is not None and rest.changes is None:
                self._begin(rest)  # the survey may have stopped here, and called the rest data
            else:
                self._zeroings.waiting.append(rest)
        # A freeze holds all clients until the volume is drained, which must not take a whole trim.
        # A blocked write may have to follow a zeroing, and a healed one must stay the first held.
        if self.frozen and _HEALING not in self._freezes and not self.has_blocked_write:
            while self._zeroings.waiting:
                held = self._zeroings.waiting.pop()
                self.ranges.remove(held.offset)
                self._held.appendleft((self._resume, (held.op, held)))
        self._admit_pieces()
        return rest is None

    def _admit(self, write: Write) -> None:
        intents = self._volume.intents
        most = len(intents.hot) + intents.clearing + (write.length >> intents.shift) + 2
        if (self.slots.waiting or most > intents.limit) and not self.slots.takes(write):
            return
        self._admit_now(write)

    def on_slots_freed(self) -> None:
        """Admit writes that wait for intent slots. Call once cleared intents are durable."""
        self.slots.made(self._admit_now)

    def _is_overtaken(self, write: Write) -> bool:
        return any(reservation.overlaps(write) for reservation in self._overtaking)

    def _admit_now(self, write: Write) -> None:
        if self._overtaking and self._is_overtaken(write):
            self._overtaken.append(write)
            return
        self.in_flight[write.op] = write
        self.number += 1
        write.number = self.number
        if write.number == self._expected_number:
            write.syncs_early = True
        volume = self._volume
        length = write.intent_bytes
        if not length or volume.intents.touch(write.intent_offset, length, write.number):
            self._launch(write)
        else:
            self._launch_once_marked(write)

    def _launch_once_marked(self, write: Write) -> None:
        # A separate method, because a closure would slow down every call of `_admit_now`.
        volume, epoch = self._volume, self._epoch
        volume.commits.request(lambda: self._launch(write) if epoch == self._epoch else None)

    def _launch(self, write: Write) -> None:
        volume = self._volume
        if write.changes is not None and self._holes_may_differ():
            del self.in_flight[write.op]
            write.limit_changes([(write.offset, write.length)])
            self._admit(write)
            return
        write.launched = True
        self._applying[write.op] = write
        write.waiting = 1
        for peer in volume.peers.values():
            write.after_seq = peer.sent_seq
            must_know = not self.is_eager and peer.is_member
            replicate(peer, write, FLAG_RECEIPT if must_know else 0)
            if must_know and not peer.mirroring:
                write.holds += 1
                self._await_dirty_bits(write)
            elif must_know and peer.keeps_log:
                write.holds += 1
                peer.unreceived.append(peer.sent_seq, write)
        if volume.guest is not None:
            _replicate_to_guest(volume.guest, write)
        assert write.waiting >= len(volume.record.lineage[0].members), (
            "all-members rule: one is not waited for"
        )
        if write.intent_bytes:
            is_marked = volume.intents.durable(write.intent_offset, write.intent_bytes)
            assert is_marked, "data before its intent"
        if volume.gate.is_on:
            self._pass_gate(write)
        if not write.holds:
            self._issue(write)

    def _pass_gate(self, write: Write) -> None:
        """Keep the write from the local disk until the snapshots have the blocks' old content."""
        gate, save_number = self._volume.gate, 0
        if write.changes is None:
            save_number = gate.request(write.offset, write.length, write.kind is not _WRITE)
        else:
            for offset, length in write.changes:
                save_number = max(save_number, gate.request(offset, length, True))
        if save_number:
            self._await_save(write, save_number)

    def _await_save(self, write: Write, save_number: int) -> None:
        epoch, write.holds = self._epoch, write.holds + 1
        self._volume.gate.after(
            save_number, lambda: self._on_known(write) if epoch == self._epoch else None
        )

    def _await_dirty_bits(self, write: Write) -> None:
        epoch = self._epoch
        self._volume.commits.request(
            lambda: self._on_known(write) if epoch == self._epoch else None, with_maps=True
        )

    def _on_known(self, write: Write) -> None:
        """Count one of the write's `holds` as ended."""
        write.holds -= 1
        if not write.holds:
            self._issue(write)

    def _issue(self, write: Write) -> None:
        """Send a launched write to the local disk, once it touches no pin."""
        assert not write.holds, "receipt rule: a member does not know of this write"
        volume = self._volume
        if volume.commits.pins.admits(
            write.offset, write.length, write.op if write.kind is _WRITE else None
        ):
            write.is_issued = True
            volume.outbox.disk.append(DiskJob(write.op, write.kind, write.offset, write.length))
        else:
            self._issue_once_unpinned(write)

    def _issue_once_unpinned(self, write: Write) -> None:
        epoch = self._epoch
        self._volume.commits.request(lambda: self._issue(write) if epoch == self._epoch else None)

    def _holes_may_differ(self) -> bool:
        """Return whether a member acknowledges writes before its replica is known to be equal."""
        return any(peer.mirroring and not peer.is_established for peer in self._volume.named())

    def _complete(self, write: Write) -> None:
        del self.in_flight[write.op]
        self.ranges.remove(write.offset)
        if write.kind is not _WRITE and not self._on_zeroed(write):
            pass  # the last piece has the reply
        elif write.fua:
            self._flush(write.op, Waiter.WRITE)
        elif self._recovering_members or write.needs_local_sync:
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
                self._begin(entry)
            elif not entry.is_granted:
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
        """Reply to a finished request, now or as soon as `_may_acknowledge` allows it."""
        if self.replies_suppressed:
            self._volume.outbox.forget.append(op)
            return
        if self._may_acknowledge() or (waiter is Waiter.FLUSH and self._set_is_stored()):
            self._volume.outbox.replies.append(op)
            return
        self._unacknowledged.append(op)
        if len(self._unacknowledged) == 1 and not self._volume.unconfirmed_peers:
            # During revalidation after a process pause, leave this to `reply_to_waiting`. The
            # generation may have been superseded, and can be discarded only while it is unmarked.
            self.mark_answered()

    def _set_is_stored(self) -> bool:
        """Return whether the current generation is stored and no revalidation is pending.

        That suffices to reply to a flush, without the `answered` mark. A member that is promoted in
        this node's place has every write that the flush covers.
        """
        stored, record = self._volume.commits.stored, self._volume.record
        is_stored = stored.generation.id == record.generation.id and is_announced(record)
        return is_stored and not self._volume.unconfirmed_peers

    def _may_acknowledge(self) -> bool:
        """Return whether writes may be acknowledged now.

        The current generation, with its in-sync set and its `answered` mark, must be durable (see
        the peer-loss rule). No revalidation after a process pause may be pending.
        """
        volume = self._volume
        if volume.unconfirmed_peers:
            return False
        record, stored = volume.record, volume.commits.stored
        if record is not self._judged[0] or stored is not self._judged[1]:
            # Both records are immutable, so the result holds until one of them is replaced.
            generation = stored.generation
            # A pending commit that removes the mark may already have reached the disk.
            answered = generation.answered and not self.mark_removals_pending
            answered = answered and generation.id == record.generation.id
            self._judged = record, stored, answered and is_announced(record)
        return self._judged[2]

    def mark_answered(self) -> None:
        """Store the current generation's `answered` mark, then send the replies that wait for it.

        While this node revalidates its peers after a process pause, it neither replies nor marks a
        generation.
        """
        record = self._volume.record
        if self._volume.unconfirmed_peers:
            return  # `reply_to_waiting` retries after the revalidation
        if not is_announced(record):
            return  # or after the last confirmation
        if not record.generation.answered:
            self._volume.change_record(self._volume.record.set_answered(True))
            self.marked_ahead = record.generation.id
        self._volume.commits.request(self.reply_to_waiting)

    def on_created_with_mark(self) -> None:
        """Record that the current generation was created `answered`, ahead of its first reply."""
        self.marked_ahead = self._volume.record.generation.id

    def make_mark_final(self) -> None:
        """Keep a stored `answered` mark for good, because a reply is about to leave under it."""
        stored = self._volume.commits.stored.generation
        if stored.answered and stored.id == self.marked_ahead:
            self.marked_ahead = 0

    def remove_mark(self) -> None:
        """Remove the `answered` mark if this process set it and has sent no reply under it.

        Call this when replies are no longer allowed. Without the mark, this node can still discard
        its generation in favour of a peer that was promoted in its place.
        """
        volume = self._volume
        record, marked = volume.record, self.marked_ahead
        if marked and marked == record.generation.id:
            self.marked_ahead = 0
            self.mark_removals_pending += 1
            volume.change_record(volume.record.set_answered(False))
            volume.commits.request(self._mark_removed)

    def _mark_removed(self) -> None:
        self.mark_removals_pending -= 1
        self._judged = (None, None, False)

    def reply_to_waiting(self) -> None:
        """Send the replies that waited for the mark or a revalidation, if they may leave now."""
        if not self._unacknowledged or self._volume.unconfirmed_peers:
            return
        if not self._may_acknowledge():
            self.mark_answered()  # a new generation was created meanwhile, and needs its mark
            return
        unanswered, self._unacknowledged = self._unacknowledged, []
        sync, self._sync_unacknowledged = (
            self._sync_unacknowledged or bool(self._recovering_members),
            False,
        )
        if sync:
            for op in unanswered:
                self._reply_synced(op)
        else:
            self._volume.outbox.replies += unanswered

    # The lane.

    @property
    def takes_requests(self) -> bool:
        """Whether a new request would begin at once, and behind no held one."""
        return not (self._freezes or self._held or self._awaiting_lease or self.replies_suppressed)

    @property
    def replies_at_once(self) -> bool:
        """Whether a complete write is acknowledged without any further step."""
        return self._may_acknowledge() and not (self.marked_ahead or self._unacknowledged)

    @property
    def has_recovering_member(self) -> bool:
        """Whether each write must be synced locally before it is acknowledged."""
        return bool(self._recovering_members)

    def claimed_ranges(self) -> list[Range]:
        """Return the ranges that a new write would have to wait for."""
        claimed = [(start, end, False) for start, end in self.ranges.all()]
        return claimed + [(each.offset, each.offset + each.length, False) for each in self._blocked]

    def on_carried(self, journal: Journal) -> None:
        """Record the writes that the lane has launched, and those that it has written locally."""
        volume = self._volume
        self._carried = journal.writes_in_flight
        if journal.begun:
            volume.intents.on_carried(journal.begun, self.number + 1)
            volume.gate.on_carried(journal.begun)
            self.number += len(journal.begun)
        if journal.written:
            volume.commits.pins.note_all(journal.written)

    def prepare_intents(self, spans: list[tuple[int, int]]) -> bool:
        """Store the intents for writes that wait in the lane. Return False if slots are short."""
        intents = self._volume.intents
        # The regions need a number above those that a running checkpoint may clear.
        self.number += 1
        for offset, length in spans:
            if not intents.has_free_slots(intents.missing(offset, length)):
                return False
            if not intents.touch(offset, length, self.number):
                self._volume.commits.request()
        return True

    def adopt(self, write: Write) -> None:
        """Enter a write that the lane has launched. It waits only for the local disk so far."""
        is_claimed = self.ranges.claim(write.offset, write.offset + write.length)
        assert is_claimed, "two writes to one range are in flight"
        self._carried -= 1
        self.in_flight[write.op] = self._applying[write.op] = write
        write.launched = True
        write.waiting = 1
        if not write.is_issued:
            # The caller may be halfway through a change of state, so nothing may start now.
            write.holds = 1
            self.adopted.append(write)

    def await_ack(self, write: Write, peer: Peer, seq: int) -> None:
        """Let an adopted write wait until the peer has applied frame `seq`."""
        if seq > peer.acked_seq:
            write.waiting += 1
            peer.awaiting.insert(seq, write)

    def await_receipt(self, write: Write, peer: Peer, seq: int) -> None:
        """Keep an adopted write from the local disk until the peer has received frame `seq`."""
        if seq > max(peer.acked_seq, peer.received_seq):
            assert not write.is_issued, "receipt rule: a member does not know of this write"
            write.holds += 1
            peer.unreceived.insert(seq, write)

    def resume_adopted(self) -> None:
        """Let the adopted writes go on to the local disk."""
        adopted, self.adopted = self.adopted, []
        for write in adopted:
            if self._volume.gate.is_on:
                self._pass_gate(write)
            self._on_known(write)


def is_announced(record: VolumeRecord) -> bool:
    """Return whether the announcement rule allows replies under the current generation.

    Beside a follower, a generation can begin while requests are in flight. A replica's ACK then
    does not show that it has stored the generation, so only its confirmation counts.
    """
    if not any(entry.follower for entry in record.lineage[:2]):
        return True
    current = record.generation
    confirmed = {known.node_id for known in record.peers if known.base_from == current.id}
    return confirmed.issuperset({*current.named} - {record.node_id})


def replicate(peer: Peer, write: Write, flags: int) -> None:
    """Send a launched write to a peer, or mark it dirty if the peer does not receive it."""
    if not peer.mirroring:
        _mark_for_absent(peer, write)
        return
    if write.changes is not None:
        _replicate_changes(peer, write, write.changes, flags | FLAG_PUNCH)
        return
    offset, length = write.offset, write.length
    if write.kind is _WRITE and length <= PAYLOAD_BYTES_MAX:
        seq = peer.send_numbered(_WRITE_FRAME, offset, length, flags, write.op)
    else:
        seq = _send_pieces(peer, write, flags)
    peer.note_sent(seq, offset, length)
    if peer.is_named:
        write.waiting += 1
        peer.awaiting.append(seq, write)
        if write.syncs_early:
            peer.ask_sync()


def _replicate_to_guest(guest: Peer, write: Write) -> None:
    """Send a write to the guest, or mark it for later. Only a follower is waited for."""
    source = guest.source
    if guest is guest.volume.third and (guest.is_named or guest.phase is Phase.JOINING):
        replicate(guest, write, 0)
    elif source is None or not guest.mirroring:
        guest.mark_dirty(write.intent_offset, write.intent_bytes)
    elif source.takes_write(write.offset, write.length, write.length * (write.kind is _WRITE)):
        replicate(guest, write, 0)


def _mark_for_absent(peer: Peer, write: Write) -> None:
    """Mark a write dirty for a peer that cannot receive it. The write still waits for a member.

    A hole needs no mark. If the peer has something else there, a dirty bit or an intent already
    says so.
    """
    for offset, length in (
        [(write.offset, write.length)] if write.changes is None else write.changes
    ):
        peer.mark_dirty(offset, length)
    if peer.is_named:
        write.waiting += 1
        peer.add_waiting_write(write)


def _replicate_changes(
    peer: Peer, write: Write, changes: list[tuple[int, int]], flags: int
) -> None:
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
    if peer.is_named:
        write.waiting += 1
        peer.awaiting.append(peer.sent_seq, write)


def _send_pieces(peer: Peer, write: Write, flags: int) -> int:
    """Send a trim, a zeroing or a write too large for one frame. Return the last frame's number."""
    if write.kind is not _WRITE:
        flags |= FLAG_PUNCH if write.kind is WriteKind.TRIM else 0
        return send_zeroes(peer, Type.ZERO, write.offset, write.length, flags)
    op, offset, end = write.op, write.offset, write.offset + write.length
    while end - offset > PAYLOAD_BYTES_MAX:
        peer.send_numbered(_WRITE_FRAME, offset, PAYLOAD_BYTES_MAX, 0, op)
        offset += PAYLOAD_BYTES_MAX
    return peer.send_numbered(_WRITE_FRAME, offset, end - offset, flags, op)


def send_zeroes(peer: Peer, kind: Type, offset: int, length: int, flags: int) -> int:
    """Queue a range of zeroes as frames of the stream; return the last one's number."""
    end = offset + length
    while end - offset > ZERO_BYTES_MAX:
        # A frame that ended inside a block would leave that block allocated.
        count = ZERO_BYTES_MAX - offset % 4096
        peer.send_numbered(kind, offset, count, flags, None)
        offset += count
    return peer.send_numbered(kind, offset, end - offset, flags, None)
