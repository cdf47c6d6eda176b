"""The incoming replication stream: apply a peer's frames, acknowledge them and sync them.

Frames are processed strictly in arrival order. Some frames need a metadata commit first: a write to
an extent without a write intent or to a pinned block, a new generation, or the start of a resync.
Such a frame holds back all later ones until the commit is durable. So does one that waits at the
gate until the snapshots have saved its blocks.

The receiver logs each client write before it sends the receipt, and until the primary reports it
as durable and pinned. When the connection ends, the log becomes dirty bits for the primary.

With three replicas it keeps a second log, of every change, for the other receiver. LEVEL shortens
that log. What is left of it becomes dirty bits when the connection ends, or an intent is cleared.

The data of a resync arrives in the same stream. The frames that start and end a resync, announce a
generation or concern the roles go up through `Hooks.on_control_frame`, in their place in the order.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import Final

from repl.core.model.condemned import spans_within
from repl.core.model.intents import AHEAD_EXTENTS, RESYNC_AHEAD_EXTENTS
from repl.core.model.lane import Conditions, FrameGrant, FrameNews
from repl.core.model.outbox import ApplyJob
from repl.core.model.states import Phase
from repl.core.model.write_log import WriteLog
from repl.core.replication.zeroings import HOLE_FACTOR
from repl.core.state.durability import Unsynced
from repl.core.state.volume_state import Peer
from repl.core.wire import (
    DIGEST_BYTES,
    FLAG_HOLE,
    FLAG_RECEIPT,
    PAYLOAD_BYTES_MAX,
    Frame,
    PeerError,
    Type,
)

#: Start a background sync after this many unsynced frames, whatever their size. The sender
#: remembers each frame until it is durable here, and this many take 20 MiB of its memory.
BACKGROUND_SYNC_FRAMES = 1 << 17
#: While resync frames keep arriving, clear write intents and store progress only once per this many
#: bytes. Each time costs a commit, and the extents that clients write to need new intents.
CLEAR_INTENTS_BYTES = 512 << 20

_RESYNC: Final = frozenset({Type.RESYNC_WRITE, Type.RESYNC_ZERO, Type.DIGEST})
_WITH_PAYLOAD: Final = frozenset({Type.WRITE, Type.RESYNC_WRITE})
_ZEROING: Final = frozenset({Type.ZERO, Type.RESYNC_ZERO})
_WRITE: Final = Type.WRITE
_TARGET: Final = Phase.TARGET

#: One save covers about this much of the waiting frames. No frame is applied before it ends, and
#: the sender drops a peer that applies none for long.
ANNOUNCED_BYTES_MAX = 32 << 20


class Receiver:
    """The incoming stream of one connection. Each connection gets a new receiver."""

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self._volume = peer.volume
        self._inbox: deque[Frame] = deque()
        self._held = False
        #: The held frame whose write intents are to be committed at the end of this turn.
        self._cold: ApplyJob | None = None
        #: While a frame waits for that commit: how many inbox frames have their intents marked too.
        self._marked_ahead = 0
        self._awaits_intents = False
        #: START has arrived on this connection.
        self.resync_started = False
        self._last_seq = 0
        #: Sequence number of the last frame given to the data path. A sync requested now covers it.
        self.queued_seq = 0
        #: The sequence number that the most recently requested sync covers.
        self._sync_seq = 0
        #: The frame up to which the sender has asked the lane for a sync.
        self._lane_sync_seq = 0
        self.applied_seq = 0
        self._durable_seq = 0
        #: The last frame that has asked for a receipt. The ACK carries it.
        self._received_seq = 0
        self._acked: tuple[int, int, int] = (0, 0, 0)
        self._unsynced = Unsynced()
        #: Id of the generation that numbered frames must carry.
        self._generation_id = 0
        #: Resynced ranges as (seq, offset, length). Each is cleared from the resync bitmap
        #: (`maps.remaining`) once it is durable.
        self._resynced: deque[tuple[int, int, int]] = deque()
        #: Resynced bytes that have become durable since write intents were last cleared in full.
        self._uncleared_bytes = 0
        #: The client writes that the sender has not reported, or that are not applied here.
        self._log = WriteLog(peer.volume.maps.remaining)
        #: The changes that the third replica may lack, and the last one that is a dirty bit.
        self._second_log = WriteLog(peer.volume.maps.remaining)
        self._marked_seq = 0
        #: The second log has only the frames after this one.
        self.logged_from_seq = 0
        #: `_last_seq` when the log was last bounded. Only a numbered frame makes it longer.
        self._bounded_seq = 0
        self._unsynced_frames_max = BACKGROUND_SYNC_FRAMES
        #: The frame up to which the sender has reported, while the log still has some of those.
        self._reported_seq = 0
        #: By frame number: the save numbers of the frames that the gate has been told of early.
        self._save_numbers: dict[int, int] = {}
        self._announced_seq = 0
        #: The last frame for which listed damage was condemned.
        self._condemned_seq = 0
        #: The queued frames that overwrite a condemned block, and whose release is not stored.
        self._unreleased = 0
        self._ended = False

    # Input.

    def frame(self, frame: Frame) -> None:
        """Process a frame now, or queue it behind a held frame.

        Raises `PeerError` if the frame breaks the protocol.
        """
        self._inbox.append(frame)
        self._process()

    def writes(self, frames: list[Frame], first: int) -> int:
        """Accept consecutive WRITE frames from index `first` on. This is the fast path.

        Return the index after the last accepted frame, or `first` if none was accepted. The caller
        passes any unusual frame to `frame`, which processes it or reports what is wrong.
        """
        peer, volume = self._peer, self._volume
        if self._held or self._inbox or not peer.receiving:
            return first
        generation, size_bytes, name = self._generation(), volume.size_bytes, peer.name
        intents, pins, jobs, log = (
            volume.intents,
            volume.commits.pins,
            volume.outbox.apply,
            self._log.entries,
        )
        condemned, guards = volume.coverage.condemned, volume.coverage.guards
        index, seq, count = first, self._last_seq, len(frames)
        while index < count:
            kind, number, offset, length, its_generation, flags, payload = frames[index]
            if (
                kind is not _WRITE
                or number != seq + 1
                or its_generation != generation
                or not 0 < length <= PAYLOAD_BYTES_MAX
                or offset + length > size_bytes
                or len(payload) != length  # type: ignore[arg-type]
                or (guards.ranges and guards.has_digest_in(offset, length))
                or (condemned.maybe_stored and spans_within(condemned.maybe_stored, offset, length))
            ):
                break
            seq = number
            index += 1
            log.append((seq, offset, length))
            if flags & FLAG_RECEIPT:
                self._received_seq = seq
            job = ApplyJob(name, _WRITE, seq, offset, length, flags, payload)
            if not intents.touch(offset, length, seq):
                self._hold_for_intents(job)
                break
            if volume.gate.is_on and not self._passes_gate(job):
                break
            if not pins.admits(offset, length, payload):
                self._hold_for_commit(job)
                break
            pins.note(offset)
            self._unsynced.add(offset, length)
            jobs.append(job)
            self.queued_seq = seq
        self._last_seq = seq
        volume.received_writes += index - first
        if volume.extra is not None:
            for frame in frames[first:index]:
                self._log_for_extra(frame[1], frame[2], frame[3])
        return index

    def _log_for_extra(self, seq: int, offset: int, length: int) -> None:
        """Remember a change that the extra node may lack. This node may become its source."""
        volume = self._volume
        if volume.third is not None:
            self._second_log.entries.append((seq, offset, length))
        elif volume.extra is not None:
            volume.extra.mark_unsent(offset, length)

    def begin_second_log(self) -> None:
        """Record that the third node is a new one, for which no frame so far was logged."""
        self.logged_from_seq = self._last_seq

    def mark_for_third(self, seq: int | None = None) -> None:
        """Turn the second log into dirty bits: up to frame `seq`, or all of it."""
        third = self._volume.third
        if third is not None:
            dirty = self._volume.maps.dirty[third.name]
            marked_seq = self._second_log.move_to(dirty, self._last_seq if seq is None else seq)
            self._marked_seq = max(self._marked_seq, marked_seq)
            if marked_seq:
                third.missed.forget()  # it is from when this node was primary, and lacks these

    def on_level(self, seq: int) -> bool:
        """Forget the changes that the third replica has applied. Raises `PeerError`.

        Return whether that also holds for all of its dirty bits.
        """
        if seq > self._last_seq:
            raise PeerError("LEVEL: it names a frame that was not sent")
        self._second_log.forget(seq)
        return self._marked_seq <= seq

    def applied(self, seq: int) -> None:
        """Record that the data path has applied or compared frame `seq`. Call in sequence order."""
        assert seq == self.applied_seq + 1, "frames are applied in their order"
        self.applied_seq = seq

    def on_resynced(self, seq: int, offset: int, length: int) -> None:
        """Record a resynced range, to be cleared from the resync bitmap once `seq` is durable."""
        self._resynced.append((seq, offset, length))
        self._peer.progress.moved(self._volume.now)

    def ended(self) -> None:
        """Discard queued frames and disable pending callbacks, because the connection has ended."""
        self._ended = True
        condemned = self._volume.coverage.condemned
        if condemned.recorded:
            waiting = [frame[2:4] for frame in self._inbox if _is_change(frame[0])]
            copied = [each[1:] for each in self._resynced if each[0] > self.applied_seq]
            for span in self.unapplied() + waiting + copied:
                condemned.cancel_release(*span)
        self._inbox.clear()
        if self._cold is not None:
            self._volume.commits.request()  # its intents are already marked
        if (self.resync_started or self._last_seq) and not self._volume.is_primary:
            self._volume.intents.connection_ended()
        self.mark_for_third()
        if self._peer.keeps_log:
            self._log.mark_in(self._volume.maps.dirty[self._peer.name])

    def unapplied(self) -> list[tuple[int, int]]:
        """Return (offset, length) of the client writes that have yet to reach the backing."""
        spans: list[tuple[int, int]] = []
        for seq, offset, length in reversed(self._log.entries):
            if seq <= self.applied_seq:
                break
            spans.append((offset, length))
        return spans

    def on_pinned(self, seq: int) -> None:
        """Take the sender's report: its writes up to frame `seq` are durable and pinned there."""
        self._reported_seq = max(seq, self._reported_seq)
        self._forget_reported()

    def _forget_reported(self) -> None:
        # The end of the connection would discard a frame that is not applied.
        self._log.forget(min(self._reported_seq, self.applied_seq))
        if self._reported_seq <= self.applied_seq:
            self._reported_seq = 0

    @property
    def is_alive(self) -> bool:
        """Whether pending callbacks may still act.

        After a disk failure they must not, because they could record the replica as up-to-date.
        """
        return not (self._ended or self._volume.failed)

    @property
    def has_applied_all(self) -> bool:
        """Whether every frame that has been processed is in the backing."""
        return self.applied_seq == self._last_seq

    @property
    def is_idle(self) -> bool:
        """Whether that holds, and no frame waits to be processed."""
        return self.has_applied_all and not self.backlog

    @property
    def backlog(self) -> int:
        """The number of frames whose payloads are still needed: a held frame and all later ones."""
        return len(self._inbox) + self._held

    # The lane.

    def grant(self, link: int, conditions: Conditions) -> FrameGrant:
        """Return the place in the stream at which the lane may go on."""
        return FrameGrant(
            link=link,
            must_wait=conditions.has_waiting_frames or self.backlog > 0,
            generation=self._generation(),
            last_seq=self._last_seq,
            applied_seq=self.applied_seq,
            durable_seq=self._durable_seq,
            received_seq=self._received_seq,
            sync_seq=self._sync_seq,
            sync_wanted_seq=self._lane_sync_seq,
            wake_applied_seq=conditions.wake_applied_seq,
        )

    def on_carried(self, news: FrameNews, spans: list[tuple[int, int]]) -> None:
        """Record the frames that the lane has sent to the disk, as `writes` would have."""
        volume = self._volume
        if news.heard_s:
            self._peer.live.on_received(news.heard_s)
        if spans:
            volume.intents.on_carried(spans, self._last_seq + 1)
            volume.gate.on_carried(spans)
            volume.commits.pins.note_all(spans)
            volume.received_writes += len(spans)
            self._last_seq = self.queued_seq = news.entries[-1][0]
            self._log.entries.extend(news.entries)
            self._unsynced.add_all(spans)
            if volume.third is not None:
                self._second_log.entries.extend(news.entries)
            elif volume.extra is not None:
                for offset, length in spans:
                    volume.extra.mark_unsent(offset, length)
        self.applied_seq = news.applied_seq
        self._received_seq = news.received_seq
        self._lane_sync_seq = news.sync_wanted_seq
        if news.is_acknowledged:
            self._acked = (news.applied_seq, news.durable_seq, news.received_seq)

    def on_carried_syncs(self, news: FrameNews) -> None:
        """Record what the lane's syncs have made durable, and what its running one covers."""
        if news.sync_seq > self._sync_seq:
            self._sync_seq = news.sync_seq
            self._unsynced.clear()
            if news.sync_seq > news.durable_seq:
                # The lane may have lost its grant by the time at which that sync ends.
                self._volume.syncs.join(lambda: self._synced(news.sync_seq))
        self._synced(news.durable_seq)

    def sync_if_lane_owes(self) -> bool:
        """Request the sync that the lane was asked for and has not begun. Return whether it did."""
        is_owed = self.is_alive and self._lane_sync_seq > self._sync_seq
        if is_owed:
            self.sync()
        return is_owed

    def prepare_intents(self, spans: list[tuple[int, int]]) -> None:
        """Store the intents for the frames that wait in the lane, with one commit."""
        for offset, length in spans:
            if not self._volume.intents.make_hot(offset, length, self._last_seq + 1):
                self._volume.commits.request()

    # Output at the end of a turn.

    def acknowledge(self) -> None:
        """Send a cumulative ACK if a watermark has moved, and start a background sync if due.

        Called at the end of each turn. It also requests the intent commit for a held frame.
        """
        if not (self._last_seq or self._held):
            return  # as in each turn of a primary
        if self._held and self._volume.gate.is_on:
            self._announce_ahead()
        if self._awaits_intents:
            self._commit_intents()
        if self._bounded_seq != self._last_seq:
            self._bounded_seq = self._last_seq
            self._log.bound()
            self._second_log.bound()
        if self._reported_seq:
            self._forget_reported()
        # While frames are about to be applied, the receipt waits for the next outbox of this turn.
        # If they are applied within the turn, one ACK then says both.
        received_seq = self._acked[2] if self._volume.outbox.apply else self._received_seq
        news = (self.applied_seq, self._durable_seq, received_seq)
        if news != self._acked and not self._unreleased:
            self._acked = news
            self._peer.send(Type.ACK, self.applied_seq, self._durable_seq, received_seq)
        if self._sync_is_due:
            self.sync()

    @property
    def _sync_is_due(self) -> bool:
        if self.queued_seq - self._sync_seq >= self._unsynced_frames_max:
            return True
        if self._peer.phase is _TARGET:
            return self._unsynced.is_resync_sync_due
        return self._unsynced.is_sync_due

    def sync(self) -> None:
        """Request a sync of all frames queued so far. A later ACK reports them as durable."""
        self._unsynced.clear()
        # The data path starts a sync only after it has carried out everything queued before it.
        seq = self._sync_seq = self.queued_seq
        self._volume.syncs.request(lambda: self._synced(seq))

    @property
    def unsynced(self) -> bool:
        """Whether applied frames are not known to be durable."""
        return self._durable_seq < self.applied_seq

    def _synced(self, seq: int) -> None:
        if not self.is_alive or seq <= self._durable_seq:
            return
        self._durable_seq = seq
        volume, remaining = self._volume, self._volume.maps.remaining
        before_bytes = remaining.set_bytes
        if self._peer.phase is _TARGET:
            # The source sends no data until it has stored this handshake's contact token.
            self._peer.trust_newest_only()
        while self._resynced and self._resynced[0][0] <= seq:
            _, offset, length = self._resynced.popleft()
            remaining.clear(offset, length)
            self._uncleared_bytes += length
        if done_bytes := before_bytes - remaining.set_bytes:
            self._peer.progress.done(done_bytes, volume.now)
        if self._peer.phase is _TARGET and volume.record.inconsistent:
            self._clear_durable_intents(seq)

    def _clear_durable_intents(self, seq: int) -> None:
        """Clear the write intents of an inconsistent replica for frames durable up to `seq`.

        An inconsistent replica is never served, so it needs no intents for durable data. Writes
        that the source could still lose are covered by the source's own intents. Without this,
        every extent of a long resync would stay marked until the end, and would be compared again
        after each interruption.

        The target of a crash-recovery resync is still a valid replica, so it keeps its intents
        until that resync ends.
        """
        enough = seq == self._last_seq or self._uncleared_bytes >= CLEAR_INTENTS_BYTES
        if enough:
            self._uncleared_bytes = 0
        self.mark_for_third(seq)
        if self._volume.intents.rest(seq, everything=enough):
            self._volume.commits.request(with_maps=True)

    # Frames, in order.

    def _process(self) -> None:
        while self._inbox and not self._held and self.is_alive:
            coverage = self._volume.coverage
            if coverage.condemned.ranges and self._refuses_part_of_condemned(self._inbox[0]):
                return
            if coverage.guards.ranges and self._holds_for_guard(self._inbox[0]):
                return
            frame = self._inbox.popleft()
            self._marked_ahead = max(0, self._marked_ahead - 1)
            kind = frame[0]
            if kind in _WITH_PAYLOAD or kind in _ZEROING or kind is Type.DIGEST:
                self._numbered(frame)
            else:
                self._unnumbered(frame)

    def _must_prepare(self, offset: int, length: int) -> bool:
        """Return whether a change would uncover a guarded block that needs a save or a mark."""
        gate, coverage = self._volume.gate, self._volume.coverage
        if not coverage.guards.has_digest_in(offset, length):
            return False
        is_damaged = bool(spans_within(coverage.damaged, offset, length))
        return gate.saves or is_damaged or bool(coverage.damage_beside(offset, length))

    def _refuses_partial_write(self, offset: int, length: int) -> bool:
        """Keep the partial-write rule where the primary has not healed this replica.

        The end of the connection makes the write dirty, so the next resync copies the whole block.
        """
        coverage = self._volume.coverage
        damaged = coverage.damage_beside(offset, length)
        if self._peer.phase is _TARGET:
            coverage.condemned.add_for_change(damaged)
        else:
            coverage.condemn_for_change(damaged)
        if coverage.damage_beside(offset, length) == damaged:
            return False  # there is none, or all replicas agree on it
        self._refuse_write()
        return True

    def _refuses_part_of_condemned(self, frame: Frame) -> bool:
        """Keep the partial-write rule for a block that is condemned already.

        No partial write releases it. If several made it equal to the primary's block, the next
        check would condemn that one too.
        """
        kind, _seq, offset, length, _generation, _flags, _payload = frame
        volume = self._volume
        # The frame is validated later, in `_numbered`.
        if not _is_change(kind) or kind in _RESYNC or not 0 < length <= volume.size_bytes - offset:
            return False
        parts = volume.coverage.condemned_parts(offset, length)
        if self._peer.phase is _TARGET:
            # This resync releases those. A refusal of each write could keep it from reaching them.
            parts = [part for part in parts if not volume.maps.remaining.all_in(*part)]
        if parts:
            self._refuse_write()
        return bool(parts)

    def _refuse_write(self) -> None:
        self.hold()
        self._peer.drop("a write changes a part of a damaged block: the handshake begins anew")

    def _holds_for_guard(self, frame: Frame) -> bool:
        """Return whether the next frame must wait before it uncovers a guarded block.

        The snapshots save the block first, and then its damage is condemned.
        """
        kind, seq, offset, length, _generation, flags, _payload = frame
        volume = self._volume
        # The frame is validated later, in `_numbered`.
        is_inside = 0 < length <= volume.size_bytes - offset
        if not (_is_change(kind) and is_inside and self._must_prepare(offset, length)):
            return False
        if kind not in _RESYNC and self._refuses_partial_write(offset, length):
            return True
        if volume.gate.saves:
            if seq not in self._save_numbers:
                self._save_numbers[seq] = self._announce(kind, offset, length, flags)
            if self._save_numbers[seq] > volume.gate.passed:
                self.hold()
                volume.gate.after(self._save_numbers[seq], self.release)
                return True
        if self._releases_early(kind) or seq == self._condemned_seq:
            return False
        if not volume.coverage.condemn_before_change(offset, length):
            return False
        self._condemned_seq = seq
        self.hold()
        volume.commits.request(self.release)
        return True

    def _releases_early(self, kind: Type) -> bool:
        """Return whether a frame may release its blocks before their new data is durable.

        An inconsistent replica is not served until a resync has sent them again, or a rollback to
        its image has condemned them.
        """
        return kind in _RESYNC and self._volume.record.inconsistent

    def _numbered(self, frame: Frame) -> None:
        kind, seq, offset, length, generation, flags, payload = frame
        peer = self._peer
        if not peer.receiving:
            raise PeerError(f"{kind.name}: this node is not a receiver ({peer.phase.value})")
        if kind in _RESYNC and peer.phase is not _TARGET:
            raise PeerError(f"{kind.name}: no resync is running")
        if seq != self._last_seq + 1:
            raise PeerError(f"{kind.name}: number {seq} does not follow {self._last_seq}")
        if generation != self._generation():
            raise PeerError(f"{kind.name}: it belongs to another generation")
        self._check_range(frame)
        self._last_seq = seq
        job = ApplyJob(peer.name, kind, seq, offset, length, flags, payload)
        if flags & FLAG_RECEIPT:
            self._received_seq = seq
        if kind in _RESYNC and not self._volume.record.inconsistent:
            # The source may lose what it sends or compares, until the end of the resync.
            peer.mark_dirty(offset, length)
        if self._changes_nothing(kind, flags):
            if kind is Type.ZERO:
                self._zero_hole(job)
            else:
                self._queue(job)
            return
        self._log_for_extra(seq, offset, length)
        if kind in _RESYNC:
            self.on_resynced(seq, offset, length)
        else:
            self._log.entries.append((seq, offset, length))
        if self._volume.intents.touch(offset, length, seq, self._ahead_extents(kind)):
            self._queue(job)
            return
        self._hold_for_intents(job)

    def _zero_hole(self, job: ApplyJob) -> None:
        """Queue the zeroing of a hole of the primary, once the loss of its digests is stored.

        That hole may be damage. No intent would drop the digests of its data after a crash.
        """
        coverage = self._volume.coverage
        uncovered_blocks = coverage.uncovered.count
        coverage.on_hole_zeroed(job.offset, job.length)
        if coverage.uncovered.count == uncovered_blocks:
            self._queue(job)
        else:
            self.hold()
            self._volume.commits.request(lambda: self._proceed(job), with_maps=True)

    def _changes_nothing(self, kind: Type, flags: int) -> bool:
        """Return whether a numbered frame leaves the data as it is, and so needs no intent."""
        is_hole = kind is Type.ZERO and bool(flags & FLAG_HOLE) and self._peer.is_established
        return is_hole or kind is Type.DIGEST

    def _hold_for_intents(self, job: ApplyJob) -> None:
        """Hold this frame and all later ones until the write intents of its extents are durable."""
        self.hold()
        self._awaits_intents = True
        self._cold = job

    def _hold_for_commit(self, job: ApplyJob) -> None:
        """Hold this frame and all later ones until a commit has stored what frees its range."""
        self.hold()
        self._volume.commits.request(lambda: self._proceed(job))

    def _passes_gate(self, job: ApplyJob) -> bool:
        """Return whether a frame may change the backing. If not, hold it and all later ones."""
        gate, seq = self._volume.gate, job.seq
        save_number = self._save_numbers.pop(seq, 0) or self._announce(
            job.kind, job.offset, job.length, job.flags
        )
        if save_number <= gate.passed:
            return True
        self._hold_for_save_number(job, save_number)
        return False

    def _hold_for_save_number(self, job: ApplyJob, save_number: int) -> None:
        self._save_numbers[job.seq] = save_number
        self.hold()
        self._volume.gate.after(save_number, lambda: self._proceed(job))

    def _announce(self, kind: Type, offset: int, length: int, flags: int) -> int:
        if self._changes_nothing(kind, flags):
            return self._volume.gate.request_hole(offset, length)
        return self._volume.gate.request(offset, length, kind in _ZEROING)

    def _announce_ahead(self) -> None:
        """Announce the waiting frames to the gate, so that their blocks are saved together.

        A frame behind a CUT or a START changes another delta.
        """
        if (cold := self._cold) is not None and cold.seq not in self._save_numbers:
            self._save_numbers[cold.seq] = self._announce(
                cold.kind, cold.offset, cold.length, cold.flags
            )
        ahead_bytes = 0
        for kind, seq, offset, length, _generation, flags, _payload in self._inbox:
            is_change = _is_change(kind)
            if is_change:
                is_hole = self._changes_nothing(kind, flags)
                ahead_bytes += length // HOLE_FACTOR if is_hole else length
            if kind is Type.CUT or kind is Type.START or ahead_bytes > ANNOUNCED_BYTES_MAX:
                return
            # The frame is validated later, when `_process` reaches it.
            if is_change and seq > self._announced_seq:
                self._announced_seq = seq
                if 0 < length <= self._volume.size_bytes - offset:
                    self._save_numbers[seq] = self._announce(kind, offset, length, flags)

    def _commit_intents(self) -> None:
        """Request one commit for the intents of the held frame and of all frames behind it.

        Runs at the end of a turn. Without this batching, random writes to cold extents would cost
        one commit each.
        """
        volume, ready = self._volume, True
        for frame in islice(self._inbox, self._marked_ahead, None):
            kind, seq, offset, length, _generation, flags, _payload = frame
            # The frame is validated later, when `_process` reaches it.
            is_zeroing = kind in _ZEROING and not self._changes_nothing(kind, flags)
            writes = kind in _WITH_PAYLOAD or is_zeroing
            is_inside = 0 < length <= volume.size_bytes - offset
            if writes and is_inside and not self._must_prepare(offset, length):
                ready &= volume.intents.touch(offset, length, seq, self._ahead_extents(kind))
        self._marked_ahead = len(self._inbox)
        job, self._cold = self._cold, None
        if job is not None:
            volume.commits.request(lambda: self._proceed(job))
        elif not ready:
            volume.commits.request()  # a frame checks its intents again when it is processed

    def _ahead_extents(self, kind: Type) -> int:
        """Return how many extents to mark ahead of a sequential stream of this frame type.

        A resync to an inconsistent replica marks many. Intents that turn out to be unneeded are
        cleared after a later sync; a crash before that only causes their extents to be compared.
        Client writes mark few: they are not sequential, and would use up the intent slots.
        """
        copied = kind in _RESYNC and self._volume.record.inconsistent
        return RESYNC_AHEAD_EXTENTS if copied else AHEAD_EXTENTS

    def _generation(self) -> int:
        if self._generation_id:
            return self._generation_id
        return self._volume.record.generation.id if self._volume.record.lineage else 0

    def _check_range(self, frame: Frame) -> None:
        kind, _seq, offset, length, _generation, _flags, payload = frame
        if length == 0 or offset + length > self._volume.size_bytes:
            raise PeerError(f"{kind.name}: {offset}+{length} is not inside the volume")
        if kind in _ZEROING:
            return
        if kind in _WITH_PAYLOAD and _size(payload) != length:
            raise PeerError(f"{kind.name}: the payload does not fit the range")
        if length > PAYLOAD_BYTES_MAX:
            raise PeerError(f"{kind.name}: {length} bytes are more than a frame may cover")
        if kind is Type.DIGEST:
            shift = self._volume.maps.remaining.block_shift
            blocks = (length + (1 << shift) - 1) >> shift
            if offset & ((1 << shift) - 1) or _size(payload) != blocks * DIGEST_BYTES:
                raise PeerError("DIGEST: the digests do not fit the range")

    def _queue(self, job: ApplyJob) -> bool:
        """Give a frame to the data path, and return True. Hold it if the gate or a pin must."""
        kind, seq, offset, length, payload = job.kind, job.seq, job.offset, job.length, job.payload
        condemned = self._volume.coverage.condemned
        if kind is not Type.DIGEST and self._volume.gate.is_on and not self._passes_gate(job):
            return False
        if condemned.recorded and self._releases_early(kind):
            condemned.record_release(offset, length)
        if condemned.maybe_stored and condemned.holds_back(offset, length):
            self._hold_for_commit(job)
            return False
        if kind is not Type.DIGEST:
            pins = self._volume.commits.pins
            if not pins.admits(offset, length, payload if kind is _WRITE else None):
                self._hold_for_commit(job)
                return False
            pins.note(offset)
            self._unsynced.add(offset, length)
        self.queued_seq = seq
        self._volume.outbox.apply.append(job)
        is_releasing = condemned.recorded and condemned.is_releasing(offset, length)
        if is_releasing and kind is not Type.DIGEST:
            self._release_once_durable(seq, offset, length)
        return True

    def _release_once_durable(self, seq: int, offset: int, length: int) -> None:
        """Send no ACK until a queued frame is durable, and the release of its blocks is stored."""
        volume = self._volume
        self._unreleased += 1

        def on_synced() -> None:
            is_discarded = self._ended and seq > self.applied_seq
            if not (is_discarded or volume.failed):
                volume.coverage.condemned.record_release(offset, length)
                volume.commits.request(on_stored)

        def on_stored() -> None:
            self._unreleased -= 1

        volume.syncs.request(on_synced)

    def _proceed(self, job: ApplyJob) -> None:
        self._awaits_intents = False
        if self.is_alive and self._queue(job):
            self.release()

    def on_resync_start(self) -> None:
        """Record that START has arrived."""
        self.resync_started = True

    def expect_generation(self, generation_id: int) -> None:
        """Set the generation that numbered frames must carry; 0 means the record's current one."""
        self._generation_id = generation_id

    def hold(self) -> None:
        """Hold back all later frames until `release`."""
        self._held = True

    def release(self) -> None:
        """Process the frames that were held back."""
        self._held = False
        try:
            self._process()
        except PeerError as error:
            # This runs in a commit's callback, where no caller knows which peer to disconnect.
            self._peer.broke_protocol(error)

    def _unnumbered(self, frame: Frame) -> None:
        kind, seq = frame[0], frame[1]
        if kind is Type.SYNC:
            if seq > self._last_seq:
                raise PeerError("SYNC: it names a frame that was not sent")
            if seq > self._sync_seq:
                self.sync()
        elif kind is Type.CLEAR_INTENTS:
            self._clear_intents(seq)
        elif kind is Type.CUT and self._peer.phase is _TARGET and not self.has_applied_all:
            # The primary has not waited for a newcomer's ACKs.
            self._inbox.appendleft(frame)
            self.hold()
            self._volume.syncs.request(self.release)
        else:
            self._volume.hooks.on_control_frame(self._peer, frame)

    def _clear_intents(self, seq: int) -> None:
        # Clear an intent only if its writes are durable on this disk as well as on the primary's.
        if self._volume.is_primary or seq > self._durable_seq:
            return
        self.mark_for_third(seq)
        if self._peer.phase is Phase.ESTABLISHED and self._volume.intents.clear_up_to(seq):
            self._volume.commits.request()


def _is_change(kind: Type) -> bool:
    return kind in _WITH_PAYLOAD or kind in _ZEROING


def _size(payload: object) -> int:
    return memoryview(payload).nbytes  # type: ignore[arg-type]
