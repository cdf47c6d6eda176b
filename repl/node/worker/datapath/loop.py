"""The data path of one volume: the parts that connect its core to sockets, files and clocks.

This file makes the parts, connects them, and closes them. To follow a request, read `clients.py`
or `peers.py` for its input, `turns.py` for the turn, and `executor.py` for its effects.

The data path manages the lifetime of payloads. A payload stays in the client's or peer's receive
buffer until the local write is done and the kernel has accepted it for every peer. The core makes
all replication decisions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from nbdserver.disk.cached_writes import CachedWrites
from nbdserver.disk.direct import DirectRefused
from nbdserver.disk.queue import DiskQueue
from nbdserver.disk.ring import OpenRing, Ring, open_ring
from nbdserver.limits import Limits
from nbdserver.linux.zeroing import is_on_fuse
from nbdserver.requests import Request
from repl.core.actions import VolumeAction
from repl.core.model.failover import FailoverMessage, PacemakerView, RegisterResult
from repl.core.model.fitness import Ailment
from repl.core.model.io_limits import IoLimits, LimitQueue
from repl.core.model.verdict import Verdict
from repl.core.volume import Volume
from repl.core.wire import Frame
from repl.disk.replica.backing import Backing, UnchangedBlocks
from repl.disk.replica.open import ReplicaFiles
from repl.disk.replica.snapshots.place import DiskPlace
from repl.link.connection import PeerConnection
from repl.messages.events import Note
from repl.node.worker.datapath.actions import ActionRunner
from repl.node.worker.datapath.activity import ClientActivity
from repl.node.worker.datapath.busy_poll import BusyPoll, Sources
from repl.node.worker.datapath.client_reads import ClientReader
from repl.node.worker.datapath.client_writes import ClientWriter
from repl.node.worker.datapath.clients import Clients
from repl.node.worker.datapath.commits import Committer
from repl.node.worker.datapath.disk_watch import DiskWatch
from repl.node.worker.datapath.executor import OutboxExecutor
from repl.node.worker.datapath.feeder import RequestFeeder
from repl.node.worker.datapath.growth import Grower
from repl.node.worker.datapath.lane.driver import Host, LaneDriver
from repl.node.worker.datapath.latency import ReplicaLatency
from repl.node.worker.datapath.open_saves import NativeAdditions
from repl.node.worker.datapath.own_writes import OwnWrites
from repl.node.worker.datapath.pacing import Pacer
from repl.node.worker.datapath.peer_writes import Applier
from repl.node.worker.datapath.peers import Peers
from repl.node.worker.datapath.probes import Prober
from repl.node.worker.datapath.read_checks import ReadChecks
from repl.node.worker.datapath.replies import Replier
from repl.node.worker.datapath.resync_reads import ResyncReader
from repl.node.worker.datapath.snapshot_jobs import SnapshotJobs
from repl.node.worker.datapath.syncs import Syncer
from repl.node.worker.datapath.threads import ThreadPools, assert_succeeded
from repl.node.worker.datapath.ticker import Ticker
from repl.node.worker.datapath.turns import Turns
from repl.node.worker.datapath.undo import UndoVersions
from repl.node.worker.datapath.verify_host import VerifyHost
from repl.node.worker.datapath.verify_jobs import VerifyJobs


class DataPath:
    """The wiring of one volume's data path, and the worker's handle on it.

    `clients` takes NBD connections, and `peers` replication connections.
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
        volume.set_zeroes_test(_is_zeroes)
        self.volume = volume
        self.files = files
        backing = files.backing
        connections: dict[str, PeerConnection] = {}

        turns = Turns(volume)
        threads = ThreadPools(loop)
        self.turns = turns
        self._threads = threads
        self._actions = ActionRunner(volume, turns)
        self.spin = BusyPoll(loop, threads.all(), enabled=spin, sources=self._sources)
        self.latency = ReplicaLatency()

        # The disk's queue.
        ring, fallback = _choose_io(backing, direct, ring_for)
        #: Why direct I/O or io_uring is not used; empty if neither was refused.
        self.fallback = fallback
        sector_bytes = 1 if backing.direct is None else backing.direct.sector_bytes
        disk = DiskQueue(loop, backing, sector_bytes, ring, threads.disk, turns.run_for_disk)
        self.disk = disk
        # A write to FUSE waits for another process, which may hang.
        is_cached = backing.direct is None and not is_on_fuse(backing.fileno())
        cached = CachedWrites(disk.order) if is_cached else None

        # The parts that work on the replica's files.
        failed = volume.disk_failed
        self.verify_host = VerifyHost(loop, volume, files, turns.run_turn)
        applier = Applier(volume, backing, disk, cached, failed, self.verify_host.expected)
        writer = ClientWriter(volume, backing, disk, cached, threads.zero, failed)
        checks = ReadChecks(volume, backing, disk, threads.disk, self.verify_host, turns.run_turn)
        self._reader = ClientReader(
            volume, backing, disk, threads.disk, checks, failed, turns.run_turn
        )
        syncer = Syncer(volume, turns, disk, applier, self.latency)
        committer = Committer(volume, turns, files, threads.commit, disk, connections, on_fatal)
        undo = UndoVersions(files, threads.commit, cached)
        resync_reader = ResyncReader(
            volume, backing, disk, failed, self.verify_host.expected, checks.read_uncached
        )
        self._resync_reader = resync_reader
        verified = volume.verification.job_done
        verify_jobs = VerifyJobs(self.verify_host, backing, disk, verified, failed)
        self.grower = Grower(loop, volume, files, turns.run_turn)
        self._prober = Prober(files, threads.commit, threads.disk, self._on_probed)
        self.snapshot_jobs = SnapshotJobs(
            volume.snapshots,
            DiskPlace(snapshot_dir, volume.name, volume.node, files.state_dir, backing),
            backing,
            disk,
            (threads.snapshots, threads.snapshot_reads),
            OwnWrites().request,
            turns.run_turn,
            self.verify_host,
            unchanged=UnchangedBlocks(backing),
            additions=NativeAdditions(backing, threads.snapshots),
        )
        self.disk_watch = DiskWatch(volume, files, disk, threads.disk, turns.run_turn)

        # The parts that work on sockets.
        feeder = RequestFeeder(volume, backing, self._reader, resync_reader)
        pacer = Pacer(volume, connections, resync_reader, feeder.feed)
        limit_queue: LimitQueue[Request] = LimitQueue()
        lane_host = Host(
            loop=loop,
            volume=volume,
            backing=backing,
            disk=disk,
            reader=self._reader,
            writer=writer,
            applier=applier,
            pacer=pacer,
            limits=limit_queue,
            spin=self.spin,
            latency=self.latency,
            peers=connections,
            run_turn=turns.run_turn,
            deliver_frames=self._on_frames_from_lane,
            queue_sync=syncer.start,
            keeps_undo=undo.is_active,
            forget_holes=feeder.forget_holes,
            serve_intents=committer.serve_lane,
            serve_saves=self.snapshot_jobs.serve_lane,
            digest_file=self.verify_host.digest_file,
        )
        self.lane = LaneDriver(lane_host)
        self.clients = Clients(
            loop,
            volume,
            turns,
            limit_queue=limit_queue,
            pacer=pacer,
            feeder=feeder,
            lane=self.lane,
            spin=self.spin,
            leave_s=(limits or Limits()).leave_s,
            on_change=on_change,
        )
        self.limiter = self.clients.limiter
        self.peers = Peers(
            loop,
            volume,
            turns,
            connections,
            applier=applier,
            resync_reader=resync_reader,
            pacer=pacer,
            lane=self.lane,
            spin=self.spin,
            latency=self.latency,
            on_lost=on_lost,
        )

        # The parts that drive all others: the tick, the outbox and the turn.
        self.activity = ClientActivity(volume, self.limiter, timed)
        self._ticker = Ticker(
            loop=loop,
            volume=volume,
            turns=turns,
            disk=disk,
            clients=self.clients,
            peers=self.peers,
            activity=self.activity,
            pacer=pacer,
            reader=self._reader,
            writer=writer,
            applier=applier,
            disk_watch=self.disk_watch,
            snapshot_jobs=self.snapshot_jobs,
            undo=undo,
            lane=self.lane,
        )
        executor = OutboxExecutor(
            loop=loop,
            volume=volume,
            turns=turns,
            ticker=self._ticker,
            actions=self._actions,
            spin=self.spin,
            latency=self.latency,
            clients=self.clients,
            replier=Replier(volume, turns, self.clients, self._reader),
            peers=self.peers,
            pacer=pacer,
            reader=self._reader,
            writer=writer,
            applier=applier,
            syncer=syncer,
            committer=committer,
            undo=undo,
            verify_jobs=verify_jobs,
            snapshot_jobs=self.snapshot_jobs,
            grower=self.grower,
            prober=self._prober,
            on_message=on_message,
            on_note=on_note,
            on_change=on_change,
            cut_device_off=cut_device_off,
        )
        turns.connect(
            carry_out=executor.carry_out,
            after_outbox=executor.after_outbox,
            after_disk_results=self.peers.after_disk_results,
            disk=disk,
            reader=self._reader,
            resync_reader=resync_reader,
            pacer=pacer,
            lane=self.lane,
            spin=self.spin,
        )

    # Callbacks of the parts.

    def _sources(self) -> Sources:
        """Return what a request waits for; nothing if a gateway's link is among that."""
        if self.turns.is_closed or self.volume.forwards:
            return {}
        found = self.disk.sources()
        for peer in self.peers.connections.values():
            found.update(peer.sources())
        for client in self.clients.connections:
            found.update(client.sources())
        return found

    def _on_frames_from_lane(self, name: str, peer: PeerConnection, frames: list[Frame]) -> None:
        # The lane is made before `Peers`, which needs it.
        self.peers.on_frames(name, peer, frames)

    def _on_probed(self, error: str) -> None:
        self.run_turn(partial(self.volume.fitness.probe_done, error))

    # Starting and stopping.

    def start(self) -> None:
        """Carry out the core's first commit and start the periodic tick."""
        backing = self.files.backing
        if not self.files.record.clean or backing.direct is not None:
            self.forget_cached()  # the volume does no I/O until its first commit, which follows
        # The first answer needs a system call that can wait for the disk. Later ones need none.
        self._threads.commit.run(backing.takes_space_back, done=assert_succeeded)
        self.turns.run()
        self._ticker.start()

    def last_commit(self, done: Callable[[], None]) -> None:
        """Start the final commit of a clean stop, and call `done` when it is durable."""
        self._actions.last_commit(done)

    def close(self) -> None:
        """Close all connections and thread pools. Blocks until pending commits and I/O end."""
        self.turns.is_closed = True
        self.spin.stop()
        self._ticker.stop()
        self.clients.abandon_all()
        self.limiter.take_all()  # this stops its timer
        self.peers.close()
        self._prober.close()
        self.snapshot_jobs.close()
        self.grower.close()
        self.lane.close()
        self.disk.close()
        self._reader.close()
        self.verify_host.end_patience()
        self._threads.close()  # a client's read may be using the host's descriptor
        self.verify_host.close()

    @property
    def closed(self) -> bool:
        """Whether `close` has been called."""
        return self.turns.is_closed

    # For the rest of the worker.

    @property
    def cache(self) -> str:
        """The cache mode in effect."""
        return "writeback" if self.files.backing.direct is None else "direct"

    def forget_cached(self) -> None:
        """Drop the backing's clean pages from the page cache before the next commit."""
        self._threads.commit.run(self.files.backing.forget_cached, done=assert_succeeded)

    def release_memory(self) -> None:
        """Free the buffers that are kept for later requests. Call it between turns."""
        self._reader.release_memory()
        self._resync_reader.release_memory()
        self.disk.release_memory()
        self.verify_host.release_memory()
        self.snapshot_jobs.release_memory()
        for peer in self.peers.connections.values():
            peer.release_memory()

    def set_io_limits(self, limits: IoLimits) -> None:
        """Apply other limits to the clients' requests, also to those that wait."""
        self.limiter.set_limits(limits)

    def run(self) -> None:
        """Carry out the effects of a direct call of the core."""
        self.turns.run()

    def run_turn(self, feed: Callable[[], None]) -> None:
        """Run a turn that starts with `feed`, unless the data path is closed."""
        self.turns.run_turn(feed)

    def command(
        self, action: VolumeAction, answer: Callable[[Verdict], None] | None = None
    ) -> None:
        """Run a turn for an action, and call `answer` when the core has given its verdict."""
        self._actions.command(action, answer)

    def set_ailments(self, ailments: list[Ailment]) -> None:
        """Run a turn for what the supervisor has found."""
        self.run_turn(partial(self.volume.fitness.set_ailments, ailments))

    def register_done(self, result: RegisterResult) -> None:
        """Run a turn for the arbiter's answer."""
        self.run_turn(partial(self.volume.register_done, result))

    def pacemaker_done(self, view: PacemakerView) -> None:
        """Run a turn for Pacemaker's answer."""
        self.run_turn(partial(self.volume.pacemaker_done, view))


def _choose_io(backing: Backing, direct: bool, ring_for: OpenRing) -> tuple[Ring | None, str]:
    """Turn direct I/O on if it is wanted, and open a ring. Return it, and what was refused."""
    refusals = []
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
    if no_ring:
        refusals.append(no_ring)
    return ring, "; ".join(refusals)


def _is_zeroes(source: Any, start: int, end: int) -> bool:
    """Return whether a part of a request's or a frame's payload is all zeroes."""
    payload: Any = source.payload if isinstance(source, Request) else source
    return bytes(payload[start:end]).count(0) == end - start
