"""A resync on a virtual clock, whose target applies one frame after another at a fixed speed.

The cores are real. A client's write is complete on the primary at once, so only the core can keep
it from filling the stream. A chunk is 4 KiB here, and takes as long as a full one does elsewhere.
"""

from __future__ import annotations

from collections import deque
from dataclasses import replace

import pytest

from repl.core import actions
from repl.core.model.budget import CELLS, Budget
from repl.core.model.outbox import ApplyJob
from repl.core.model.states import Phase
from repl.core.model.throttle import ResyncPriority
from repl.core.resync import pace, source
from repl.core.wire import Type
from tests.core.pair_of_cores import BLOCK, EXTENT, SIZE, Node, Pair, data

STEP_S = 0.005
TICK_STEPS = 40
CHUNK_S = 0.005
WRITE_S = 0.0025
WINDOW_CHUNKS = 8
#: The client writes to the blocks below this, and the target has missed those above.
CLIENT_BLOCKS = 64
MISSED_BLOCKS = SIZE // BLOCK - CLIENT_BLOCKS


def scale_down(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a resync of these small volumes a long one."""
    monkeypatch.setattr(source, "CHUNK_BYTES", BLOCK)
    monkeypatch.setattr(source, "WINDOW_BYTES", WINDOW_CHUNKS * BLOCK)
    monkeypatch.setattr(pace, "UNPACED_BYTES", 2 * WINDOW_CHUNKS * BLOCK)
    monkeypatch.setattr(pace, "SHORT_BACKLOG_BYTES", 64 << 10)
    monkeypatch.setattr(pace, "LONG_BACKLOG_BYTES", 512 << 10)


class TimedPair:
    """A primary whose resync has just begun. `cells` is the budget of its node."""

    def __init__(
        self,
        priority: ResyncPriority,
        missed_blocks: int = MISSED_BLOCKS,
        cells: list[float] | None = None,
    ) -> None:
        self.pair = Pair()
        self.alpha: Node = self.pair.alpha
        self.beta: Node = self.pair.beta
        self.alpha.boot("boot-1", budget=Budget(cells or [0.0] * CELLS))
        #: The writes that the client submits at each step, unless as many are unanswered.
        self.depth = 0
        #: How many times as long as usual the target takes.
        self.slowness = 1.0
        self.copied_blocks = 0
        self.applied_writes = 0
        self._submitted: list[str] = []
        self._steps = 0
        self._answered = 0
        self._waited_s = 0.0
        self._queue: deque[ApplyJob] = deque()
        self._spare_s = 0.0
        self._miss(missed_blocks)
        self.set(priority=priority)
        self._apply_now = self.beta._apply
        self.beta._apply = self._enqueue
        self.pair.connect()
        self.pair.run()

    def _enqueue(self, jobs: list[ApplyJob]) -> None:
        self._queue.extend(jobs)
        if jobs:
            self.beta.hold_syncs = True

    def _miss(self, blocks: int) -> None:
        self.pair.connect()
        self.pair.run()
        self.alpha.promote()
        self.pair.run()
        self.pair.cut()
        end = (CLIENT_BLOCKS + blocks) * BLOCK
        for offset in range(CLIENT_BLOCKS * BLOCK, end, EXTENT):
            self.alpha.write(offset, data(1, min(EXTENT, end - offset)))
        self.pair.advance(2.0)

    def set(self, **settings: object) -> None:
        """Change the primary's throttle settings."""
        self.alpha.ask(
            actions.SetThrottle(replace(self.alpha.volume.state.throttle.own, **settings))
        )

    @property
    def is_copying(self) -> bool:
        return self.alpha.peer_state.phase is Phase.SOURCE

    @property
    def unanswered(self) -> int:
        """The client's writes that have had no reply."""
        return len(self._submitted) - len(self.alpha.replies) + self._earlier_replies

    @property
    def _earlier_replies(self) -> int:
        first = self._submitted[0] if self._submitted else None
        replies = self.alpha.replies
        return replies.index(first) if first in replies else len(replies)

    def resync_status(self, node: Node) -> dict:
        return node.volume.status()["peers"][0]["resync"]

    def step(self) -> None:
        self.pair.now_s += STEP_S
        self._steps += 1
        self._work_on_target()
        # A sync ends only after the frames that were queued before it.
        self.beta.hold_syncs = bool(self._queue)
        if self.beta.sync is not None:
            receiver = self.beta.session.receiver
            self.beta.hold_syncs = receiver.applied_seq < receiver._sync_seq
        for _ in range(self.depth - self.unanswered):
            offset = len(self._submitted) % CLIENT_BLOCKS * BLOCK
            self._submitted.append(self.alpha.write(offset, data(2)))
        self.pair.run()
        self._waited_s += self.unanswered * STEP_S
        if not self._steps % TICK_STEPS:
            self._tick()

    def _work_on_target(self) -> None:
        self._spare_s += STEP_S / self.slowness + 1e-9
        while self._queue:
            is_write = self._queue[0].kind is Type.WRITE
            cost_s = WRITE_S if is_write else CHUNK_S
            if self._spare_s < cost_s:
                return
            self._spare_s -= cost_s
            self.applied_writes += is_write
            self.copied_blocks += not is_write
            self._apply_now([self._queue.popleft()])
        self._spare_s = 0.0

    def _tick(self) -> None:
        if self.depth:
            answered = len(self._submitted) - self.unanswered
            replies = answered - self._answered
            latency_s = replies * STEP_S + self._waited_s
            self._answered = answered
            self._waited_s = 0.0
            self.alpha.volume.budget.on_clients(
                self.pair.now_s, TICK_STEPS * STEP_S, replies, latency_s
            )
        for node in self.pair.nodes:
            node.begin_turn().tick()
        self.pair.run()

    def run(self, seconds: float) -> tuple[float, float]:
        """Return the shares of that time which the target spends on the resync and the client."""
        copied, written = self.copied_blocks, self.applied_writes
        for _ in range(round(seconds / STEP_S)):
            self.step()
        copying_s = (self.copied_blocks - copied) * CHUNK_S
        writing_s = (self.applied_writes - written) * WRITE_S
        return copying_s / seconds, writing_s / seconds
