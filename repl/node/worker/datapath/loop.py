"""The data path of one volume: feed inputs to the core, then carry out its outbox.

This is the hot path. Each wake-up is one turn: everything that a socket held is parsed and fed to
the core, and the resulting outbox is carried out. That takes one sendmsg per peer, one
submission to the disk, and one batch of replies per client. A request costs no task, future or log
line. The disk's results begin turns of their own (docs/internals/disk-io.md).

`DataPath` manages the lifetime of payloads. A payload stays in the client's or peer's receive
buffer until the local write is done and the kernel has accepted it for every peer. The core makes
all replication decisions.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, cast

from nbdserver.connection import Connection
from nbdserver.disk.cached_writes import CachedWrites
from nbdserver.disk.direct import DirectRefused
from nbdserver.disk.queue import DiskQueue, Io
from nbdserver.disk.ring import OpenRing, open_ring
from nbdserver.disk.threads import IoThreads
from nbdserver.limits import Limits
from nbdserver.linux.zeroing import is_on_fuse
from nbdserver.ordering.reconnect_barrier import ReconnectBarrier
from nbdserver.protocol import (
    NBD_CMD_FLAG_FAST_ZERO,
    NBD_CMD_FLAG_FUA,
    NBD_CMD_FLAG_NO_HOLE,
    NBD_CMD_FLUSH,
    NBD_CMD_TRIM,
    NBD_CMD_WRITE,
    NBD_CMD_WRITE_ZEROES,
    NBD_EIO,
    NBD_ENOTSUP,
)
from nbdserver.requests import Request, Responder
from repl.core import wire
from repl.core.actions import VolumeAction
from repl.core.model.failover import FailoverMessage, PacemakerView, RegisterResult
from repl.core.model.fitness import Ailment
from repl.core.model.holder import Dismissal
from repl.core.model.io_limits import IoLimits
from repl.core.model.outbox import Commit, Outbox, SendJob, WriteKind
from repl.core.model.pins import PinTable
from repl.core.model.states import Ending
from repl.core.model.timeouts import PAUSE_S
from repl.core.model.verdict import Verdict
from repl.core.volume import Volume
from repl.core.wire import Frame, PeerError, Type
from repl.disk.replica.open import ReplicaFiles
from repl.disk.replica.snapshots.place import DiskPlace
from repl.disk.replica.space import claim_space, space_of
from repl.link.connection import PeerConnection
from repl.link.framed_socket import Owner, Piece
from repl.messages.events import Note
from repl.node.clock import volume_now_s
from repl.node.worker.datapath.busy_poll import BusyPoll, Sources
from repl.node.worker.datapath.client_reads import ClientReader, add_once
from repl.node.worker.datapath.client_writes import ClientWriter
from repl.node.worker.datapath.growth import Grower
from repl.node.worker.datapath.lane.driver import Host, LaneDriver
from repl.node.worker.datapath.latency import ReplicaLatency
from repl.node.worker.datapath.limiter import Limiter
from repl.node.worker.datapath.own_writes import OwnWrites
from repl.node.worker.datapath.pacing import Pacer
from repl.node.worker.datapath.peer_writes import Applier
from repl.node.worker.datapath.probes import Prober
from repl.node.worker.datapath.resync_reads import ResyncReader
from repl.node.worker.datapath.snapshot_jobs import SnapshotJobs
from repl.node.worker.datapath.verify_host import VerifyHost
from repl.node.worker.datapath.verify_jobs import VerifyJobs

#: Turns longer than this are counted and shown.
SLOW_TURN_S: Final = 0.1
#: How often to retry after the disk has run out of space.
SPACE_INTERVAL_S = 1.0
#: How often the backing is checked for a truncation, and for a loop device or swap on it.
WATCH_INTERVAL_S = 0.5
#: While no client uses the replica, one check in so many runs. The first request brings them back.
IDLE_WATCH_ONE_IN: Final = 6
#: The wall clock is read when its next second is due, and at least this often: it may be set.
WALL_CLOCK_S: Final = 0.1


class DataPath:
    """The data path that connects a `Volume` to real sockets, files and clocks.

    It implements nbdserver's `Backend`.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        volume: Volume,
        files: ReplicaFiles,
        *,
        on_note: Callable[[Note], None],
        on_change: Callable[[], None],
        on_lost: Callable[[str, str], None],
        on_fatal: Callable[[str], None],
        on_message: Callable[[FailoverMessage], None] = lambda _message: None,
        cut_device_off: Callable[[], None] = lambda: None,
        limits: Limits | None = None,
        spin: bool = False,
        direct: bool = False,
        ring_for: OpenRing = open_ring,
        snapshot_dir: str = "",
        timed: Callable[[], tuple[int, float]] = lambda: (0, 0.0),
    ) -> None:
        self.volume = volume
        volume.set_zeroes_test(_is_zeroes)
        self._loop = loop
        self.files = files
        self._backing = files.backing
        self._on_note = on_note
        self._on_change = on_change
        self._on_lost = on_lost
        self._on_fatal = on_fatal
        self._on_message = on_message
        self._cut_device_off = cut_device_off
        self._timed = timed
        #: As of the last tick: its time, `Volume.requests`, and the result of `timed`.
        self._ticked_s, self._requests, self._last_timed = volume.now, 0, timed()
        #: When a tick last found that clients had used the replica.
        self.used_s = volume.now
        #: Set by the worker while the status shows a healthy volume that has long been unused.
        self.is_at_rest = False
        self._on_closed: Callable[[], None] = lambda: None
        self._commit_threads = IoThreads(loop, "commit", 1)
        self._disk_threads = IoThreads(loop, "disk", 4, on_demand=True)
        #: A separate pool: zeroing can take minutes, and must not delay syncs or reads.
        self._zero_threads = IoThreads(loop, "zero", 4, on_demand=True)
        # Nothing waits for these two pools at the end, because their disk may hang.
        snapshot_threads = (
            IoThreads(loop, "snapshots", 1, on_demand=True),
            IoThreads(loop, "snapshot-reads", 4, on_demand=True),
        )
        threads = (self._commit_threads, self._disk_threads, self._zero_threads, *snapshot_threads)
        self.spin = BusyPoll(loop, threads, enabled=spin, sources=self._sources)
        self._peers: dict[str, PeerConnection] = {}
        self._has_paused_peer = False
        #: New connections that wait until the disk has ended the writes of earlier ones.
        self._arrived: dict[str, PeerConnection] = {}
        #: The connected NBD clients.
        self.clients: set[Connection] = set()
        #: The names of the clients that reach the volume through `execute` only.
        self.other_client_names: list[str] = []
        #: The reconnect barrier: a new client waits until no request of a departed client can still
        #: take effect.
        self._reconnect_barrier = ReconnectBarrier(
            loop, (limits or Limits()).leave_s, lambda _gone: None
        )
        self._answers: dict[int, Callable[[Verdict], None]] = {}
        self._answer_number = 0
        #: Why direct I/O or io_uring is not used; empty if neither was refused.
        self.fallback = ""
        self.disk = self._open_disk(direct, ring_for)
        backing, disk, failed = files.backing, self.disk, volume.disk_failed
        # A write to FUSE waits for another process, which may hang.
        is_cached = backing.direct is None and not is_on_fuse(backing.fileno())
        cached = self._cached = CachedWrites(disk.order) if is_cached else None
        self._applier = Applier(volume, backing, disk, cached, failed)
        self._writer = ClientWriter(volume, backing, disk, cached, self._zero_threads, failed)
        self._reader = ClientReader(
            volume, backing, disk, self._disk_threads, failed, self.run_turn
        )
        self.verify_host = VerifyHost(loop, volume, files, self.run_turn)
        self._resync_reader = ResyncReader(volume, backing, disk, failed, self.verify_host.expected)
        self._pacer = Pacer(volume, self._peers, self._resync_reader, self._feed)
        self.limiter = Limiter(loop, self._begin_released)
        verified = volume.verification.job_done
        self._verify_jobs = VerifyJobs(self.verify_host, backing, disk, verified, failed)
        self.grower = Grower(loop, volume, files, self.run_turn)
        self._prober = Prober(files, self._commit_threads, self._disk_threads, self._on_probed)
        self.snapshot_jobs = SnapshotJobs(
            volume.snapshots,
            DiskPlace(snapshot_dir, volume.name, volume.node, files.state_dir, backing),
            backing,
            disk,
            snapshot_threads,
            OwnWrites().request,
            self.run_turn,
            self.verify_host.expected,
        )
        #: The free space and the undo area's, as last seen by a thread: a filesystem may hang.
        self.space = space_of(backing)
        self.undo_room_bytes = files.undo.room_bytes()
        #: The number of the sync that is waiting for earlier frames to be started, or 0.
        self._sync_waiting = 0
        self._wall_s, self._wall_due_s = 0, 0.0
        self._space_check_at_s = 0.0
        self._watch_at_s = 0.0
        self._running = False
        self._timer: asyncio.TimerHandle | None = None
        self._was_resting = False
        self._shown: tuple[object, ...] = ()
        self.turns = self.slow_turns = 0
        #: When the last turn that is counted as slow began. The first takes the time of a start.
        self._slow_at_s = volume.now
        self.latency = ReplicaLatency()
        #: The undo versions that are being begun in a thread.
        self._undos_beginning = 0
        self.lane = LaneDriver(self._lane_host())
        self.closed = False

    # Lifecycle.

    def _open_disk(self, direct: bool, ring_for: OpenRing) -> DiskQueue:
        backing, refusals = self._backing, []
        if direct:
            try:
                backing.use_direct_io()
            except DirectRefused as refusal:
                refusals.append(f"{backing.path} is cached, because {refusal}")
        # FUSE waits for the file's lock even in a call that must not block. That rules out AIO.
        is_fuse = is_on_fuse(backing.fileno())
        ring, no_ring = ring_for(backing.fileno(), backing.direct is not None and not is_fuse)
        if ring is not None and is_fuse:
            ring.always_use_threads()
        self.fallback = "; ".join([*refusals, no_ring] if no_ring else refusals)
        sector_bytes = 1 if backing.direct is None else backing.direct.sector_bytes
        return DiskQueue(
            self._loop, backing, sector_bytes, ring, self._disk_threads, self._run_for_disk
        )

    def _lane_host(self) -> Host:
        return Host(
            loop=self._loop,
            volume=self.volume,
            backing=self._backing,
            disk=self.disk,
            reader=self._reader,
            writer=self._writer,
            applier=self._applier,
            pacer=self._pacer,
            spin=self.spin,
            latency=self.latency,
            peers=self._peers,
            run_turn=self.run_turn,
            deliver_frames=self.frames_received,
            queue_sync=self._sync,
            keeps_undo=lambda: self._undos_beginning > 0 or self._backing.saver is not None,
        )

    @property
    def cache(self) -> str:
        """The cache mode in effect."""
        return "writeback" if self._backing.direct is None else "direct"

    def start(self) -> None:
        """Carry out the core's first commit and start the periodic tick."""
        if not self.files.record.clean or self._backing.direct is not None:
            self.forget_cached()  # the volume does no I/O until its first commit, which follows
        # The first answer needs a system call that can wait for the disk. Later ones need none.
        self._commit_threads.run(self._backing.takes_space_back, done=_succeeded)
        self.run()
        self._tick()

    def forget_cached(self) -> None:
        """Drop the backing's clean pages from the page cache before the next commit.

        This runs in the single commit thread, which guarantees that order.
        """
        self._commit_threads.run(self._backing.forget_cached, done=_succeeded)

    def _tick(self) -> None:
        self._now()
        if not self.volume.light_tick():
            self._full_tick()
        self._tick_after(self.volume.tick_s)
        self.run()

    def _tick_after(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._was_resting = self.volume.is_resting
        self._timer = self._loop.call_later(delay_s, self._tick)

    def _full_tick(self) -> None:
        self.volume.fitness.watch_disk(self.disk.running(), self.disk.ended)
        if self._applier.is_full:
            for name in self._peers:
                self.volume.peer_unheard(name)
        self.volume.set_clients(self.client_names + self.other_client_names)
        self._watch_clients()
        is_unused = self.used_s < self.volume.now and not self.disk.pending
        self.volume.tick(self.is_at_rest and is_unused)
        self._pacer.tick()
        self._reader.forget_holes()
        self._check_free_space()
        self._watch_backing()
        self._on_undo_changed(None, None)

    def _watch_clients(self) -> None:
        """Tell the budget for background work how the clients have fared since the last tick."""
        volume = self.volume
        span_s, self._ticked_s = volume.now - self._ticked_s, volume.now
        if volume.requests != self._requests:
            self._requests, self.used_s = volume.requests, volume.now
            before, timed = self._last_timed, self._timed()
            self._last_timed = timed
            replies = timed[0] - before[0]
            if self.limiter.is_on and not volume.serving:
                replies = 0  # they were forwarded, and their latency includes the wait for a limit
            volume.budget.on_clients(volume.now, span_s, replies, timed[1] - before[1])

    def _on_undo_begun(self, result: object, error: Exception | None) -> None:
        self._undos_beginning -= 1
        self._on_undo_changed(result, error)

    def _on_undo_changed(self, _result: object, error: Exception | None) -> None:
        """Keep writes off the event loop while they may have to save blocks first."""
        assert error is None, error
        if self._cached is not None:
            self._cached.suspended = self._backing.saver is not None

    def _watch_backing(self) -> None:
        is_idle = self.used_s < self._watch_at_s - WATCH_INTERVAL_S and not self.disk.pending
        skipped_s = (IDLE_WATCH_ONE_IN - 1) * WATCH_INTERVAL_S if is_idle else 0.0
        if self.volume.now >= self._watch_at_s + skipped_s and not self.volume.failed:
            # Run one check at a time, so that a hung disk cannot fill the thread pool.
            self._watch_at_s = math.inf
            self._disk_threads.run(self._look_at_backing, done=self._on_watched)

    def _look_at_backing(self) -> None:
        self.space = claim_space(self._backing)
        self.undo_room_bytes = self.files.undo.room_bytes()
        self._backing.refuse_if_disturbed()

    def _on_probed(self, error: str) -> None:
        self.run_turn(lambda: self.volume.fitness.probe_done(error))

    def _on_watched(self, _result: object, error: Exception | None) -> None:
        self._watch_at_s = self.volume.now + WATCH_INTERVAL_S
        if error is not None:
            reason = str(error)
            self.run_turn(lambda: self.volume.disk_failed(reason))

    def _check_free_space(self) -> None:
        if self.volume.now < self._space_check_at_s:
            return
        self._space_check_at_s = self.volume.now + SPACE_INTERVAL_S
        if self._writer.starved:
            self._writer.retry()
        if self._applier.starved:
            self._applier.probe()

    def close(self) -> None:
        """Close all connections and thread pools. Blocks until pending commits and I/O end."""
        self.closed = True
        self.spin.stop()
        if self._timer is not None:
            self._timer.cancel()
        self.abandon_clients()
        self.limiter.take_all()  # this stops its timer
        for peer in [*self._peers.values(), *self._arrived.values()]:
            peer.close()
        self._prober.close()
        self.snapshot_jobs.close()
        self.grower.close()
        self.lane.close()
        self.disk.close()
        self._reader.close()
        self.verify_host.close()
        self._zero_threads.close()
        self._disk_threads.close()
        self._commit_threads.close()

    def _now(self) -> None:
        now_s = volume_now_s()
        if now_s >= self._wall_due_s:
            wall_s = time.time()
            self._wall_s = int(wall_s)
            self._wall_due_s = now_s + min(WALL_CLOCK_S, self._wall_s + 1 - wall_s)
        self.volume.turn(now_s, self._wall_s)

    def _sources(self) -> Sources:
        """Return what a request waits for; nothing if a gateway's link is among that."""
        if self.closed or self.volume.forwards:
            return {}
        found = self.disk.sources()
        for peer in self._peers.values():
            found.update(peer.sources())
        for client in self.clients:
            found.update(client.sources())
        return found

    # Clients (nbdserver's Backend).

    def add_client(self, connection: Connection, holder: str = "") -> None:
        """Serve a negotiated client, once no request of a closed connection can take effect.

        `holder` is the node of a holder's device.
        """
        if not self.volume.serving:
            connection.abandon("this node is not primary any more")
            return
        self.clients.add(connection)
        self.lane.watch(connection)
        self._reconnect_barrier.begin(connection, holder)
        self._on_change()

    def submit(self, connection: Connection, requests: Sequence[Request]) -> None:
        """Run a turn for a client's requests. They may have to wait in `Limiter` and `Pacer`."""
        self.execute(requests, connection.requests_in_flight, connection.bytes_in_flight)

    def execute(self, requests: Sequence[Request], in_flight: int, size_bytes: int) -> None:
        """Like `submit`, for requests of any `Responder`. The numbers describe its load."""
        self._now()
        if self.limiter.is_on:
            self.lane.on_limited_requests(len(requests))
            requests = self.limiter.admit(requests)
            if not requests:
                self.spin.stop()
                self.run()
                return
        else:
            self.lane.on_python_requests(len(requests))
        self._feed(self._pacer.admit(requests, not self._running))
        count = max(in_flight, len(self.volume.writes_in_flight))
        self.run()
        self.spin.after_turn(self.volume.now, count, size_bytes)

    def set_io_limits(self, limits: IoLimits) -> None:
        """Apply other limits to the clients' requests, also to those that wait."""
        self.lane.is_limited = limits.has_any
        self.limiter.set_limits(limits)

    def _begin_released(self, requests: Sequence[Request]) -> None:
        self.run_turn(lambda: self._feed(self._pacer.admit(requests, not self._running)))

    def _feed(self, requests: Sequence[Request]) -> None:
        volume, plain = self.volume, WriteKind.WRITE
        for request in requests:
            command = request.command
            if command == NBD_CMD_WRITE:
                fua = request.flags & NBD_CMD_FLAG_FUA != 0
                volume.client_write(request, plain, request.offset, request.length, fua)
            elif command == NBD_CMD_FLUSH:
                volume.client_flush(request)
            elif command == NBD_CMD_WRITE_ZEROES or (
                command == NBD_CMD_TRIM and self._backing.takes_space_back()
            ):
                self._feed_zeroing(request)
            else:
                volume.client_read(request)

    def _feed_zeroing(self, request: Request) -> None:
        flags = request.flags
        punch = request.command == NBD_CMD_TRIM or not flags & NBD_CMD_FLAG_NO_HOLE
        fast = not flags & NBD_CMD_FLAG_FAST_ZERO or (punch and self._backing.zeroes_fast())
        if self.volume.serving and not fast:
            connection = request.connection
            assert connection is not None
            connection.reply(request, NBD_ENOTSUP, text="not known to be quicker than writing")
            connection.send_replies()
            return
        self._reader.forget_holes()
        self._resync_reader.forget_holes()
        kind, fua = WriteKind.TRIM if punch else WriteKind.ZERO, bool(flags & NBD_CMD_FLAG_FUA)
        self.volume.client_write(request, kind, request.offset, request.length, fua)

    def disconnected(self, connection: Connection) -> None:
        """Remove a disconnected client. Its requests in flight complete without a reply."""
        self.clients.discard(connection)
        self.limiter.on_closed(connection)
        if not self.closed:
            self._loop.call_soon(self._on_change)

    def abandon_clients(self) -> None:
        """Close all client connections without replying to their pending requests."""
        for connection in list(self.clients):
            connection.abandon("the volume is not served here any more")

    @property
    def client_names(self) -> list[str]:
        """The names of the connected NBD clients, for display."""
        return sorted(connection.peer_name for connection in self.clients)

    # Peers.

    def add_peer(self, name: str, peer: PeerConnection) -> None:
        """Start using a new connection to a peer.

        An existing connection is closed first, and its unapplied frames are discarded. The
        handshake begins when none of its frames is on the disk any more.
        """
        if (arrived := self._arrived.pop(name, None)) is not None:
            arrived.close()
        old = self._peers.pop(name, None)
        self._now()
        if old is not None:
            old.close()
            self._applier.discard(name)
            self.volume.peer_down(name, "replaced by a newer connection")
            self.run()
        self._arrived[name] = peer
        self._start_arrived()

    def _start_arrived(self) -> None:
        while self._arrived and not self._applier.orphans:
            name, peer = self._arrived.popitem()
            self._peers[name] = peer
            peer.on_window = partial(self._on_window, name)
            self.lane.watch(peer)
            self._pacer.on_connected(name)
            if name != self.volume.guest_name:
                self.latency.on_connected()
            self.volume.peer_up(name)
            peer.start()
            self.run()

    def _on_window(self, name: str) -> None:
        self._pacer.on_window(name)
        if self._pacer.is_waiting:
            self.run_turn(_nothing)

    def drop_peer(self, name: str, reason: str) -> None:
        """End the connection to a peer, if there is one."""
        if (arrived := self._arrived.pop(name, None)) is not None:
            arrived.close()
            self._loop.call_soon(self._on_lost, name, reason)
        if name in self._peers:
            self._now()
            self.volume.drop_peer(name, reason)
            self.run()

    def frames_received(self, name: str, peer: PeerConnection, frames: list[Frame]) -> None:
        """Run a turn for frames received from a peer."""
        if self._peers.get(name) is not peer:
            return
        self._now()
        volume = self.volume
        if name != volume.guest_name:
            self.latency.on_received(frames, volume.now)
        self.lane.on_python_frames(frames)
        try:
            volume.peer_frames(name, frames)
        except PeerError as error:
            volume.peer_broke_protocol(name, error)
        self.run()
        if (self._applier.busy or volume.backlog(name)) and not peer.closed:
            peer.keep_received()
            if self._applier.is_full:
                self._has_paused_peer = True
                peer.pause_receiving()
        size_bytes = 0
        for frame in frames:
            size_bytes += frame[3]
        self.spin.after_turn(volume.now, len(frames), size_bytes)

    def peer_lost(self, name: str, peer: PeerConnection, reason: str) -> None:
        """Handle the loss of a peer's connection."""
        if self._peers.get(name) is not peer:
            return
        del self._peers[name]
        self._now()
        self._applier.discard(name)
        self.volume.peer_down(name, reason, broken=peer.broken)
        self.run()
        self._on_lost(name, reason)

    def set_ailments(self, ailments: list[Ailment]) -> None:
        """Run a turn for what the supervisor has found."""
        self.run_turn(lambda: self.volume.fitness.set_ailments(ailments))

    def register_done(self, result: RegisterResult) -> None:
        """Run a turn for the arbiter's answer."""
        self.run_turn(lambda: self.volume.register_done(result))

    def pacemaker_done(self, view: PacemakerView) -> None:
        """Run a turn for Pacemaker's answer."""
        self.run_turn(lambda: self.volume.pacemaker_done(view))

    # Commands.

    def command(
        self, action: VolumeAction, answer: Callable[[Verdict], None] | None = None
    ) -> None:
        """Run a turn for an action, and call `answer` when the core has given its verdict."""
        self._answer_number += 1
        if answer is not None:
            self._answers[self._answer_number] = answer
        self._now()
        self.volume.command(self._answer_number, action)
        self.run()

    def last_commit(self, done: Callable[[], None]) -> None:
        """Start the final commit of a clean stop; call `done` when it is durable."""
        self._on_closed = done
        self._now()
        self.volume.close()
        self.run()

    # The turn.

    def run(self) -> None:
        """Carry out the core's outboxes until one is empty."""
        if self._running or self.closed:
            return
        self._running = True
        volume = self.volume
        try:
            self._after_outbox()  # a result of the disk may have ended either wait
            while True:
                while (box := volume.take()) is not volume.open_outbox:
                    self._carry_out(box)
                    self._after_outbox()
                if not (self._pacer.is_waiting and self._pacer.release()):
                    break
        finally:
            self._running = False
        self.disk.submit()
        self._resync_reader.turn_ended()
        self.lane.after_turn()
        self.turns += 1
        if volume_now_s() - volume.now > SLOW_TURN_S and volume.now != self._slow_at_s:
            self._slow_at_s = volume.now
            self.slow_turns += 1

    def _after_outbox(self) -> None:
        if self._sync_waiting and not self._applier.sync_waits:
            number, self._sync_waiting = self._sync_waiting, 0
            self._sync(number)
        if self._writer.starved and not self.volume.is_primary:
            self._writer.let_go()

    def _carry_out(self, box: Outbox) -> None:
        if box.resized:
            self._reader.on_resized()
        if box.messages is not None:
            for message in box.messages:
                self._on_message(message)
        if box.verify is not None:
            self._verify_jobs.carry_out(box.verify)
        if box.snapshots is not None:
            self.snapshot_jobs.carry_out(box.snapshots)
        if box.keep is not None:
            # The single commit thread puts this before every later commit.
            begin = self.files.undo.begin
            self._undos_beginning += 1
            self._commit_threads.run(begin, box.keep.value, done=self._on_undo_begun)
        if box.commit is not None:
            self._commit(box.commit)
        if box.send:
            self._send(box.send)
        if box.replies or box.reads:
            self._reply_to_clients(box)  # first, so that disk I/O cannot delay or fail the replies
        if box.disk:
            self._writer.write(box.disk)
        if box.apply:
            self._applier.apply(box.apply)
        if box.copies:
            self._pacer.read(box.copies)
            self.spin.stop()
        if box.sync:
            # The sync must cover every frame that the core has issued so far, so frames that are
            # waiting for a later turn are started first.
            self._sync_waiting = box.sync
            self._applier.sync_asked()
        if box.abandon_clients or box.forget:
            self._abandon(box)
        if box.dismissal is not None:
            self._dismiss(box.dismissal)
        if box.rejected is not None:
            self._reject(cast("list[Request]", box.rejected))
        for name, reason, ending in box.drop:
            self._drop(name, reason, ending)
        for note in box.notes:
            self._on_note(note)
        if box.cut_device_off:
            self._cut_device_off()
        for number, verdict in box.answers:
            if (answer := self._answers.pop(number, None)) is not None:
                answer(verdict)
        if box.growth is not None:
            for job in box.growth:
                self.grower.start(job)
        if box.probe is not None:
            self._prober.start(box.probe)
        if box.wake_s:
            # The loop's timers count whole milliseconds, and may fire a little early.
            self._loop.call_later(box.wake_s + 0.001, self.run_turn, _nothing)
        if box.closed:
            self._on_closed()
        if box.changed and self._was_resting and not self.volume.is_resting:
            self._tick_after(0.0)
        for name, _reason, _ending in box.drop:
            if name == self.volume.guest_name:
                self.latency.on_connected()  # it may have been the peer until now
        if box.changed or box.answers or box.drop:
            self._pacer.expire_credit()
            self._on_change()

    def _send(self, jobs_by_peer: dict[str, list[SendJob]]) -> None:
        for name, jobs in jobs_by_peer.items():
            if (peer := self._peers.get(name)) is not None:
                is_guest = name == self.volume.guest_name
                copies = is_guest and not self.volume.has_follower
                send_frames(peer, jobs, self._resync_reader, copies)
                if not is_guest:
                    self.latency.on_sent(jobs, self.volume.now)

    def _run_for_disk(self, deliver: Callable[[], None]) -> None:
        """Run a turn for a batch of the disk's results."""
        before_s = self.volume.now
        self._now()
        paused = self.volume.now - before_s > PAUSE_S
        deliver()
        self._reader.send_ended(paused)
        self.run()
        if self._arrived:
            self._start_arrived()
        if self._has_paused_peer and not self._applier.is_full:
            self._has_paused_peer = False
            for peer in self._peers.values():
                peer.resume_receiving()
        self.spin.after_disk()

    def run_turn(self, feed: Callable[[], None]) -> None:
        """Run a turn that starts with `feed`: a thread's result, or deferred work."""
        if not self.closed:
            self._now()
            feed()
            self.run()

    def _commit(self, commit: Commit) -> None:
        closing = commit.record is not None and commit.record.clean
        idle = closing and self.volume.is_drained and not (self._peers or self.disk.pending)
        self._commit_threads.run(
            self.files.commit,
            commit,
            idle,
            done=lambda pins, error: self._committed(commit.number, pins, error),
        )

    def _committed(self, number: int, pins: PinTable | None, error: Exception | None) -> None:
        if self.closed:
            return  # called from `close`; the core takes no more input
        if error is not None:
            # After a failed commit the metadata on disk is unknown, so the volume must stop.
            self._on_fatal(f"the metadata cannot be written: {error}")
            return
        self._now()
        self.volume.metadata_done(number, pins)
        self.run()

    def _sync(self, number: int) -> None:
        self.latency.on_sync_started(number, self.volume.now)
        self.disk.sync(self._on_synced, number)

    def _on_synced(self, io: Io) -> None:
        self.latency.on_sync_ended(cast(int, io.context), self.volume.now)
        if io.error is not None:
            self.volume.disk_failed(f"sync: {io.error}")
        else:
            self.volume.sync_done(cast(int, io.context))
        # The core may have ended a connection. Its frames must be discarded before the next result.
        self.run()

    def _reply_to_clients(self, box: Outbox) -> None:
        if volume_now_s() - self.volume.now > PAUSE_S:
            # The turn has taken long enough to count as a process pause, and another node may be
            # primary by now. Let the core decide on these replies again.
            self._now()
            self.volume.resubmit(box.replies, box.reads)
            return
        self.volume.before_replies(box.replies)
        answered: list[Responder] = []
        replies, index = cast("list[Request]", box.replies), 0
        while index < len(replies):
            connection = replies[index].connection
            assert connection is not None
            index = connection.reply_done(replies, index)
            add_once(answered, connection)
        if box.reads:
            cached: list[Responder] = []
            for request in box.reads:
                self._reader.answer(request, cached)  # type: ignore[arg-type]
            if cached and self._reader.met_old_data():
                self.abandon_clients()  # this also discards their queued replies
                return
            for connection in cached:
                add_once(answered, connection)
        for connection in answered:
            connection.send_replies()

    def _abandon(self, box: Outbox) -> None:
        forgotten = cast("list[Request]", box.forget)
        if box.abandon_clients:
            self.abandon_clients()
            # A write that began later could land behind a rollback, or under another holder.
            forgotten = forgotten + self._pacer.take_all_writes() + self.limiter.take_all()
        for request in forgotten:
            connection = request.connection
            if connection is not None:
                connection.abandon("the volume is not served here any more")
                connection.reply(request)

    def _dismiss(self, dismissal: Dismissal) -> None:
        def report() -> None:
            on_dismissed = self.volume.holding.on_dismissed
            self._loop.call_soon(self.run_turn, lambda: on_dismissed(dismissal))

        self._reconnect_barrier.dismiss(dismissal.node, "its hold is ending", report)

    def _reject(self, requests: list[Request]) -> None:
        for request in requests:
            if (connection := request.connection) is not None:
                connection.reply(request, NBD_EIO, text="a part of a damaged block")
                connection.send_replies()

    def _drop(self, name: str, reason: str, ending: Ending) -> None:
        self._applier.discard(name)
        if (peer := self._peers.pop(name, None)) is not None:
            peer.ending = ending
            peer.close()
            self._loop.call_soon(self._on_lost, name, reason)


def _is_zeroes(source: Any, start: int, end: int) -> bool:
    """Return whether a part of a request's or a frame's payload is all zeroes."""
    payload: Any = source.payload if isinstance(source, Request) else source
    return bytes(payload[start:end]).count(0) == end - start


def _nothing() -> None:
    """Feed no input into a turn."""


def _succeeded(_result: object, error: Exception | None) -> None:
    assert error is None, error


_WRITE_FRAME: Final = Type.WRITE


def send_frames(
    peer: PeerConnection, jobs: list[SendJob], resync_reader: ResyncReader, copies: bool = False
) -> None:
    """Send `jobs` in order. `resync_reader` supplies the payloads of resync writes.

    Each payload is sent from the buffer into which it was received or read. With `copies`, a
    client's is copied, so that a slow connection holds none of the client's buffers.
    """
    pieces: list[Piece] = []
    owners: list[Owner] = []
    for job in jobs:
        kind, offset, length, source = job.kind, job.offset, job.length, job.source
        payload: Any = b""
        if kind is _WRITE_FRAME:
            assert isinstance(source, Request) and source.payload is not None
            payload = source.payload
            if length != source.length:
                start = offset - source.offset
                payload = payload[start : start + length]
            if copies:
                payload = bytes(payload)
            elif source.chunk is not None:
                owners.append(source.chunk)
        elif kind is Type.RESYNC_WRITE and not isinstance(source, bytes):
            payload = resync_reader.take(source, owners)
        elif source is not None:
            payload = source
        pieces.append(
            wire.encode_header(kind, payload, job.seq, offset, length, job.generation, job.flags)
        )
        if payload:
            pieces.append(payload)
    peer.send(pieces, owners)
