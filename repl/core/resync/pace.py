"""When the source of a resync may read its next chunk, and how far clients may run ahead of it.

Three things hold a resync back: an operator's pause or rate limit (`Throttle`), the clients of the
node (`Budget`), and another resync that goes first (`Precedence`). In turn, a resync with a
guaranteed share holds back the clients that would fill its stream (`Backlog`). The volume's
`resync_priority` decides between them. None of this applies to a crash-recovery resync.
"""

from __future__ import annotations

import enum
from typing import Final

from repl.core.model.throttle import Bottleneck, ResyncPriority
from repl.core.replication.writes import ClientWrites
from repl.core.resync.backlog import Backlog
from repl.core.resync.bottleneck import BottleneckWatch
from repl.core.resync.precedence import Precedence
from repl.core.resync.speed import Speed
from repl.core.state.volume_state import Peer

#: A resync does not rest or wait for another until it has done this much. One that is no longer
#: than that so ends at once, and needs no guaranteed share.
UNPACED_BYTES = 64 << 20
#: With `balanced`, a piece reads for at least this long. With `clients`, it reads one window.
PIECE_S = 0.1
#: With `balanced`, the clients' turn lasts at most this many times as long as the piece. It is
#: above 1 because each change of turns costs the clients a little, and they are to keep half.
BALANCED_FACTOR = 1.3
#: The limit on the backlog during the resync's turn, and during the clients'. These are 16 and 256
#: writes of 4 KiB.
SHORT_BACKLOG_BYTES = 512 << 10
LONG_BACKLOG_BYTES = 8 << 20
#: Clients that are held back wait for a window. So on a slow link it shrinks to this much time,
WINDOW_S: Final = 0.25
#: but not below this share of its size.
WINDOW_PART_MIN: Final = 16
#: A resync that waits for another copies one chunk this often. That measures its speed, and shows
#: the target that the resync has not stalled.
PROBE_INTERVAL_S: Final = 4.0
#: How often a resync looks at its place among the others.
LOOK_INTERVAL_S: Final = 0.05
#: A resync counts as throttled for this long after the throttle has refused a chunk. No other
#: resync then waits for it.
THROTTLED_S: Final = 1.0


class _Step(enum.Enum):
    """Beside clients, a resync that rests passes through these in order."""

    #: No piece has begun.
    FREE = enum.auto()
    #: The piece's first chunks wait behind the clients' backlog. That time counts as theirs.
    QUEUED = enum.auto()
    READING = enum.auto()
    #: The piece's last chunks are in flight.
    DRAINING = enum.auto()
    RESTING = enum.auto()


class Pace:
    """The pace of one resync, on one connection."""

    def __init__(self, peer: Peer, writes: ClientWrites) -> None:
        self._peer = peer
        self._volume = peer.volume
        self._speed = Speed()
        self._precedence = Precedence(peer.volume.budget, self._speed)
        self.backlog = Backlog(peer, writes)
        self.watch = BottleneckWatch(peer)
        self._step = _Step.FREE
        self._step_ends_s = 0.0
        #: The running piece: its beginning, the last frame before it, and its wait for that frame.
        self._piece_began_s = 0.0
        self._queued_seq = 0
        self._queued_s = 0.0
        #: The bytes of all chunks so far, and when the last one was begun.
        self._begun_bytes = 0
        self._read_s = 0.0
        self._is_long = False
        self._waits_for_other = False
        self._next_look_s = 0.0
        self._throttled_s = -THROTTLED_S

    @property
    def priority(self) -> ResyncPriority:
        """The priority in effect. A move beside a peer that is in sync restores no redundancy."""
        is_newcomer = self._peer.is_extra and self._volume.third is None
        if is_newcomer and self._volume.established_members():
            return ResyncPriority.CLIENTS
        return self._volume.throttle.own.priority

    @property
    def has_share(self) -> bool:
        """Whether the resync has a guaranteed share, and a place in the order of resyncs."""
        return self._is_long and self.priority is not ResyncPriority.CLIENTS

    @property
    def _is_throttled(self) -> bool:
        return self._volume.now < self._throttled_s + THROTTLED_S

    # A turn of the resync: `begin_turn`, then `may_read` and `on_read` for each chunk, `end_turn`.

    def begin_turn(self, in_flight_bytes: int, left_bytes: int) -> None:
        """Act on the time passed. `left_bytes` is what the first pass has yet to read."""
        if self._begun_bytes + left_bytes > UNPACED_BYTES:
            self._is_long = True
        if not in_flight_bytes:
            self._speed.on_drained()
        if self._step is not _Step.FREE:
            self._next_step(in_flight_bytes)
        if self._volume.now >= self._next_look_s or not left_bytes:
            self._look_at_others(left_bytes)

    @property
    def awaited_seq(self) -> int:
        """The clients' last frame that the present piece is queued behind, or 0."""
        is_queued = self._step is _Step.QUEUED and self._peer.acked_seq < self._queued_seq
        return self._queued_seq if is_queued else 0

    def _next_step(self, in_flight_bytes: int) -> None:
        volume = self._volume
        if self._step is _Step.QUEUED and self._peer.acked_seq >= self._queued_seq:
            self._step = _Step.READING
            self._queued_s = volume.now - self._piece_began_s
            self._step_ends_s = volume.now + max(PIECE_S, self._queued_s / BALANCED_FACTOR)
        if self._step is _Step.READING and volume.now >= self._step_ends_s:
            self._step = _Step.DRAINING
        if self._step is _Step.DRAINING and not in_flight_bytes:
            rest_s = self._rest_after_piece()
            self._step = _Step.RESTING
            self._step_ends_s = volume.now + rest_s
            volume.outbox.wake_s = rest_s
        if self._step is _Step.RESTING and volume.now >= self._step_ends_s:
            self._step = _Step.FREE

    def _rest_after_piece(self) -> float:
        budget = self._volume.budget
        now_s = self._volume.now
        piece_s = now_s - self._piece_began_s - self._queued_s
        if self.priority is ResyncPriority.CLIENTS:
            return budget.rest_after(now_s, piece_s)
        rest_s_max = max(0.0, piece_s * BALANCED_FACTOR - self._queued_s)
        return budget.guaranteed_rest_after(now_s, piece_s, rest_s_max)

    def _look_at_others(self, left_bytes: int) -> None:
        now_s = self._volume.now
        self._next_look_s = now_s + LOOK_INTERVAL_S
        if not (self.has_share and left_bytes):
            self._precedence.give_up_lead(now_s)
            self._waits_for_other = False
            return
        may_lead = not self._is_throttled
        must_wait = self._precedence.must_wait(now_s, self.priority, left_bytes, may_lead=may_lead)
        if self._waits_for_other and not must_wait:
            # The wait must not spoil the estimate of the time left.
            self._peer.progress.begin(now_s)
        self._waits_for_other = must_wait and self._begun_bytes > UNPACED_BYTES

    def window_beside_writes(self, window_bytes: int) -> int:
        """Return how much of its window a resync with a guaranteed share uses beside writes."""
        speed = self._speed.bytes_per_s
        if not speed:
            return window_bytes
        return min(window_bytes, max(int(speed * WINDOW_S), window_bytes // WINDOW_PART_MIN))

    def may_read(self) -> bool:
        """Return whether the next chunk may be read now."""
        volume = self._volume
        if self._step is _Step.DRAINING or self._step is _Step.RESTING:
            return False
        if not volume.throttle.may_read(self._peer.status.throttle, volume.now):
            self._throttled_s = volume.now
            return False
        return not self._waits_for_other or volume.now >= self._read_s + PROBE_INTERVAL_S

    def on_read(self, count_bytes: int) -> None:
        """Record that a chunk is being read. Beside clients, that begins a piece."""
        volume = self._volume
        volume.throttle.spent(count_bytes)
        volume.budget.on_work(volume.now)
        self._speed.on_read(volume.now)
        self._begun_bytes += count_bytes
        self._read_s = volume.now
        is_free = self._step is _Step.FREE and not self._waits_for_other
        if is_free and self._begun_bytes > UNPACED_BYTES and volume.budget.has_clients(volume.now):
            self._begin_piece()

    def _begin_piece(self) -> None:
        self._piece_began_s = self._volume.now
        self._queued_seq = self._peer.sent_seq
        self._queued_s = 0.0
        priority = self.priority
        if priority is ResyncPriority.BALANCED:
            self._step = _Step.QUEUED
        elif priority is ResyncPriority.CLIENTS:
            self._step = _Step.READING
            self._step_ends_s = self._volume.now

    def end_turn(self, *, mostly_reads: bool) -> None:
        """Limit the backlog, and note the bottleneck.

        mostly_reads: most of the chunks in flight wait for this node's disk.
        """
        priority = self.priority
        if self._volume.throttle.own.paused or self._peer.status.throttle.paused:
            self.watch.on_paused()
            self.backlog.update(None)
            return
        self.watch.observe(self._present_bottleneck(mostly_reads), priority)
        self.backlog.update(self._backlog_limit(priority))

    def _backlog_limit(self, priority: ResyncPriority) -> int | None:
        if not self.has_share or self._waits_for_other:
            return None
        if self._is_throttled:
            return LONG_BACKLOG_BYTES  # it needs no more to reach its rate limit
        is_own_turn = self._step is _Step.QUEUED or self._step is _Step.READING
        if priority is ResyncPriority.REDUNDANCY or is_own_turn:
            return SHORT_BACKLOG_BYTES
        return LONG_BACKLOG_BYTES

    def _present_bottleneck(self, mostly_reads: bool) -> Bottleneck:
        if self._waits_for_other:
            return Bottleneck.OTHER_RESYNC
        if self._step is _Step.RESTING or self._step is _Step.QUEUED:
            return Bottleneck.CLIENTS
        if self._throttled_s == self._volume.now:
            return Bottleneck.RATE_LIMIT
        return Bottleneck.SOURCE_DISK if mostly_reads else Bottleneck.LINK_OR_TARGET

    def on_acknowledged(self, count_bytes: int) -> None:
        """Record that the target has applied a chunk."""
        self._speed.on_acknowledged(self._volume.now, count_bytes)

    def on_pass_ended(self) -> None:
        """Record that nothing is left to copy for now, so that no client needs to wait."""
        self.backlog.update(None)

    def on_connection_ended(self) -> None:
        """Let the clients and the next resync go on."""
        self._precedence.give_up_lead(self._volume.now)
        self.backlog.on_connection_ended()
