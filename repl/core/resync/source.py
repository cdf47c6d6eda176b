"""The source side of a resync: by dirty bitmap, full, or for crash recovery ("settle").

Blocks known to differ are copied. Blocks that may differ are first compared by digest, as long as
enough of them turn out equal. Holes are sent as holes. The work proceeds in ascending runs within a
window of bytes, while client writes continue to be mirrored.

Three rules keep this safe:

- A chunk is read only where no write is in flight. It is discarded if an overlapping write starts
  before the chunk is queued for sending.
- A dirty bit is cleared only when the target's durable watermark has passed the frame with the
  block's data or its matching digest.
- The dirty bitmap is checked again before the end. No cursor is trusted.

A block that differs from its stored digest is never sent. It is healed from the target, or else
left out and listed as lost.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from repl.core.handshake.decision import Action
from repl.core.model.bitmap import Bitmap, runs_of
from repl.core.model.coverage import mask_of, spans_of
from repl.core.model.differences import BLOCK_BYTES, Differences, Span, overlapping
from repl.core.model.outbox import MapName
from repl.core.model.states import Phase
from repl.core.replication.range_locks import Reservation
from repl.core.replication.trims import send_zeroes
from repl.core.replication.writes import ClientWrites
from repl.core.resync import listed, old_target, recovery, resuming
from repl.core.resync.pace import Pace
from repl.core.resync.recovery import Form
from repl.core.state import events, invariants
from repl.core.state.volume_state import Peer
from repl.core.wire import FLAG_PUNCH, FLAG_UNLOGGED, PAYLOAD_BYTES_MAX, Fields, PeerError, Type

#: Bytes that may be read or sent and not yet acknowledged.
WINDOW_BYTES = 4 << 20
CHUNK_BYTES = PAYLOAD_BYTES_MAX
#: Client writes queue behind resync data and compete with it for the CPU. While clients write, a
#: resync without a guaranteed share divides its window and its chunk size by these factors.
BUSY_WINDOW_PART = 4
BUSY_CHUNK_PART = 2
#: Clients count as writing for this long after their last write.
BUSY_S = 0.1
#: If more than this share of the recently compared blocks differs, comparing costs more than it
#: saves. Chunks are then copied outright. One in `COMPARE_ONE_IN` is still compared, to detect when
#: the share drops again.
DIFFERING_SHARE_MAX = 0.5
COMPARE_ONE_IN = 16
#: After a hole, this many chunks are read one to a run. Further reads in the same run would mostly
#: find the same hole.
SPARSE_CHUNKS = 4
#: Bytes between two commits that store the resync's progress.
PERSIST_BYTES = 256 << 20
#: A newcomer that has not applied this much gets no further client write, and copies it later.
LAG_BYTES_MAX = 16 << 20
#: What each write adds to that, beside its payload.
FRAME_COST_BYTES = 512
#: A target that has not recorded a lost block is asked again after this time.
RECORD_RETRY_S = 1.0


@dataclass(slots=True)
class _Chunk:
    """A range of blocks that is being read.

    `reach` is the end of the contiguous work that follows the chunk. A write into the chunk makes
    it stale. A write between the chunk's end and `reach` only shortens `reach`, so that a hole
    found in the chunk is not extended over that write.
    """

    offset: int
    length: int
    reach: int
    compare: bool
    stale: bool = False
    #: Keeps writes out during the read. Used for a block that was overwritten at every attempt.
    reservation: Reservation | None = None
    #: The rest of the run, up to the given end, is kept out of this bitmap during the read.
    withheld: tuple[Bitmap, int] | None = None
    #: If it has lost blocks: (offset, data) of all the others.
    parts: list[tuple[int, bytes]] | None = None
    #: Has the target store the digests of its lost blocks. It is called with the `seq` of `parts`.
    share: Callable[[int], None] | None = None


def _blocks_of(spans: list[Span]) -> list[int]:
    return [at for offset, length in spans for at in range(offset, offset + length, BLOCK_BYTES)]


def _ignore(_lost: list[Span]) -> None:
    """End a heal that the resync does not wait for."""


def _parts_around(offset: int, data: bytes, spans: list[Span]) -> list[tuple[int, bytes]]:
    others = spans_of(offset, len(data), ~mask_of(offset, spans))
    return [(at, data[at - offset : at - offset + length]) for at, length in others]


class Source:
    """One resync to one peer, on one connection."""

    def __init__(self, peer: Peer, action: Action, writes: ClientWrites, form: Form) -> None:
        self._writes = writes
        self._peer = peer
        self._volume = peer.volume
        self._form = form
        self._is_recovery = action is Action.SETTLE_SOURCE
        self.action = Action.RESYNC_SOURCE if form is Form.AS_RESYNC else action
        blank = self._volume.maps.remaining
        self._copy = Bitmap(blank.size_bytes, blank.block_shift, blank.page_bytes)
        self._compare = Bitmap(blank.size_bytes, blank.block_shift, blank.page_bytes)
        self._dirty = self._volume.maps.dirty[peer.name]
        self._chunks: dict[int, _Chunk] = {}
        #: The chunks that could not be read, or are damaged, and wait for a repair.
        self._unreadable: list[Span] = []
        #: The offsets of the damaged blocks that the target could not supply.
        self._lost: set[int] = set()
        #: Those of them that a newcomer may have intact, and for which it gets no zeroes.
        self._spared: set[int] = set()
        #: The offsets of the lost blocks that the target has not recorded, and so needs again.
        self._unrecorded: set[int] = set()
        #: The chunks that wait for that: (when to read it again, the call that does so).
        self._retries: deque[tuple[float, Callable[[], None]]] = deque()
        #: Since when a target has kept chunks waiting so.
        self._declined_s: float | None = None
        #: The chunks that were sent without their lost blocks, and are not applied: (seq, chunk).
        self._unshared: list[tuple[int, _Chunk]] = []
        #: The number of such chunks, applied or not, whose digests the target has yet to confirm.
        self._unconfirmed = 0
        #: How often a newcomer has been sent a chunk without its lost blocks.
        self.zeroed_chunks = 0
        #: Reservations that were requested and not yet released, whether granted or not.
        self._reserved: list[Reservation] = []
        #: DIGEST frames that await a reply: sequence number → (offset, length, the mask of the
        #: blocks that are copied even if they are equal).
        self._asked: dict[int, tuple[int, int, int]] = {}
        #: Ranges as (seq, offset, length) that are in sync once the target is durable up to seq.
        self._equal: deque[tuple[int, int, int]] = deque()
        self._cleared_durable = 0
        #: Blocks whose intents were cleared early (`keep_marked`). They must stay in the dirty
        #: bitmap until the target is durable up to `_kept_seq`.
        self._kept = Bitmap(blank.size_bytes, blank.block_shift, blank.page_bytes)
        self._kept_seq = 0
        #: For a newcomer: its unapplied writes as (seq, bytes), and the changes that it was not
        #: sent in this pass.
        self._lag: deque[tuple[int, int]] = deque()
        self._lag_bytes = 0
        self._skipped = Bitmap(blank.size_bytes, blank.block_shift, blank.page_bytes)
        #: A change may not have been sent. After a trim, even a new target then has data in a hole.
        self._may_lack_trim = False
        #: Unacknowledged frames: (sequence number, bytes of the window that the frame takes).
        self._window: deque[tuple[int, int]] = deque()
        self._window_bytes = 0
        #: The current chunk size. It shrinks, down to one block, while writes make chunks stale.
        self._chunk_bytes = CHUNK_BYTES
        #: When a client wrote last.
        self._written_s = -BUSY_S
        self.pace = Pace(peer, writes)
        self._is_first_pass = True
        #: Moving average of the share of differing blocks per chunk. The newest has weight 1/4.
        self._differing_share = 0.0
        self._not_compared = 0
        #: Counts down from `SPARSE_CHUNKS` with each chunk that has data.
        self._sparse_chunks = 0
        self._persist_bytes = 0
        self._started = False
        self._answered = False
        self._working = False
        self._finishing = False
        self._here_durable = False
        #: The sequence number up to which the target must be durable before the resync can end.
        self._target_durable = 0

    # Start.

    def start(self) -> None:
        """Start the resync, at once or after a sync."""
        peer, theirs = self._peer, self._peer.their_hello
        assert theirs is not None
        peer.missed.check(has_kept_data=not (theirs.cache_lost or theirs.inconsistent))
        is_known = (
            peer.is_exact and not theirs.inconsistent and self.action is not Action.FULL_SOURCE
        )
        if peer.missed.blocks is None and (self._is_recovery or is_known):
            is_all = is_known or self._volume.record.cache_lost or not theirs.cache_lost
            peer.missed.track(self._volume.maps.dirty[peer.name], is_all=is_all)
        if self._form is Form.AS_RESYNC:
            # Only the target may have a write on stable storage, and it becomes inconsistent next.
            self._volume.syncs.request(self._peer.on_this_connection(self._send_start))
        else:
            self._send_start()

    def _send_start(self) -> None:
        """Send START. Unless all blocks are examined, first send the dirty bitmap's pages."""
        peer, volume = self._peer, self._volume
        their_hello = peer.their_hello
        assert their_hello is not None
        half_copied = self.action is not Action.SETTLE_SOURCE
        if peer.is_member and (their_hello.cache_lost or half_copied):
            self._writes.replies.on_recovery_started(peer)
        owed = recovery.owed_by_source(peer)
        about_listed = listed.to_json(peer, owed)
        if self._form is Form.AS_RESYNC:
            for blocks in owed:
                self._dirty.merge(blocks)  # so that the target shows what is left
        if self.action is Action.RESYNC_SOURCE:
            invariants.map_covers(volume.record, peer.name, their_hello)
            if their_hello.fresh:
                resuming.revisit_listed(peer)
        if self.action is Action.RESYNC_SOURCE or (self._is_recovery and peer.keeps_log):
            for page_no in self._dirty.set_pages():
                peer.send(Type.MAP, offset=page_no, source=self._dirty.page(page_no))
        record = volume.record
        body = {
            "settle": self.action is Action.SETTLE_SOURCE,
            "whole": self.action is Action.FULL_SOURCE,
            "generation": record.generation.id if record.lineage else 0,
        }
        self._started = True
        peer.send_control(Type.START, body | about_listed)

    def map_page(self, page_no: int, bits: bytes) -> None:
        """Load a page of the target's resync bitmap. Its blocks will be compared by digest."""
        if self._answered or page_no >= self._compare.page_count:
            raise PeerError("MAP: no map is expected now")
        if len(bits) != self._compare.page_bytes:
            raise PeerError("MAP: the page does not fit the volume")
        self._compare.load_page(page_no, bits)

    def ready(self, fields: Fields) -> None:
        """Handle READY: the target has stored its state. Begin once our record is stored too."""
        peer, volume = self._peer, self._volume
        if peer.phase is not Phase.SOURCE_STARTING or self._answered or not self._started:
            raise PeerError("READY: not expected now")
        if fields.flag("whole") != (self.action is Action.FULL_SOURCE):
            raise PeerError("READY: it does not answer what was started")
        self._answered = True
        if self._form is Form.AS_RESYNC and not self._stays_outdated():
            # The target has stored that it is inconsistent, so this is the best replica left.
            volume.change_record(volume.record.finish_crash_recovery())
        if self.action is Action.FULL_SOURCE:
            resuming.begin(peer)
        peer.trust_newest_only()
        volume.commits.when_stored(volume.record, peer.on_this_connection(self._begin))

    def _begin(self) -> None:
        peer, volume = self._peer, self._volume
        their_hello = peer.their_hello
        assert their_hello is not None
        for blocks in recovery.owed_by_source(peer):
            self._compare.merge(blocks)
        if self.action is Action.FULL_SOURCE:
            everything = self._copy if their_hello.known_zeroes else self._compare
            everything.mark_all()
        elif self.action is Action.SETTLE_SOURCE:
            self._compare.merge(self._dirty)
        else:
            self._copy.merge(self._dirty)
            for first, last in self._compare.runs():
                self._copy.clear_blocks(first, last)
        self._dirty.merge(self._compare)
        self._dirty.merge(self._copy)
        listed.spare(peer, [self._dirty, self._compare, self._copy])
        total_bytes = self._dirty.set_bytes
        self._working = True
        peer.progress.begin(volume.now)
        peer.move(Phase.SOURCE)
        volume.send_status()
        if total_bytes:
            events.resync_started(peer, total_bytes, source=True)
        self.advance()
        volume.hooks.on_resync_started(peer)

    # Work.

    def advance(self) -> None:
        """Request as many reads as fit in the window, or start finishing if no work is left."""
        if not self._working or self._finishing:
            return
        while self._retries and self._retries[0][0] <= self._volume.now:
            self._retries.popleft()[1]()
        if self._unshared:
            self._share_applied()
        window_bytes = WINDOW_BYTES
        is_paced = self.target_is_inconsistent
        if is_paced:
            # Clients can cause any number of later passes, for which no other volume must wait.
            left_bytes = (
                self._copy.set_bytes + self._compare.set_bytes if self._is_first_pass else 0
            )
            self.pace.begin_turn(self._window_bytes, left_bytes)
            if self._volume.now - self._written_s < BUSY_S:
                window_bytes = self._make_way_for_writes()
        load = self._volume.link_load
        while self._window_bytes < window_bytes and (not is_paced or self.pace.may_read()):
            if not load.takes_read(self._peer.name, len(self._chunks)):
                break
            chunk = self._next_chunk(self._copy, False)
            if chunk is None:
                chunk = self._next_chunk(self._compare, self._comparing_pays())
            if chunk is None:
                break
            self._read(chunk)
        if is_paced:
            waits_for_link = self._peer.name in load.backed_up
            mostly_reads = len(self._chunks) > len(self._window) and not waits_for_link
            self.pace.end_turn(mostly_reads=mostly_reads)
        is_pending = self._chunks or self._asked or self._reserved or self.waits_for_heal
        if not (self._copy.count or self._compare.count or is_pending):
            self._finish()

    def _make_way_for_writes(self) -> int:
        """Return the window while clients write. Without a share, also shorten the chunks."""
        if self.pace.has_share:
            return self.pace.window_beside_writes(WINDOW_BYTES)
        longest = max(CHUNK_BYTES // BUSY_CHUNK_PART, 1 << self._copy.block_shift)
        self._chunk_bytes = min(self._chunk_bytes, longest)
        return WINDOW_BYTES // BUSY_WINDOW_PART

    @property
    def target_is_inconsistent(self) -> bool:
        """Whether the target marked itself inconsistent, durably, before any data was sent.

        Only such a resync obeys an operator's pause or rate limit, and the node's budget. A
        crash-recovery resync does not, because client writes wait for it.
        """
        working = self._peer.phase is Phase.SOURCE
        return working and self.action in (Action.RESYNC_SOURCE, Action.FULL_SOURCE)

    def _comparing_pays(self) -> bool:
        if self._differing_share <= DIFFERING_SHARE_MAX:
            return True
        self._not_compared = (self._not_compared + 1) % COMPARE_ONE_IN
        return not self._not_compared

    def _read(self, chunk: _Chunk) -> None:
        number = self._volume.next_chunk()
        self._chunks[number] = chunk
        self._window_bytes += chunk.length
        if self.target_is_inconsistent:
            self.pace.on_read(chunk.length)
        self._volume.outbox.copies.append(
            (number, chunk.offset, chunk.length, chunk.compare, self._peer.name)
        )

    def _next_chunk(self, todo: Bitmap, compare: bool) -> _Chunk | None:
        shift = todo.block_shift
        chunk_bytes = self._chunk_bytes
        if not compare:
            # A ping cannot overtake a frame, so a slow link gets small ones.
            piece_bytes = self._volume.link_load.piece_bytes(self._peer.name)
            chunk_bytes = min(chunk_bytes, max(piece_bytes, 1 << shift))
        position = 0
        while (run := todo.next_run(position)) is not None:
            first, last = run
            start = first << shift
            reach = min(last << shift, todo.size_bytes)
            end = min(start + chunk_bytes, reach)
            if self._writes.applying(start, end):
                # A client write is in flight here. Skip the range; a later call picks it up.
                position = (end + (1 << shift) - 1) >> shift
                continue
            chunk = _Chunk(start, end - start, self._writes.applying_from(end, reach), compare)
            if self._sparse_chunks:
                chunk.withheld, end = (todo, reach), reach
            todo.clear(start, end - start)
            return chunk
        return None

    def write_launched(self, offset: int, length: int) -> None:
        """Invalidate the chunks being read that a newly launched client write overlaps."""
        self._written_s = self._volume.now
        self.pace.backlog.on_write(self._peer.sent_seq, length)
        self._invalidate_chunks(offset, length)

    def on_carried(self, entries: list[tuple[int, int, int]], acked_seq: int) -> None:
        """Take the writes (seq, offset, length) that the lane has sent, as if each was launched."""
        self._written_s = self._volume.now
        is_newcomer = self._peer.is_extra and not self._peer.is_named
        for seq, offset, length in entries:
            if self._chunks:
                self._invalidate_chunks(offset, length)
            if seq > acked_seq:
                self.pace.backlog.on_write(seq, length)
                if is_newcomer:
                    self._add_to_lag(seq, length)

    @property
    def awaited_seq(self) -> int:
        """The next frame whose ACK lets the resync go on, or 0."""
        awaited = [self.pace.awaited_seq, self._window[0][0] if self._window else 0]
        return min(filter(None, awaited), default=0)

    def _invalidate_chunks(self, offset: int, length: int) -> None:
        end = offset + length
        for chunk in self._chunks.values():
            if chunk.offset < end and offset < chunk.offset + chunk.length:
                chunk.stale = True
            elif chunk.offset < end and offset < chunk.reach:
                chunk.reach = chunk.offset + chunk.length

    def takes_write(self, offset: int, length: int, payload_bytes: int) -> bool:
        """Return whether a newcomer is sent this write. Otherwise the next pass copies it."""
        if not self.is_keeping_up:
            self.skip(offset, length)
            return False
        self._add_to_lag(self._peer.sent_seq + 1, payload_bytes)
        return True

    @property
    def is_keeping_up(self) -> bool:
        """Whether a newcomer applies the clients' writes quickly enough to be sent more."""
        is_flooded = self._peer.name in self._volume.link_load.flooded
        return self._lag_bytes < LAG_BYTES_MAX and not is_flooded

    def _add_to_lag(self, seq: int, payload_bytes: int) -> None:
        self._lag.append((seq, payload_bytes + FRAME_COST_BYTES))
        self._lag_bytes += payload_bytes + FRAME_COST_BYTES

    def skip(self, offset: int, length: int) -> None:
        """Leave a change that the target is not sent to the next pass."""
        # The dirty bit alone would be cleared by a chunk that was sent before this change.
        self._skipped.mark(offset, length)
        self._may_lack_trim = True
        self._peer.mark_dirty(offset, length)
        self.write_launched(offset, length)

    def forget_skipped(self) -> None:
        """Clear the dirty bits of `skip` in a join, once the target durably has every write.

        A joining target is sent each write. It was marked only because its intent was cleared
        before the target had applied it.
        """
        for first, last in self._skipped.runs():
            self._dirty.clear_blocks(first, last)
        self._skipped.clear_all()

    def chunk_read(self, number: int, hole_end: int, digests: bytes | None) -> None:
        """Send a chunk that the data path has read, or retry it if it is stale.

        If `hole_end` is not 0, the chunk lies in a hole that ends there. Otherwise the data path
        holds the data ready, or passes its `digests` for a comparison.
        """
        chunk = self._chunks.pop(number, None)
        if chunk is None:
            return  # requested on an earlier connection
        if chunk.withheld is not None:
            todo, end = chunk.withheld
            todo.mark(chunk.offset + chunk.length, end - chunk.offset - chunk.length)
        is_long_hole = min(hole_end, chunk.reach) > chunk.offset + chunk.length
        self._sparse_chunks = SPARSE_CHUNKS if is_long_hole else max(0, self._sparse_chunks - 1)
        if chunk.reservation is not None:
            self._reserved.remove(chunk.reservation)
        if chunk.stale:
            self._window_bytes -= chunk.length
            self._again(chunk)
        elif chunk.parts is not None:
            self._send_parts(chunk, chunk.parts)
        elif hole_end:
            self._send_hole(chunk, min(hole_end, chunk.reach))
        elif chunk.compare:
            assert digests is not None
            seq = self._peer.send_numbered(Type.DIGEST, chunk.offset, chunk.length, 0, digests)
            self._sent(seq, chunk.length, len(digests))
            is_full = self.action is Action.FULL_SOURCE  # its target has dropped all digests
            to_copy = 0 if is_full else old_target.copied_anyway(self._peer, chunk.offset, digests)
            self._asked[seq] = (chunk.offset, chunk.length, to_copy)
        else:
            seq = self._peer.send_numbered(Type.RESYNC_WRITE, chunk.offset, chunk.length, 0, number)
            self._sent(seq, chunk.length, chunk.length)
            self._equal.append((seq, chunk.offset, chunk.length))
        if chunk.reservation is not None:
            self._writes.locks.release(chunk.reservation)
        elif not chunk.stale:
            self._chunk_bytes = min(CHUNK_BYTES, self._chunk_bytes * 2)
        self.advance()

    def chunk_failed(self, number: int) -> tuple[int, int, Callable[[], None]] | None:
        """Set an unreadable chunk aside. Return its offset, its length and a call that retries it.

        The result is None for a chunk of an earlier connection.
        """
        chunk = self._chunks.pop(number, None)
        if chunk is None:
            return None
        self._window_bytes -= chunk.length
        self._unreadable.append((chunk.offset, chunk.length))
        todo, end = chunk.withheld or (self._compare, chunk.offset + chunk.length)
        if chunk.reservation is not None:
            self._reserved.remove(chunk.reservation)
            self._writes.locks.release(chunk.reservation)

        def retry() -> None:
            self._unreadable.remove((chunk.offset, chunk.length))
            todo.mark(chunk.offset, end - chunk.offset)

        return chunk.offset, chunk.length, retry

    def chunk_damaged(
        self,
        number: int,
        data: bytes,
        spans: list[Span],
        heal: Callable[[list[Span], Callable[[list[Span]], None]], None],
        list_damage: Callable[[list[Span]], None],
        rescue: Callable[[Peer, list[Span], Callable[[set[int], set[int]], None]], None],
        share: Callable[[Peer, list[int], Callable[[bool], None]], None],
    ) -> None:
        """Have the damaged blocks of a chunk healed and read it again, or send it without them."""
        chunk = self._chunks.get(number)
        if chunk is None or chunk.stale:
            self.chunk_read(number, 0, None)
            return
        is_queued = bool(self._peer.waiting_writes or self._writes.slots.waiting)
        # A write that waits for a member may keep the heal from its blocks until the resync ends.
        # A member has had their content, unless such a write has changed it.
        is_changed = any(self._has_waiting_write(span) for span in spans)
        is_postponed = self._peer.is_named and is_queued and not is_changed
        if is_postponed or self._lost.issuperset(_blocks_of(spans)):
            chunk.parts = _parts_around(chunk.offset, data, spans)
            if self._is_newcomer:
                # The digests of a blank newcomer would call its zeroes right.
                spared = [(at, BLOCK_BYTES) for at in self._spared.intersection(_blocks_of(spans))]
                mask = mask_of(chunk.offset, spans) & ~mask_of(chunk.offset, spared)
                zeroed = spans_of(chunk.offset, len(data), mask)
                chunk.parts += [(offset, bytes(length)) for offset, length in zeroed]
                self.zeroed_chunks += 1
            elif self._peer.their_hello is not None and self._peer.their_hello.digests_level:
                chunk.share = partial(self._share, chunk, _blocks_of(spans), share)
            self.chunk_read(number, 0, None)
            if is_postponed:
                # A write to a part of these blocks could get ahead of the heal, and hide them.
                list_damage(spans)
                self._writes.on_damage_listed()
                heal(spans, _ignore)
            return
        failed = self.chunk_failed(number)
        assert failed is not None
        retry = failed[2]

        def give_up(lost: set[int], spared: set[int]) -> None:
            if not self._unrecorded.isdisjoint(lost):
                self._retry_later(retry)
                return
            self._lost |= lost
            self._spared |= spared
            retry()

        def on_healed(lost: list[Span]) -> None:
            if lost and self._is_newcomer and self._peer.source is self:
                rescue(self._peer, lost, give_up)
            else:
                give_up(set(_blocks_of(lost)), set())

        heal(spans, on_healed)

    def _retry_later(self, retry: Callable[[], None]) -> None:
        """Wait for a target that has not recorded a loss, unless that keeps both from serving."""
        peer, volume = self._peer, self._volume
        self._retries.append((volume.now + RECORD_RETRY_S, retry))
        if self._declined_s is None:
            self._declined_s = volume.now
        is_overdue = volume.now - self._declined_s > volume.timeouts.peer_timeout_s
        is_recovering = peer.source is self and self.action is Action.SETTLE_SOURCE
        if is_overdue and is_recovering and recovery.may_run_as_resync(peer):
            peer.has_unrecorded_loss = True
            peer.drop("it cannot record a lost block: the handshake begins anew")

    def _share_applied(self) -> None:
        acked_seq = self._peer.acked_seq
        applied = [each for each in self._unshared if each[0] <= acked_seq]
        self._unshared = [each for each in self._unshared if each[0] > acked_seq]
        for seq, chunk in applied:
            assert chunk.share is not None
            chunk.share(seq)

    def _share(
        self,
        chunk: _Chunk,
        left_out: list[int],
        share: Callable[[Peer, list[int], Callable[[bool], None]], None],
        seq: int,
    ) -> None:
        """Keep the lost-block rule: a chunk stays dirty until the target has its lost digests."""

        def retry() -> None:
            self._unconfirmed -= 1
            self._lost.difference_update(left_out)
            self._compare.mark(chunk.offset, chunk.length)

        def on_shared(is_shared: bool) -> None:
            if not is_shared:
                self._retry_later(retry)
                return
            self._unconfirmed -= 1
            self._declined_s = self._declined_s if self._retries else None
            self._on_parts_complete(seq, chunk)

        # A block that was skipped without a check may be unreadable, and have no digest yet.
        blocks = [at for at in left_out if at in self._lost or self._has_digest(at)]
        share(self._peer, blocks, on_shared)

    def _has_digest(self, offset: int) -> bool:
        coverage = self._volume.coverage
        if coverage.condemned.within(offset, 1):
            return True  # it has the mark of a loss at least
        return coverage.is_on and not coverage.uncovered.any_in(offset, 1)

    def set_unrecorded(self, piece: Span, lost: list[Span]) -> None:
        """Keep the lost-block rule: of this piece, the target has yet to record these blocks."""
        self._unrecorded.difference_update(_blocks_of([piece]))
        self._unrecorded.update(_blocks_of(lost))

    @property
    def _is_newcomer(self) -> bool:
        """Whether the target is that of a move. A third replica may have the only good copy."""
        return self._peer.is_extra and self._peer is not self._volume.third

    @property
    def lost_blocks(self) -> frozenset[int]:
        """The offsets of the blocks that this resync has given up."""
        return frozenset(self._lost)

    def has_lost_outside(self, ranges: Differences) -> bool:
        """Return whether this resync has given up a block that none of these ranges has."""
        return any(not overlapping(ranges, offset, offset + 1) for offset in self._lost)

    def has_lost_without_digest(self) -> bool:
        """Return whether this resync has given up a block whose loss no stored digest proves."""
        return not all(map(self._has_digest, self._lost))

    def _send_parts(self, chunk: _Chunk, parts: list[tuple[int, bytes]]) -> None:
        seq = 0
        for offset, data in parts:
            seq = self._peer.send_numbered(Type.RESYNC_WRITE, offset, len(data), 0, data)
        if parts:
            self._sent(seq, chunk.length, sum([len(data) for _offset, data in parts]))
        else:
            self._window_bytes -= chunk.length
        if chunk.share is not None:
            self._unshared.append((seq, chunk))
            self._unconfirmed += 1
        else:
            self._on_parts_complete(seq, chunk)

    def _on_parts_complete(self, seq: int, chunk: _Chunk) -> None:
        if seq > self._cleared_durable:
            self._equal.append((seq, chunk.offset, chunk.length))
        else:
            self._done(chunk.offset, chunk.length)
            self._dirty.merge(self._kept)

    def target_can_take_over(self, span: Span) -> bool:
        """Return whether a write to a range still waits for the target, which is a valid replica.

        The target cannot supply such a range. But the write is not acknowledged, so the range is
        not lost either: the client repeats the write on the node that takes over.
        """
        is_valid = self._peer.is_member and self.action is Action.SETTLE_SOURCE
        return is_valid and self._has_waiting_write(span)

    def _has_waiting_write(self, span: Span) -> bool:
        """Return whether a write to a range waits for the end of this resync."""
        offset, length = span
        return any(
            write.offset < offset + length and offset < write.offset + write.length
            for write in self._peer.waiting_writes
        )

    def may_have_sent(self, span: Span) -> bool:
        """Return False if the resync has yet to read all of a range."""
        offset, length = span
        if not self._working:
            return False
        if any(at <= offset and offset + length <= at + size for at, size in self._unreadable):
            return False
        return not (self._copy.all_in(offset, length) or self._compare.all_in(offset, length))

    def target_has(self, offset: int, length: int) -> bool:
        """Return whether the target holds every flushed write to a range, and has applied the rest.

        No write to the range may be in flight on this node.
        """
        peer, end = self._peer, offset + length
        if not self._working or any(
            seq > peer.acked_seq and at < end and offset < at + size
            for seq, at, size in peer.recent
        ):
            return False
        if not self._dirty.any_in(offset, length):
            return True
        if peer.is_extra:
            return False  # only its own bitmap may tell of a write that it lacks
        return peer.missed.blocks is not None and not peer.missed.blocks.any_in(offset, length)

    def _again(self, chunk: _Chunk) -> None:
        """Retry a stale chunk at a smaller size. For a single block, reserve its range first."""
        block_bytes = 1 << self._copy.block_shift
        todo = self._compare if chunk.compare else self._copy
        # A write that waits for this peer holds its range until the resync ends. A reservation
        # queued behind it would deadlock, so make none while such writes exist.
        if chunk.length > block_bytes or self._peer.waiting_writes:
            self._chunk_bytes = max(block_bytes, chunk.length // 4 // block_bytes * block_bytes)
            todo.mark(chunk.offset, chunk.length)
            return
        retry = _Chunk(chunk.offset, chunk.length, chunk.offset + chunk.length, chunk.compare)
        retry.reservation = Reservation(chunk.offset, chunk.length, lambda: self._read(retry))
        self._reserved.append(retry.reservation)
        self._writes.locks.reserve(retry.reservation)

    def ended(self) -> None:
        """Release all reservations, because the connection has ended."""
        if self._is_newcomer:
            for offset in self._lost:
                self._dirty.mark(offset, min(BLOCK_BYTES, self._dirty.size_bytes - offset))
        self.pace.on_connection_ended()
        reserved, self._reserved = self._reserved, []
        for reservation in reserved:
            self._writes.locks.release(reservation)

    def _send_hole(self, chunk: _Chunk, end: int) -> None:
        length = max(chunk.length, end - chunk.offset)
        for other in self._chunks.values():
            if other.offset < chunk.offset + length and chunk.offset < other.reach:
                # The other chunk was requested before this hole was known, and would send part of
                # it again. Reads complete in any order.
                other.reach = max(other.offset + other.length, min(other.reach, chunk.offset))
        for todo in (self._copy, self._compare):
            todo.clear(chunk.offset, length)
        if self.target_is_inconsistent:
            # Refund the chunk. The rate limit protects the disks and the link, and a hole loads
            # neither.
            self._volume.throttle.spent(-chunk.length)
        hello = self._peer.their_hello
        assert hello is not None
        if self.action is Action.FULL_SOURCE and hello.known_zeroes and not self._may_lack_trim:
            # The target's backing is new and reads as zeroes there already.
            self._window_bytes -= chunk.length
            self._done(chunk.offset, length)
            self._dirty.merge(self._kept)
            return
        seq = send_zeroes(self._peer, Type.RESYNC_ZERO, chunk.offset, length, FLAG_PUNCH)
        self._sent(seq, chunk.length, 0)
        self._equal.append((seq, chunk.offset, length))

    def _sent(self, seq: int, window_bytes: int, payload_bytes: int) -> None:
        self._window.append((seq, window_bytes))
        self._peer.progress.sent_bytes += payload_bytes
        self._persist_bytes += window_bytes

    def different(self, seq: int, bits: bytes) -> None:
        """Handle DIFFERENT, the reply to a digest: bit n is set if the chunk's block n differs."""
        asked = self._asked.pop(seq, None)
        if asked is None:
            raise PeerError("DIFFERENT: it answers no digest")
        offset, length, to_copy = asked
        shift = self._copy.block_shift
        blocks = (length + (1 << shift) - 1) >> shift
        if len(bits) != (blocks + 7) >> 3:
            raise PeerError("DIFFERENT: it does not fit the chunk")

        def spans(mask: int) -> Iterator[tuple[bool, int, int]]:
            for is_set, first, last in runs_of(mask.to_bytes(len(bits), "little"), blocks):
                start = first << shift
                yield is_set, offset + start, min(length, last << shift) - start

        unequal = int.from_bytes(bits, "little") & (1 << blocks) - 1
        differing = unequal.bit_count()
        for differs, start, size in spans(unequal):
            self._peer.progress.compared(start, size, differs)
            if differs:
                # The last backup may have the target's bytes.
                self._peer.volume.gate.mark_only(start, size)
        for is_copied, start, size in spans(unequal | to_copy):
            if is_copied:
                self._copy.mark(start, size)
            else:
                self._equal.append((seq, start, size))
        self._differing_share += (differing / blocks - self._differing_share) / 4
        self.advance()

    def acked(self, applied: int, durable: int) -> None:
        """Handle the target's new watermarks: free window space and clear durable dirty bits."""
        window = self._window
        while window and window[0][0] <= applied:
            applied_bytes = window.popleft()[1]
            self._window_bytes -= applied_bytes
            self.pace.on_acknowledged(applied_bytes)
            self._peer.progress.moved(self._volume.now)
        while self._lag and self._lag[0][0] <= applied:
            self._lag_bytes -= self._lag.popleft()[1]
        if self._kept.count and durable >= self._kept_seq:
            self._kept.clear_all()
        # Replies to digests interleave with copied chunks, so `_equal` is not sorted. Scan it all.
        if self._equal and durable > self._cleared_durable:
            self._cleared_durable = durable
            left: deque[tuple[int, int, int]] = deque()
            for seq, offset, length in self._equal:
                if seq <= durable:
                    self._done(offset, length)
                else:
                    left.append((seq, offset, length))
            self._equal = left
            self._dirty.merge(self._kept)
        if self._persist_bytes >= PERSIST_BYTES:
            self._persist_bytes = 0
            self._volume.commits.request(with_maps=True)
        self.advance()

    def keep_marked(self) -> None:
        """Mark as dirty the mirrored writes that are not yet durable on the target.

        Call this before clearing intents without waiting for the target's sync, since the target
        could still lose those writes. The blocks are compared before the resync ends.
        """
        for _seq, offset, length in self._peer.recent:
            self._kept.mark(offset, length)
        self._kept_seq = self._peer.sent_seq
        self._dirty.merge(self._kept)

    def _done(self, offset: int, length: int) -> None:
        before_bytes = self._dirty.set_bytes
        self._dirty.clear(offset, length)
        if self._peer.is_extra or self._volume.third is not None:
            self._keep_unsent(offset, length)
        done_bytes = max(0, before_bytes - self._dirty.set_bytes)
        self._peer.progress.done(done_bytes, self._volume.now)

    def _keep_unsent(self, offset: int, length: int) -> None:
        """Keep the blocks dirty whose change may be newer than what the target has got."""
        for span in self._volume.rewritten:
            self._dirty.mark(*span)
        if self._skipped.count:
            for piece_bytes, is_skipped in self._skipped.extents(offset, length):
                if is_skipped:
                    self._dirty.mark(offset, piece_bytes)
                offset += piece_bytes

    @property
    def remaining_bytes(self) -> int:
        """What is left to copy or compare."""
        return self._dirty.set_bytes

    @property
    def is_complete(self) -> bool:
        """Whether the target is equal once it has applied what was sent."""
        return self._finishing and not self._dirty.count

    # Wait states that `why_stalled` cannot see from the `Peer`.

    @property
    def reading(self) -> bool:
        """Whether a chunk is being read from this node's disk."""
        return bool(self._chunks)

    @property
    def waits_for_heal(self) -> bool:
        """Whether a chunk with a damaged block waits for a check with the other replicas."""
        return bool(self._unreadable or self._unconfirmed)

    @property
    def waits_for_writes(self) -> bool:
        """Whether a block is reserved for reading, which waits for overlapping writes to finish."""
        return bool(self._reserved)

    @property
    def waits_for_own_sync(self) -> bool:
        """Whether everything has been sent and the final local sync is still outstanding."""
        return self._finishing and not self._here_durable

    # End.

    def _finish(self) -> None:
        """Request a sync on both nodes, now that no work is left. `try_end` does the rest."""
        self._finishing = True
        self._is_first_pass = False
        peer = self._peer
        peer.has_unrecorded_loss = False
        self._target_durable = peer.sent_seq
        self._here_durable = False
        if peer.keeps_log and self._writes.has_unlogged_write:
            peer.send(Type.PINNED, flags=FLAG_UNLOGGED)
        if peer.durable_seq < peer.sent_seq:
            peer.ask_sync()
        self._volume.syncs.request(self._synced_here)
        self.pace.on_pass_ended()

    def _synced_here(self) -> None:
        self._here_durable = True

    def try_end(self) -> None:
        """End the resync if both nodes have synced and no dirty bit is left. Called every turn."""
        peer = self._peer
        if not self._finishing or not self._here_durable or peer.phase is not Phase.SOURCE:
            return
        if peer.durable_seq < self._target_durable:
            return
        self._skipped.clear_all()
        if self._dirty.count:
            # Blocks were marked dirty or skipped in the meantime. Compare them in another pass.
            self._may_lack_trim = True
            self._finishing = False
            self._compare.merge(self._dirty)
            self.advance()
            return
        if self.action is Action.SETTLE_SOURCE:
            self._end_crash_recovery()
        elif peer.rejoin_backoff.over(self._volume.now) or peer.is_named:
            self._volume.hooks.on_resync_done(peer)

    def _stays_outdated(self) -> bool:
        """Return whether this replica may lack writes of a member, which the target is not."""
        volume = self._volume
        return volume.record.outdated and not (volume.is_primary or self._peer.is_member)

    def _end_crash_recovery(self) -> None:
        peer, volume = self._peer, self._volume
        if self._stays_outdated():
            return  # both replicas would then pass for up-to-date
        if not peer.is_extra:
            volume.change_record(volume.record.finish_crash_recovery())
            volume.intents.clear_suspects()
            volume.commits.empty(MapName.REMAINING)
        volume.commits.empty(MapName.DIRTY, peer.name)
        volume.set_base(peer.name, volume.record.generation.id)
        peer.move(Phase.JOINING)
        volume.commits.request(self._crash_recovery_stored)

    def _crash_recovery_stored(self) -> None:
        peer = self._peer
        if peer.source is self and peer.phase is Phase.JOINING:
            peer.send(Type.SETTLED)
            self._writes.replies.on_recovery_end_sent(peer)
            self._volume.hooks.on_peer_in_sync(peer)
            peer.send_clear_intents(self._target_durable)
