"""The periodic tick, which runs the timers of the core and of the data path's parts.

The core sets the interval. It ticks less often while the volume is idle. While both nodes have
agreed to be idle (`Volume.is_resting`), most ticks are light ones, which involve only the core.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from nbdserver.disk.queue import DiskQueue
from repl.core.volume import Volume
from repl.node.worker.datapath.activity import ClientActivity
from repl.node.worker.datapath.client_reads import ClientReader
from repl.node.worker.datapath.client_writes import ClientWriter
from repl.node.worker.datapath.clients import Clients
from repl.node.worker.datapath.disk_watch import DiskWatch
from repl.node.worker.datapath.lane.driver import LaneDriver
from repl.node.worker.datapath.pacing import Pacer
from repl.node.worker.datapath.peer_writes import Applier
from repl.node.worker.datapath.peers import Peers
from repl.node.worker.datapath.snapshot_jobs import SnapshotJobs
from repl.node.worker.datapath.turns import Turns
from repl.node.worker.datapath.undo import UndoVersions

#: How often to retry after the disk has run out of space.
SPACE_INTERVAL_S = 1.0


@dataclass(slots=True, kw_only=True, eq=False, repr=False)
class Ticker:
    """The timer of one volume, and the order of the work in a tick."""

    loop: asyncio.AbstractEventLoop
    volume: Volume
    turns: Turns
    disk: DiskQueue
    clients: Clients
    peers: Peers
    activity: ClientActivity
    pacer: Pacer
    reader: ClientReader
    writer: ClientWriter
    applier: Applier
    disk_watch: DiskWatch
    undo: UndoVersions
    snapshot_jobs: SnapshotJobs
    lane: LaneDriver

    _timer: asyncio.TimerHandle | None = field(default=None, init=False)
    #: Whether `_timer` was set with the long interval of a resting volume.
    _is_timer_for_rest: bool = field(default=False, init=False)
    _retry_due_s: float = field(default=0.0, init=False)

    def start(self) -> None:
        """Tick now, and periodically until `stop`."""
        self._tick()

    def stop(self) -> None:
        """Cancel the next tick."""
        if self._timer is not None:
            self._timer.cancel()

    def on_volume_changed(self) -> None:
        """Tick at once if the volume has stopped resting, since its timers may be overdue."""
        if self._is_timer_for_rest and not self.volume.is_resting:
            self._schedule(0.0)

    def _schedule(self, delay_s: float) -> None:
        self.stop()
        self._is_timer_for_rest = self.volume.is_resting
        self._timer = self.loop.call_later(delay_s, self._tick)

    def _tick(self) -> None:
        self.turns.begin()
        if not self.volume.light_tick():
            self._full_tick()
        self.lane.tick()
        self._schedule(self.volume.tick_s)
        self.turns.run()

    def _full_tick(self) -> None:
        volume = self.volume
        running = self.disk.running() | self.snapshot_jobs.running()
        volume.fitness.watch_disk(running, self.disk.ended)
        space = self.disk_watch.space  # a block device has none, and cannot fill up
        volume.fitness.watch_space(
            is_thin=space is not None and space.is_thin,
            has_free_space=space is None or space.is_ample,
        )
        self.peers.tick()
        volume.set_clients(self.clients.names + self.clients.other_names)
        self.activity.sample()
        is_unused = self.activity.used_s < volume.now and not self.disk.is_busy
        volume.tick(self.activity.is_quiet and is_unused)
        self.pacer.tick()
        self.reader.forget_holes()
        self._retry_on_full_disk()
        self.disk_watch.tick(self.activity.used_s)
        self.undo.update_cached_writes()

    def _retry_on_full_disk(self) -> None:
        if self.volume.now < self._retry_due_s:
            return
        self._retry_due_s = self.volume.now + SPACE_INTERVAL_S
        if self.writer.starved:
            self.writer.retry()
        if self.applier.starved:
            self.applier.probe()
