"""The turn: give the core the time and an input, then carry out its outbox.

This is the hot path. Each wake-up is one turn: everything that a socket held is parsed and fed to
the core, and the resulting outbox is carried out. That takes one sendmsg per peer, one
submission to the disk, and one batch of replies per client. A request costs no task, future or log
line. The disk's results begin turns of their own (docs/internals/disk-io.md).
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from nbdserver.disk.queue import DiskQueue
from repl.core.model.outbox import Outbox
from repl.core.model.timeouts import PAUSE_S
from repl.core.volume import Volume
from repl.node.clock import volume_now_s
from repl.node.worker.datapath.busy_poll import BusyPoll
from repl.node.worker.datapath.client_reads import ClientReader
from repl.node.worker.datapath.lane.driver import LaneDriver
from repl.node.worker.datapath.pacing import Pacer
from repl.node.worker.datapath.resync_reads import ResyncReader

#: Turns longer than this are counted and shown.
SLOW_TURN_S: Final = 0.1
#: The wall clock is read when its next second is due, and at least this often: it may be set.
WALL_CLOCK_S: Final = 0.1


class Turns:
    """The turns of one volume.

    A turn has three steps: `begin`, calls of the core with the input, and `run`. `run_turn` takes
    all three. No turn may run before `connect`.
    """

    def __init__(self, volume: Volume) -> None:
        self._volume = volume
        #: Whether `run` is on the stack. An effect can lead to more input, and so to a nested call.
        self.is_running = False
        #: Whether the data path is closed. No outbox is carried out after that.
        self.is_closed = False
        self.count = 0
        self.slow_count = 0
        #: When the last turn that is counted as slow began. The first takes the time of a start.
        self._slow_at_s = volume.now
        self._wall_s = 0
        self._wall_due_s = 0.0

    def connect(
        self,
        *,
        carry_out: Callable[[Outbox], None],
        after_outbox: Callable[[], None],
        after_disk_results: Callable[[], None],
        disk: DiskQueue,
        reader: ClientReader,
        resync_reader: ResyncReader,
        pacer: Pacer,
        lane: LaneDriver,
        spin: BusyPoll,
    ) -> None:
        """Take the parts that a turn drives."""
        # These parts begin turns themselves, so they can only be made after this object.
        self._carry_out = carry_out
        self._after_outbox = after_outbox
        self._after_disk_results = after_disk_results
        self._disk = disk
        self._reader = reader
        self._resync_reader = resync_reader
        self._pacer = pacer
        self._lane = lane
        self._spin = spin

    def begin(self) -> None:
        """Give the core the current time."""
        now_s = volume_now_s()
        if now_s >= self._wall_due_s:
            wall_s = time.time()
            self._wall_s = int(wall_s)
            self._wall_due_s = now_s + min(WALL_CLOCK_S, self._wall_s + 1 - wall_s)
        self._volume.turn(now_s, self._wall_s)

    def run(self) -> None:
        """Carry out the core's outboxes until one is empty. A nested call does nothing."""
        if self.is_running or self.is_closed:
            return
        self.is_running = True
        volume = self._volume
        try:
            self._after_outbox()  # a result of the disk may have ended a wait
            while True:
                while (box := volume.take()) is not volume.open_outbox:
                    self._carry_out(box)
                    self._after_outbox()
                if not (self._pacer.is_waiting and self._pacer.release()):
                    break
        finally:
            self.is_running = False
        self._disk.submit()
        self._resync_reader.turn_ended()
        self._lane.after_turn()
        self.count += 1
        if volume_now_s() - volume.now > SLOW_TURN_S and volume.now != self._slow_at_s:
            self._slow_at_s = volume.now
            self.slow_count += 1

    def run_turn(self, feed: Callable[[], None]) -> None:
        """Run a turn that starts with `feed`: a thread's result, or deferred work."""
        if not self.is_closed:
            self.begin()
            feed()
            self.run()

    def run_without_input(self) -> None:
        """Run a turn in which the core learns only the time."""
        if not self.is_closed:
            self.begin()
            self.run()

    def run_for_disk(self, deliver: Callable[[], None]) -> None:
        """Run a turn for a batch of the disk's results."""
        before_s = self._volume.now
        self.begin()
        was_paused = self._volume.now - before_s > PAUSE_S
        deliver()
        self._reader.send_ended(was_paused)
        self.run()
        self._after_disk_results()
        self._spin.after_disk()
