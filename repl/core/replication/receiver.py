"""The incoming replication stream: apply a peer's frames, acknowledge them and sync them.

Frames are processed strictly in arrival order. Some frames need a metadata commit first: a write to
an extent without a write intent, a new generation, or the start of a resync. Such a frame holds
back all later ones until the commit is durable.

The data of a resync arrives in the same stream. The frames that start and end a resync, announce a
generation or concern the roles go up through `Hooks.on_control_frame`, in their place in the order.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import Final

from repl.core.model.bitmap import Bitmap
from repl.core.model.intents import AHEAD_EXTENTS, RESYNC_AHEAD_EXTENTS
from repl.core.model.outbox import ApplyJob
from repl.core.model.states import Phase
from repl.core.state.durability import Unsynced
from repl.core.state.volume_state import Peer
from repl.core.wire import DIGEST_BYTES, FLAG_HOLE, PAYLOAD_BYTES_MAX, Frame, PeerError, Type

#: Start a background sync after this many unsynced frames, whatever their size. The sender
#: remembers each frame until it is durable here, and this many take 20 MiB of its memory.
BACKGROUND_SYNC_FRAMES = 1 << 17
#: While resync frames keep arriving, clear write intents and store progress only once per this many
#: bytes. Each time costs a commit, and the extents that clients write to need new intents.
CLEAR_INTENTS_BYTES = 512 << 20
#: The most client writes that a receiver remembers until the primary reports them durable.
REMEMBERED_WRITES_MAX = 1 << 16

_RESYNC = frozenset({Type.RESYNC_WRITE, Type.RESYNC_ZERO, Type.DIGEST})
_WITH_PAYLOAD = frozenset({Type.WRITE, Type.RESYNC_WRITE})
_ZEROING = frozenset({Type.ZERO, Type.RESYNC_ZERO})
_WRITE: Final = Type.WRITE
_TARGET: Final = Phase.TARGET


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
        self._queued_seq = 0
        #: The sequence number that the most recently requested sync covers.
        self._sync_seq = 0
        self.applied_seq = 0
        self._durable_seq = 0
        self._acked: tuple[int, int] = (0, 0)
        self._unsynced = Unsynced()
        #: Id of the generation that numbered frames must carry.
        self._generation_id = 0
        #: Resynced ranges as (seq, offset, length). Each is cleared from the resync bitmap
        #: (`maps.remaining`) once it is durable.
        self._resynced: deque[tuple[int, int, int]] = deque()
        #: Resynced bytes that have become durable since write intents were last cleared in full.
        self._uncleared_bytes = 0
        #: The last client writes that the sender has not reported durable: (seq, offset, length).
        self._unreported: deque[tuple[int, int, int]] = deque(maxlen=REMEMBERED_WRITES_MAX)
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
        intents, jobs, unreported = volume.intents, volume.outbox.apply, self._unreported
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
            ):
                break
            seq = number
            index += 1
            unreported.append((seq, offset, length))
            job = (name, _WRITE, seq, offset, length, flags, payload)
            if not intents.touch(offset, length, seq):
                self._hold_for_intents(job)
                break
            self._unsynced.add(offset, length)
            jobs.append(job)
            self._queued_seq = seq
        self._last_seq = seq
        return index

    def applied(self, seq: int) -> None:
        """Record that the data path has applied or compared frame `seq`. Call in sequence order."""
        assert seq == self.applied_seq + 1, "frames are applied in their order"
        self.applied_seq = seq

    def on_resynced(self, seq: int, offset: int, length: int) -> None:
        """Record a resynced range, to be cleared from the resync bitmap once `seq` is durable."""
        self._resynced.append((seq, offset, length))
        self._peer.progress.moved(self._volume.now)

    def ended(self, *, was_in_sync: bool) -> None:
        """Discard queued frames and disable pending callbacks, because the connection has ended."""
        self._ended = True
        self._inbox.clear()
        if self._cold is not None:
            self._volume.commits.request()  # its intents are already marked
        if (self.resync_started or self._last_seq) and not self._volume.is_primary:
            self._volume.intents.connection_ended()
        self._keep_unreported(was_in_sync)

    def _keep_unreported(self, was_in_sync: bool) -> None:
        """Keep in `Peer.unsynced_there` the writes that the sender would lose in a crash.

        Everything older was durable on the sender when the replicas were last in sync.
        """
        peer, unreported = self._peer, self._unreported
        if self._volume.is_primary or len(unreported) == unreported.maxlen:
            peer.unsynced_there = None
        elif was_in_sync:
            like = self._volume.maps.remaining
            peer.unsynced_there = Bitmap(like.size_bytes, like.block_shift, like.page_bytes)
        if peer.unsynced_there is not None:
            for _seq, offset, length in unreported:
                peer.unsynced_there.mark(offset, length)

    @property
    def is_alive(self) -> bool:
        """Whether pending callbacks may still act.

        After a disk failure they must not, because they could record the replica as up-to-date.
        """
        return not (self._ended or self._volume.failed)

    @property
    def backlog(self) -> int:
        """The number of frames whose payloads are still needed: a held frame and all later ones."""
        return len(self._inbox) + self._held

    # Output at the end of a turn.

    def acknowledge(self) -> None:
        """Send a cumulative ACK if a watermark has moved, and start a background sync if due.

        Called at the end of each turn. It also requests the intent commit for a held frame.
        """
        if self._awaits_intents:
            self._commit_intents()
        news = (self.applied_seq, self._durable_seq)
        if news != self._acked:
            self._acked = news
            self._peer.send(Type.ACK, self.applied_seq, self._durable_seq)
        if self._sync_is_due:
            self.sync()

    @property
    def _sync_is_due(self) -> bool:
        if self._queued_seq - self._sync_seq >= BACKGROUND_SYNC_FRAMES:
            return True
        if self._peer.phase is _TARGET:
            return self._unsynced.is_resync_sync_due
        return self._unsynced.is_sync_due

    def sync(self) -> None:
        """Request a sync of all frames queued so far. A later ACK reports them as durable."""
        self._unsynced.clear()
        # The data path starts a sync only after it has carried out everything queued before it.
        seq = self._sync_seq = self._queued_seq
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
        if self._peer.phase is Phase.TARGET:
            # The source sends no data until it has stored this handshake's contact token.
            self._peer.trust_newest_only()
        while self._resynced and self._resynced[0][0] <= seq:
            _, offset, length = self._resynced.popleft()
            remaining.clear(offset, length)
            self._uncleared_bytes += length
        self._peer.progress.done(before_bytes - remaining.set_bytes, volume.now)
        if self._peer.phase is Phase.TARGET and volume.record.inconsistent:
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
        if self._volume.intents.rest(seq, everything=enough):
            self._volume.commits.request(with_maps=True)

    # Frames, in order.

    def _process(self) -> None:
        while self._inbox and not self._held and self.is_alive:
            frame = self._inbox.popleft()
            self._marked_ahead = max(0, self._marked_ahead - 1)
            kind = frame[0]
            if kind in _WITH_PAYLOAD or kind in _ZEROING or kind is Type.DIGEST:
                self._numbered(frame)
            else:
                self._unnumbered(frame)

    def _numbered(self, frame: Frame) -> None:
        kind, seq, offset, length, generation, flags, payload = frame
        peer = self._peer
        if not peer.receiving:
            raise PeerError(f"{kind.name}: this node is not a receiver ({peer.phase.value})")
        if kind in _RESYNC and peer.phase is not Phase.TARGET:
            raise PeerError(f"{kind.name}: no resync is running")
        if seq != self._last_seq + 1:
            raise PeerError(f"{kind.name}: number {seq} does not follow {self._last_seq}")
        if generation != self._generation():
            raise PeerError(f"{kind.name}: it belongs to another generation")
        self._check_range(frame)
        self._last_seq = seq
        job = (peer.name, kind, seq, offset, length, flags, payload)
        if self._changes_nothing(kind, flags):
            self._queue(job)
            return
        if kind in _RESYNC:
            self.on_resynced(seq, offset, length)
        else:
            self._unreported.append((seq, offset, length))
        if self._volume.intents.touch(offset, length, seq, self._ahead_extents(kind)):
            self._queue(job)
            return
        self._hold_for_intents(job)

    def _changes_nothing(self, kind: Type, flags: int) -> bool:
        """Return whether a numbered frame leaves the data as it is, and so needs no intent."""
        is_hole = kind is Type.ZERO and bool(flags & FLAG_HOLE) and self._peer.is_established
        return is_hole or kind is Type.DIGEST

    def _hold_for_intents(self, job: ApplyJob) -> None:
        """Hold this frame and all later ones until the write intents of its extents are durable."""
        self.hold()
        self._awaits_intents = True
        self._cold = job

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
            if writes and 0 < length <= volume.size_bytes - offset:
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

    def _queue(self, job: ApplyJob) -> None:
        _name, kind, self._queued_seq, offset, length, _flags, _payload = job
        if kind is not Type.DIGEST:
            self._unsynced.add(offset, length)
        self._volume.outbox.apply.append(job)

    def _proceed(self, job: ApplyJob) -> None:
        self._awaits_intents = False
        if self.is_alive:
            self._queue(job)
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
        kind, seq, offset, _length, _generation, _flags, _payload = frame
        if kind is Type.SYNC:
            if seq > self._last_seq:
                raise PeerError("SYNC: it names a frame that was not sent")
            if seq > self._sync_seq:
                self.sync()
        elif kind is Type.CLEAR_INTENTS:
            self._on_durable_report(offset)
            self._clear_intents(seq)
        else:
            self._volume.hooks.on_control_frame(self._peer, frame)

    def _on_durable_report(self, seq: int) -> None:
        """Forget the writes up to frame `seq`, which are durable on the sender."""
        if seq > self._last_seq:
            raise PeerError("CLEAR_INTENTS: it names a frame that was not sent")
        unreported = self._unreported
        while unreported and unreported[0][0] <= seq:
            unreported.popleft()

    def _clear_intents(self, seq: int) -> None:
        # Clear an intent only if its writes are durable on this disk as well as on the primary's.
        if self._volume.is_primary or seq > self._durable_seq:
            return
        if self._peer.phase is Phase.ESTABLISHED and self._volume.intents.clear_up_to(seq):
            self._volume.commits.request()


def _size(payload: object) -> int:
    return memoryview(payload).nbytes  # type: ignore[arg-type]
