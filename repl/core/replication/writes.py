"""Client requests, from acceptance to their single reply.

An ordinary write takes these steps. The methods of `ClientWrites` come in the same order.

1. `write` locks its byte range, so that it overlaps no write in flight.
2. `_admit` gives it a number and write intents, once there are intent slots for it.
3. `_launch` sends it to the peers, once those intents are durable.
4. `_issue` sends it to the local disk when every member has received it, or when dirty bits for it
   are stored (the receipt rule). An eager primary does not wait for that. The write also waits
   until the snapshots have saved its blocks.
5. `disk_done` and `on_ack` count the replicas that have applied it.
6. `_complete` unlocks its range when this node and every member have applied it, and replies. A FUA
   write must first be durable on all of them.

Whatever can delay a request, or adds steps to it, has a module of its own:

- `freezes.py`: new requests wait while the volume is frozen.
- `heals.py`: a write to a part of a damaged block waits until the block is healed.
- `range_locks.py`: a write waits for overlapping writes, and for a resync or check of its range.
- `trims.py`: a trim or a zeroing is surveyed and cut into pieces between steps 1 and 2.
- `intent_slots.py`: a write waits for intent slots.
- `guarded.py`: a write to listed damage waits for space, for a save and for a commit after step 2.
- `replies.py`: a reply waits for a sync, or for its generation's `answered` mark.

The lane carries ordinary writes past this module, which enters them in bulk (`on_carried`). It
takes over one in flight (`adopt`) when it must complete or abandon that write itself.

This module does no I/O and never sees data. The rules that comments name are defined in
`docs/internals/replication.md`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from repl.core.model.differences import BLOCK_BYTES, overlapping
from repl.core.model.lane import Journal
from repl.core.model.outbox import DiskJob, Op, WriteKind
from repl.core.model.states import Phase
from repl.core.model.write import Stage, Write
from repl.core.replication.freezes import Freezes, HeldRequest
from repl.core.replication.guarded import GuardedWrites
from repl.core.replication.heals import Heals, Verdict
from repl.core.replication.intent_slots import IntentSlots
from repl.core.replication.range_locks import RangeLocks
from repl.core.replication.replies import Replies
from repl.core.replication.trims import Trims, send_sparse_trim, send_zeroes
from repl.core.state.durability import Barrier, Waiter
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import FLAG_PUNCH, FLAG_RECEIPT, PAYLOAD_BYTES_MAX, PeerError, Type

#: Aliases for use in every write: looking up an enum member is several times slower.
_WRITE: Final = WriteKind.WRITE
_TRIM: Final = WriteKind.TRIM
_WRITE_FRAME: Final = Type.WRITE
_UNSENT: Final = Stage.UNSENT
_LAUNCHED: Final = Stage.LAUNCHED
_ISSUED: Final = Stage.ISSUED

#: After this many flushes in a row that each followed a single write, the next write is synced
#: without waiting for its flush.
LOCKSTEP_FLUSHES: Final = 2


class ClientWrites:
    """All client requests of a volume that have not had their reply yet."""

    def __init__(self, volume: VolumeState) -> None:
        self._volume = volume
        self.freezes = Freezes(volume)
        self.heals = Heals(volume, self.freezes)
        self.locks = RangeLocks(volume, self._begin, self._admit, self._judge_waiting_anew)
        self.trims = Trims(
            volume, self.locks, self.freezes, self.heals, self._admit, self._judge, self._withdraw
        )
        self.slots = IntentSlots(volume.intents)
        self.guarded = GuardedWrites(
            volume,
            self._request_save,
            self._launch_once_marked,
            self._on_abandoned_done,
            self._restarts_for_heal,
        )
        self.replies = Replies(volume)
        #: The writes that are admitted and not complete, except for those in the lane.
        self.in_flight: dict[Op, Write] = {}
        #: Those of them that are launched but have not reached the local backing yet.
        self._applying: dict[Op, Write] = {}
        #: Adopted writes whose local part has not begun. The end of the turn lets them go on.
        self.adopted: list[Write] = []
        #: The export's clients, as the data path last reported them.
        self.client_names: list[str] = []
        #: Whether local writes start without a receipt. `Eagerness` decides that.
        self.is_eager = False
        #: The number of the last admitted write. Each hot region records that of its last write.
        self.number = 0
        #: The number that the regions of the lane's waiting writes were last given.
        self._prepared_number = 0
        #: Reads and flushes that wait for the read lease: (method, request).
        self._awaiting_lease: list[tuple[Callable[[Op], None], Op]] = []
        #: `number` at the last flush, and how many flushes in a row followed a single write.
        self._flushed_number = 0
        self._lockstep_flushes = 0
        #: The number of the write that is expected to be flushed next, or 0.
        self._expected_number = 0
        #: Incremented by `abandon`, so that late callbacks for abandoned requests do nothing.
        self._epoch = 0

    # The path of an ordinary write.

    def write(self, op: Op, kind: WriteKind, offset: int, length: int, fua: bool) -> None:
        """Accept a write of `length` > 0 bytes inside the volume."""
        write = Write(op, kind, offset, length, fua)
        if self.freezes.is_frozen:
            self.freezes.hold(self._as_held(write))
        elif self._volume.listed or self._volume.coverage.condemned.ranges or self.heals.suspected:
            self._on_verdict(write, self.heals.judge(write))
        elif self.locks.lock(write):
            self._begin(write)

    def _begin(self, write: Write) -> None:
        """Continue with a write that has locked its range."""
        if write.kind is _WRITE:
            self._admit(write)
        else:
            self.trims.begin(write)

    def _admit(self, write: Write) -> None:
        """Admit a write, or queue it if intent slots are short."""
        intents = self._volume.intents
        # This upper bound spares most writes the exact count in `takes`.
        most = len(intents.hot) + intents.clearing + (write.length >> intents.shift) + 2
        if (self.slots.waiting or most > intents.limit) and not self.slots.takes(write):
            return
        self._admit_now(write)

    def _admit_now(self, write: Write) -> None:
        """Number a write that has its intent slots, and launch it once its intents are durable."""
        if self.locks.overtaking and self.locks.is_overtaken(write):
            self.locks.overtaken.append(write)
            return
        self.in_flight[write.op] = write
        self.number += 1
        write.number = self.number
        if write.number == self._expected_number:
            write.syncs_early = True
        volume = self._volume
        length = write.intent_bytes
        if length and volume.coverage.guards.ranges and self.guarded.takes(write):
            return
        if write.kind is _TRIM:
            volume.coverage.on_hole_zeroed(write.offset, write.length)
        if not length or volume.intents.touch(write.intent_offset, length, write.number):
            self._launch(write)
        else:
            self._launch_once_marked(write)

    def _launch(self, write: Write) -> None:
        """Send a write to the peers, and then to the local disk unless something holds it."""
        volume = self._volume
        if write.changes is not None and self._holes_may_differ():
            # This trim must treat its holes as data, so it needs intents for its whole range.
            del self.in_flight[write.op]
            write.limit_changes([(write.offset, write.length)])
            self._admit(write)
            return
        write.stage = _LAUNCHED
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
        if volume.extra is not None:
            _replicate_to_extra(volume.extra, write)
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

    def _issue(self, write: Write) -> None:
        """Send a launched write to the local disk, once no pin or stored loss holds it back."""
        assert not write.holds, "receipt rule: a member does not know of this write"
        volume = self._volume
        condemned = volume.coverage.condemned
        if condemned.maybe_stored and condemned.holds_back(write.offset, write.length):
            self._issue_once_unpinned(write)
        elif volume.commits.pins.admits(
            write.offset, write.length, write.op if write.kind is _WRITE else None
        ):
            write.stage = _ISSUED
            volume.outbox.disk.append(DiskJob(write.op, write.kind, write.offset, write.length))
        else:
            self._issue_once_unpinned(write)

    def disk_done(self, op: Op) -> None:
        """Record that a write has reached the local backing. It is not durable yet."""
        write = self.in_flight.get(op)
        if write is None:
            self._on_abandoned_done(op)
            return
        self._applying.pop(op, None)
        syncs = self._volume.syncs
        syncs.unsynced.add(write.offset, write.length)
        self._volume.commits.pins.note(write.intent_offset)
        if write.syncs_early:
            syncs.request_background()
        condemned = self._volume.coverage.condemned
        if condemned.recorded and condemned.is_releasing(write.offset, write.length):
            self._release_once_durable(write)
        else:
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
        unreceived = peer.unreceived
        known_seq = max(received, applied)
        while (write := unreceived.pop(known_seq)) is not None:
            self._end_hold(write)
        if applied > peer.acked_seq:
            peer.on_applied(applied)
            if self.replies.recovering_members:
                self.replies.on_applied(peer, applied)
            awaiting = peer.awaiting
            while (write := awaiting.pop(applied)) is not None:
                self.one_done(write)
        if durable > peer.durable_seq:
            peer.on_durable(durable)
        if peer.source is not None:
            peer.source.acked(applied, durable)

    def one_done(self, write: Write) -> None:
        """Count one replica as done with the write: it applied it, or left the in-sync set."""
        write.waiting -= 1
        if write.waiting == 0:
            self._complete(write)

    def _complete(self, write: Write) -> None:
        """Unlock the range of a write that all replicas have applied, and reply to it."""
        del self.in_flight[write.op]
        locks = self.locks
        replies = self.replies
        locks.ranges.remove(write.offset)
        ends_request = True
        if write.kind is not _WRITE:
            ends_request = self.trims.on_complete(write, is_client_gone=replies.are_suppressed)
        if ends_request:
            if write.fua:
                self.barrier(Waiter.WRITE, replies.defer(write.op, Waiter.WRITE))
            elif replies.recovering_members or write.needs_local_sync:
                replies.reply_synced(write.op)
            else:
                replies.reply(write.op)
        if locks.blocked:
            locks.retry_blocked()

    # The waits on that path. A closure slows down every call of the method that contains it, so
    # each wait is a method of its own.

    def _as_held(self, write: Write) -> HeldRequest:
        """Return a new write in the form in which it waits for the end of a freeze."""
        # The rest of a zeroing must keep the sync that its earlier pieces need.
        fua = write.fua or write.needs_local_sync
        resubmit = partial(self.write, write.op, write.kind, write.offset, write.length, fua)
        payload_bytes = write.length if write.kind is _WRITE else 0
        return HeldRequest(write.op, resubmit, payload_bytes)

    def _on_verdict(self, write: Write, verdict: Verdict) -> None:
        """Act on the verdict of the damage check, or of the heal that it has called for."""
        if verdict is Verdict.HEAL_FIRST:
            write.has_tried_heal = True
            self.heals.start(write, self._as_held(write), partial(self._on_verdict, write))
        elif verdict is Verdict.REJECT:
            self._volume.outbox.add_rejected(write.op)
        else:
            if self._volume.coverage.marks_damage_in(write.offset, write.length):
                # A power loss would bring the damage back, and nothing would mark it any more.
                write.fua = write.syncs_early = True
            if self.locks.lock(write):
                self._begin(write)

    def _judge(self, write: Write) -> None:
        """Let a write that has no lock begin, unless damage is in its way."""
        self._on_verdict(write, self.heals.judge(write))

    def on_damage_listed(self) -> None:
        """Judge the waiting writes again, after a finding or a mismatch without a reservation."""
        self._judge_waiting_anew()
        self.locks.retry_blocked()

    def _judge_waiting_anew(self) -> None:
        """Resubmit the writes that are not admitted, if a check has found damage in their way."""
        if not self.heals.take_news():
            return
        locks = self.locks
        trims = self.trims
        # These have their locks, but a check may have overtaken them.
        queues = (locks.overtaken, self.slots.waiting, trims.pieces.waiting)
        outdated = [
            (queue, write)
            for queue in queues
            for write in queue
            if self.heals.meets_damage(trims.pieces.with_rest(write))
        ]
        if not (outdated or any(map(self.heals.meets_damage, locks.waiting_writes()))):
            return
        withdrawn = []
        for queue, write in outdated:
            queue.remove(write)
            locks.ranges.remove(write.offset)
            withdrawn.append(trims.pieces.with_rest(write))
            trims.pieces.end(write)
        self._hold_ahead(withdrawn)
        if outdated:
            self.on_slots_freed()
            trims.admit_next_pieces()
        self.freezes.release_held()

    def _restarts_for_heal(self, write: Write) -> bool:
        """Resubmit an admitted write that has changed nothing, if it needs a heal by now."""
        # The held requests of closed clients have been dropped, and none may follow them.
        if write.has_tried_heal or self.replies.are_suppressed:
            return False
        if self.heals.judge(write) is not Verdict.HEAL_FIRST:
            return False
        del self.in_flight[write.op]
        request = self.trims.pieces.with_rest(write)
        self.trims.pieces.end(write)
        self._withdraw(request)
        self.trims.admit_next_pieces()
        return True

    def _withdraw(self, write: Write) -> None:
        """Unlock and resubmit a write that is in no queue, and not in flight."""
        self.locks.ranges.remove(write.offset)
        self._hold_ahead([write])
        self.freezes.release_held()
        self.locks.retry_blocked()

    def _hold_ahead(self, writes: list[Write]) -> None:
        """Requeue unlocked writes at the head of the freeze queue, so that they restart first."""
        # All that wait for a lock go back too, so that they keep their order.
        for write in reversed(writes + self.locks.withdraw_writes()):
            self.freezes.hold_first(self._as_held(write))

    def on_surveyed(self, op: Op, parts: list[tuple[int, int]]) -> None:
        """Continue a trim, of whose range only these parts (offset, length) hold data."""
        if op in self.trims.in_survey:
            self.trims.on_surveyed(op, parts)
        else:
            self.disk_done(op)  # it was abandoned

    def on_slots_freed(self) -> None:
        """Admit writes that wait for intent slots. Call once cleared intents are durable."""
        self.slots.admit_waiting(self._admit_now)

    def _release_once_durable(self, write: Write) -> None:
        """End a write's local part once it is durable, and the release of its blocks is stored."""
        volume = self._volume
        epoch = self._epoch

        def on_synced() -> None:
            if epoch == self._epoch:
                volume.coverage.condemned.record_release(write.offset, write.length)
                volume.commits.request(on_stored)

        def on_stored() -> None:
            if epoch == self._epoch:
                self.one_done(write)

        volume.syncs.request(on_synced)

    def _launch_once_marked(self, write: Write) -> None:
        """Launch a write after the commit that stores its intents."""
        epoch = self._epoch
        self._volume.commits.request(lambda: self._launch(write) if epoch == self._epoch else None)

    def _holes_may_differ(self) -> bool:
        """Return whether another replica or a backup may have data in a trim's holes.

        Without digests, any hole may be damage. And a member acknowledges writes before its replica
        is known to be equal.
        """
        volume = self._volume
        if not volume.coverage.is_on:
            return True
        return any(peer.mirroring and not peer.is_established for peer in volume.named())

    def _await_dirty_bits(self, write: Write) -> None:
        """End one hold of a write after the commit that stores its dirty bits."""
        epoch = self._epoch
        self._volume.commits.request(
            lambda: self._end_hold(write) if epoch == self._epoch else None, with_maps=True
        )

    def _pass_gate(self, write: Write) -> None:
        """Keep the write from the local disk until the snapshots have the blocks' old content."""
        save_number = self._request_save(write)
        if save_number:
            self._await_save(write, save_number)

    def _request_save(self, write: Write) -> int:
        """Announce a write to the gate. Return its save number, or 0 if it need not wait."""
        gate = self._volume.gate
        save_number = 0
        if write.changes is None:
            save_number = gate.request(write.offset, write.length, write.kind is not _WRITE)
        else:
            for offset, length in write.changes:
                save_number = max(save_number, gate.request(offset, length, True))
        return save_number

    def _await_save(self, write: Write, save_number: int) -> None:
        """Hold a write until the snapshots have finished this save."""
        write.holds += 1
        epoch = self._epoch
        self._volume.gate.after(
            save_number, lambda: self._end_hold(write) if epoch == self._epoch else None
        )

    def _end_hold(self, write: Write) -> None:
        """Count one of the write's `holds` as ended. The last one issues the write."""
        write.holds -= 1
        if not write.holds:
            self._issue(write)

    def _issue_once_unpinned(self, write: Write) -> None:
        """Issue a write after the commit that frees its range of pins and condemnations."""
        epoch = self._epoch
        self._volume.commits.request(lambda: self._issue(write) if epoch == self._epoch else None)

    # Reads and flushes.

    def read(self, op: Op) -> None:
        """Accept a read. It is performed once the volume is thawed and has its read lease."""
        volume = self._volume
        if self.freezes.is_frozen:
            self.freezes.hold(HeldRequest(op, partial(self.read, op)))
        elif volume.lease.reads_wait:
            self._awaiting_lease.append((self.read, op))
        else:
            assert volume.now <= volume.lease.ends_s, "lease rule: a read without a lease"
            volume.outbox.reads.append(op)

    def flush(self, op: Op) -> None:
        """Accept a flush. Its reply waits until all writes acknowledged before it are durable."""
        if self.freezes.is_frozen:
            self.freezes.hold(HeldRequest(op, partial(self.flush, op)))
        elif self._volume.lease.reads_wait:
            # A flush with nothing to sync asks no member. It would not cover a successor's writes.
            self._awaiting_lease.append((self.flush, op))
        else:
            self._expect_flush()
            self.barrier(Waiter.FLUSH, self.replies.defer(op, Waiter.FLUSH))

    def _expect_flush(self) -> None:
        """Notice a client that flushes after each write, as the log of a database does."""
        writes = self.number - self._flushed_number
        self._flushed_number = self.number
        if writes == 1:
            self._lockstep_flushes += 1
        elif writes:
            self._lockstep_flushes = 0
        if self._lockstep_flushes >= LOCKSTEP_FLUSHES:
            self._expected_number = self.number + 1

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

    @property
    def awaits_lease(self) -> bool:
        """Whether a request waits for the read lease."""
        return bool(self._awaiting_lease)

    def on_lease_renewed(self) -> None:
        """Resubmit the requests that waited for the read lease."""
        waiting = self._awaiting_lease
        self._awaiting_lease = []
        for method, op in waiting:
            method(op)

    # The loss of a peer, of the clients, or of the primary role.

    def lost(self, peer: Peer) -> None:
        """Require a local sync before acknowledging writes that a disconnected peer has applied.

        The peer may lose or discard those writes before this node has stored the generation without
        it. Writes without a receipt wait for their dirty bits, which the caller sets in this turn.
        """
        for write in peer.unreceived.writes():
            self._await_dirty_bits(write)
        for write in self._applying.values():
            write.needs_local_sync = True
            write.after_seq = 0  # the next connection counts anew
        # A write that both members have applied can still wait for the follower, whose ACK would
        # release its reply. The follower is no source of a resync, so its copy does not count.
        awaiting_peer = {*peer.awaiting.writes(), *peer.waiting_writes}
        for write in self.in_flight.values():
            if write.stage is _ISSUED and write not in awaiting_peer:
                write.needs_local_sync = True
        self.replies.on_peer_lost(peer)

    def release_waiting(self, peer: Peer) -> None:
        """Release the writes and barriers that wait for a peer that is in sync or left the set."""
        peer.release_waiters(self.one_done)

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
            self.replies.reply(op)
        for op in reads:
            if volume.is_primary and not (volume.failed or volume.is_withheld):
                self.read(op)
            else:
                self.refuse(op)

    def drop_held(self) -> None:
        """Drop the requests that have not begun, because their clients were closed."""
        self._volume.outbox.forget += self.freezes.drop_held()
        self._volume.outbox.forget += [op for _, op in self._awaiting_lease]
        self._awaiting_lease.clear()

    def mark_unwritten(self) -> None:
        """Make the launched writes dirty that may now never reach the local disk.

        A peer may have reported them already, so no log has them.
        """
        self._volume.lane.recall()
        extra = self._volume.extra
        for write in self._applying.values():
            for peer in self._volume.peers.values():
                peer.mark_dirty(write.intent_offset, write.intent_bytes)
            if extra is not None:
                extra.mark_unsent(write.intent_offset, write.intent_bytes)

    def abandon(self) -> None:
        """Drop all requests without a reply, after a forced step-down or a disk failure."""
        volume = self._volume
        volume.lane.recall()
        for peer in volume.others():
            peer.forget_waiters()
            peer.awaiting.clear()
            peer.unreceived.clear()
        self.mark_unwritten()
        for write in self.in_flight.values():
            volume.coverage.condemned.cancel_release(write.offset, write.length)
        # Requests that the local disk is still working on are released later, in `disk_done`.
        volume.abandoned_writes.update(
            op for op, write in self._applying.items() if write.stage is Stage.ISSUED
        )
        volume.abandoned_writes.update(self.trims.in_survey, self.guarded.abandon())
        volume.outbox.forget += [op for op in self.in_flight if op not in volume.abandoned_writes]
        volume.outbox.forget += self.slots.abandon()
        volume.outbox.forget += self.locks.abandon()
        volume.outbox.forget += self.trims.abandon()
        volume.outbox.forget += self.replies.abandon()
        self.drop_held()
        self.in_flight.clear()
        self._applying.clear()
        self.adopted.clear()
        self._epoch += 1

    def _on_abandoned_done(self, op: Op) -> None:
        """Release an abandoned write that the local disk has finished."""
        volume = self._volume
        if op in volume.abandoned_writes:
            volume.abandoned_writes.remove(op)
            volume.outbox.forget.append(op)
            if not volume.abandoned_writes:
                volume.hooks.on_handshakes_unblocked()

    def never_done(self, ops: list[Op]) -> None:
        """Release abandoned writes that were never submitted to the local disk."""
        self._volume.abandoned_writes.difference_update(ops)
        self._volume.outbox.forget += ops

    # Queries.

    @property
    def drained(self) -> bool:
        """Whether no request is in flight. Requests held by a freeze have not begun."""
        waiting = self.slots.waiting or self.locks.has_blocked_write
        begun = self.in_flight or self.trims.in_survey or self.locks.in_lane
        finished = self.replies.held or self.replies.syncing
        return not (waiting or begun or finished)

    @property
    def has_replied_to_all(self) -> bool:
        """Whether also no reply waits in this turn's outbox, from where a pause could return it."""
        return self.drained and not self._volume.outbox.replies

    @property
    def pending(self) -> int:
        """The number of requests that are held, queued, in flight or waiting for the mark."""
        held = len(self.freezes.held) + len(self._awaiting_lease)
        queued = len(self.locks.blocked) + len(self.locks.overtaken) + len(self.slots.waiting)
        trims = len(self.trims.in_survey) + len(self.trims.pieces.waiting)
        begun = len(self.in_flight) + self.locks.in_lane
        return held + queued + trims + begun + len(self.replies.held)

    @property
    def unapplied(self) -> int:
        """The number of launched writes that have yet to reach the local backing.

        It leaves out those in the lane.
        """
        return len(self._applying)

    def unsent_bytes(self) -> int:
        """Return the payload of the writes that are held or queued, or wait for their intents."""
        locks = self.locks
        size_bytes = 0
        for each in (
            *self.in_flight.values(),
            *self.slots.waiting,
            *locks.blocked,
            *locks.overtaken,
        ):
            if isinstance(each, Write) and each.kind is _WRITE and each.stage is _UNSENT:
                size_bytes += each.length
        for request in self.freezes.held:
            size_bytes += request.payload_bytes
        return size_bytes

    def has_client_waiting(self, peer: Peer, *waiters: Waiter) -> bool:
        """Return whether a reply waits for this absent member; see `Peer.awaited_by`."""
        return not self.replies.are_suppressed and peer.awaited_by(*waiters)

    def applying(self, start: int, end: int) -> bool:
        """Return whether a launched write into start..end has yet to reach the local backing."""
        return any(offset < end and start < offset + length for offset, length in self._unwritten())

    def unapplied_in(self, start: int, end: int) -> list[Write]:
        """Return the admitted writes into start..end that have yet to reach the local backing.

        It recalls those in the lane, so that their ends cause turns.
        """
        if self.locks.in_lane:
            self._volume.lane.recall_range(start, end)
        if not self.locks.ranges.overlaps(start, end):
            return []
        return [
            write
            for write in self.in_flight.values()
            if write.offset < end and start < write.offset + write.length
            if self.is_unapplied(write)
        ]

    def is_unapplied(self, write: Write) -> bool:
        """Return whether an admitted write has neither reached the backing nor been abandoned."""
        is_in_flight = self.in_flight.get(write.op) is write
        return is_in_flight and (write.stage is _UNSENT or write.op in self._applying)

    def applying_from(self, start: int, end: int) -> int:
        """Return the lowest offset in start..end where a pending local write begins, or `end`."""
        return min((at for at, _length in self._unwritten() if start <= at < end), default=end)

    def _unwritten(self) -> list[tuple[int, int]]:
        """Return (offset, length) of each launched write that is not in the local backing."""
        spans = [(write.offset, write.length) for write in self._applying.values()]
        return spans + self._volume.lane.spans() if self.locks.in_lane else spans

    @property
    def written_number(self) -> int:
        """The write number up to which all writes have been sent and are in the local backing.

        A write that waits for an intent commit or for free space has already touched its extents.
        This number stays below it, so that a checkpoint keeps those intents.
        """
        waiting = [
            write.number
            for write in self.in_flight.values()
            if write.stage is _UNSENT or write.op in self._applying
        ]
        return self._volume.lane.written_number(min(waiting) - 1 if waiting else self.number)

    @property
    def has_unlogged_write(self) -> bool:
        """Whether a write from an earlier connection has yet to reach the local disk."""
        return any(write.needs_local_sync for write in self._applying.values())

    def written_seq(self, peer: Peer) -> int:
        """Return the frame up to which all writes sent to the peer are in the local backing."""
        seq = min((write.after_seq for write in self._applying.values()), default=peer.sent_seq)
        return self._volume.lane.written_seq(seq)

    # The lane.

    @property
    def takes_requests(self) -> bool:
        """Whether a new request would begin at once, and behind no held one."""
        must_wait = self.freezes.reasons or self.freezes.held or self._awaiting_lease
        return not (must_wait or self.replies.are_suppressed)

    def on_carried(self, journal: Journal) -> None:
        """Record the writes that the lane has launched, and those that it has written locally."""
        volume = self._volume
        self.locks.in_lane = journal.writes_in_flight
        if journal.begun:
            volume.intents.on_carried(journal.begun, self.number + 1)
            volume.gate.on_carried(journal.begun)
            self.number += len(journal.begun)
        if journal.written:
            volume.commits.pins.note_all(journal.written)

    def prepare_intents(self, spans: list[tuple[int, int]]) -> bool:
        """Store the intents for writes that wait in the lane. Return False if slots are short.

        The lane may be in its run, and number writes itself. `use_prepared_number` must follow.
        """
        intents = self._volume.intents
        # The regions need a number above those that a running checkpoint may clear.
        number = self._prepared_number = self.number + 1
        for offset, length in spans:
            if not intents.has_free_slots(intents.missing(offset, length)):
                return False
            if not intents.make_hot(offset, length, number):
                self._volume.commits.request()
        return True

    def use_prepared_number(self) -> None:
        """Let the prepared regions cool, even if none of their writes ever begins."""
        self.number = max(self.number, self._prepared_number)

    def adopt(self, write: Write) -> None:
        """Enter a write that the lane has launched. It waits only for the local disk so far."""
        self.locks.adopt(write)
        self.in_flight[write.op] = write
        self._applying[write.op] = write
        write.waiting = 1
        if write.stage is _LAUNCHED:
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
            assert write.stage is _LAUNCHED, "receipt rule: a member does not know of this write"
            write.holds += 1
            peer.unreceived.insert(seq, write)

    def resume_adopted(self) -> None:
        """Let the adopted writes go on to the local disk."""
        adopted = self.adopted
        self.adopted = []
        for write in adopted:
            if self._volume.gate.is_on:
                self._pass_gate(write)
            self._end_hold(write)


def replicate(peer: Peer, write: Write, flags: int) -> None:
    """Send a launched write to a peer, or mark it dirty if the peer does not receive it."""
    if not peer.mirroring:
        _mark_for_absent(peer, write)
        return
    if write.changes is not None:
        _replicate_sparse_trim(peer, write, write.changes, flags | FLAG_PUNCH)
        return
    offset = write.offset
    length = write.length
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


def _replicate_to_extra(extra: Peer, write: Write) -> None:
    """Send a write to the extra node, or mark it for later. Only a follower is waited for."""
    source = extra.source
    payload_bytes = write.length if write.kind is _WRITE else 0
    if extra is extra.volume.third and (extra.is_named or extra.phase is Phase.JOINING):
        replicate(extra, write, 0)
    elif source is None or not extra.mirroring:
        extra.mark_dirty(write.intent_offset, write.intent_bytes)
    elif source.takes_write(write.offset, write.length, payload_bytes):
        replicate(extra, write, 0)


def _mark_for_absent(peer: Peer, write: Write) -> None:
    """Mark a write dirty for a peer that cannot receive it. The write still waits for a member.

    A hole needs no mark. If the peer has something else there, a dirty bit or an intent already
    says so.
    """
    changes = [(write.offset, write.length)] if write.changes is None else write.changes
    for offset, length in changes:
        peer.mark_dirty(offset, length)
    if peer.is_named:
        write.waiting += 1
        peer.add_waiting_write(write)


def _replicate_sparse_trim(
    peer: Peer, write: Write, changes: list[tuple[int, int]], flags: int
) -> None:
    """Send a trim of a range with holes, and let it wait for a member's ACK of its last frame."""
    send_sparse_trim(peer, write, changes, flags)
    if peer.is_named:
        write.waiting += 1
        peer.awaiting.append(peer.sent_seq, write)


def _send_pieces(peer: Peer, write: Write, flags: int) -> int:
    """Send a trim, a zeroing or a write too large for one frame. Return the last frame's number."""
    if write.kind is not _WRITE:
        flags |= FLAG_PUNCH if write.kind is WriteKind.TRIM else 0
        return send_zeroes(peer, Type.ZERO, write.offset, write.length, flags)
    op = write.op
    offset = write.offset
    end = offset + write.length
    # A cut inside a damaged block would make two partial writes, and neither replaces it.
    coverage = peer.volume.coverage
    known = (peer.volume.listed, coverage.condemned.recorded)
    meets_damage = any(overlapping(ranges, offset, end) for ranges in known)
    while end - offset > PAYLOAD_BYTES_MAX:
        count = PAYLOAD_BYTES_MAX - (offset % BLOCK_BYTES if meets_damage else 0)
        peer.send_numbered(_WRITE_FRAME, offset, count, 0, op)
        offset += count
    return peer.send_numbered(_WRITE_FRAME, offset, end - offset, flags, op)
