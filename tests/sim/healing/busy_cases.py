"""Blocks regain their digests while a client keeps writing beside them.

`python -m tests.sim.healing.busy_cases NAME` plays one case for the hunt of a mutant.
"""

from __future__ import annotations

import contextlib
import json
import random
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from unittest import mock

from repl.core.model import guards
from repl.core.model.verify_jobs import VerifyOrder
from repl.core.replication.receiver import Receiver
from repl.core.verify import digests, hot_extents
from tests.sim.disk import BLOCK_BYTES, Loss
from tests.sim.geometry import MIB
from tests.sim.healing import seeds
from tests.sim.healing.cases import AT, Pair, paired
from tests.sim.healing.checker import work_of
from tests.sim.ledger import OpKind
from tests.sim.node import Node
from tests.sim.snapshots import seeds as snapshots
from tests.sim.verifying.seeds import run_order
from tests.sim.violation import Rule, Violation

#: A block that shares its write intent with the one at `AT`.
HOT = AT + 4 * BLOCK_BYTES


class Busy:
    """A pair whose client writes the block at `HOT` whenever the case waits."""

    def __init__(self, pair: Pair) -> None:
        self.pair = pair
        self.nodes = (pair.primary, pair.secondary)

    def write(self, offset: int, kind: OpKind = OpKind.WRITE) -> None:
        (op,) = seeds.ask(self.pair.scenario, [(kind, offset, BLOCK_BYTES)], 30.0)
        self.pair.until(lambda: op.acked)

    def run(self, seconds: float, until: Callable[[], object] = lambda: False) -> bool:
        """Keep the intent alive for so long. Return whether the condition has ended that."""
        clock = self.pair.world.clock
        end_s = clock.now_s + seconds
        while clock.now_s < end_s:
            self.write(HOT)
            if clock.run_until(clock.now_s + 0.2, until):
                return True
        return False

    def has_digests(self, offset: int = AT) -> bool:
        return all(self.pair.checker.stored(node, offset) for node in self.nodes if node.running)

    def cover_again(self, kind: OpKind = OpKind.WRITE) -> None:
        """Change the block at `AT`, and wait until its new digest is stored under the intent."""
        self.write(AT, kind)
        if not self.run(30.0, self.has_digests):
            raise Violation(Rule.COVERED, f"byte {AT} gets no digest beside a hot block")
        self.run(1.0, lambda: all(e.core.state.commits.idle for e in self.nodes if e.running))

    def guard(self) -> None:
        """List damage on both sides of `AT`, which puts that block into a guarded range."""
        for place in (AT - BLOCK_BYTES, AT + BLOCK_BYTES):
            self.pair.checker.plant(self.pair.secondary, place, 1)
        run_order(self.pair.scenario, [self.pair.primary], VerifyOrder())
        assert self.pair.primary.core.coverage.guards.ranges[0][:2] == (AT - 4096, AT + 8192)

    def make_older(self, node: Node) -> None:
        """Let a node take digests like release 0.5, until its next start."""
        own = node.core.verification.digests
        own._end_when_durable = own._end_batch
        own._is_due = lambda extent, _uncovered: not own._has_intent(extent * MIB, MIB)
        for other in self.nodes:
            if other is not node:
                peer = other.core.state.peers[node.name]
                peer.their_hello = replace(peer.their_hello, digests_level=0)

    def restart(self, loss: Loss) -> None:
        """Cut the power of both nodes. The checkers judge the digests at each start."""
        for node in self.nodes:
            node.lose_power(loss, random.Random(0))
        for node in self.nodes:
            node.start()
        self.pair.until(self.pair.world.established)


CASES: dict[str, Callable[[Busy], None]] = {}


def case(play: Callable[[Busy], None]) -> Callable[[Busy], None]:
    CASES[play.__name__] = play
    return play


@case
def write_again_and_crash(busy: Busy) -> None:
    busy.cover_again()
    busy.write(AT)
    busy.restart(Loss.NONE)


@case
def trim_write_again_and_crash(busy: Busy) -> None:
    busy.cover_again(OpKind.TRIM)
    busy.write(AT)
    busy.restart(Loss.NONE)


@case
def write_again_in_a_guarded_range_and_crash(busy: Busy) -> None:
    busy.guard()
    busy.cover_again()
    busy.write(AT)
    busy.restart(Loss.NONE)


@case
def lose_the_power_in_a_guarded_range(busy: Busy) -> None:
    busy.guard()
    busy.run(3.0)  # the checkpoints that would sync the next write have passed
    busy.write(AT)  # the write that removes a guarded digest is synced
    busy.cover_again()
    busy.restart(Loss.ALL)


@case
def lose_the_power_in_a_guarded_range_of_an_older_peer(busy: Busy) -> None:
    busy.guard()
    busy.make_older(busy.pair.secondary)
    busy.run(3.0)
    busy.write(AT)  # the write that removes a guarded digest is synced
    with mock.patch.object(Receiver, "sync"):  # the power fails before its next periodic sync
        busy.write(AT)
        busy.run(3.0, busy.has_digests)
        busy.run(1.0, lambda: busy.pair.secondary.core.state.commits.idle)
    busy.restart(Loss.ALL)


@case
def cover_a_sole_copy_and_resync_it(busy: Busy) -> None:
    busy.pair.lose_secondary()
    busy.cover_again()
    busy.write(AT)
    busy.pair.secondary.start()
    busy.run(30.0, busy.pair.world.established)
    busy.cover_again()


@case
def write_before_the_result_of_a_read(busy: Busy) -> None:
    node = busy.pair.primary
    results: list[Callable[[], None]] = []

    def hold_result(work, done) -> None:
        result = work()
        results.append(lambda: done(result, None))

    busy.write(AT)
    with mock.patch.object(work_of(node), "in_thread", hold_result):
        busy.pair.until(lambda: results)
    busy.pair.scenario.run(0.2)  # the peer reads the same
    busy.write(AT)
    for deliver in results:
        node.turn(deliver)
    busy.pair.until(busy.has_digests)


@case
def write_before_the_batch(busy: Busy) -> None:
    node = busy.pair.primary
    busy.write(AT)
    busy.pair.until(lambda: node.core.verification.digests._is_storing)
    node.held.add("reads")
    busy.write(AT)
    node.release()
    busy.pair.until(busy.has_digests)


@case
def store_a_table_while_a_save_waits(busy: Busy) -> None:
    """The save of a damaged block must still find its digest."""
    node = busy.pair.primary
    verdicts = snapshots.take(node, "before")
    busy.pair.until(lambda: verdicts)
    coverage = node.core.coverage
    expected = busy.pair.checker.stored(node, AT)
    node.turn(lambda: coverage.on_change(AT, BLOCK_BYTES))
    with mock.patch.object(node.core.verification.digests, "in_flight", return_value=[(AT, 1)]):
        busy.pair.write(HOT)
    (cover,) = coverage.covers_of_unsaved(AT, BLOCK_BYTES)
    found = work_of(node).digests.expected(cover)
    if not found.valid or found.digests != expected:
        raise Violation(Rule.COVERED, f"the outgoing byte {AT} has lost its digest")


@contextlib.contextmanager
def busy_pair(snapshot_bytes: int = 0) -> Iterator[Busy]:
    with (
        paired(snapshot_bytes) as pair,
        mock.patch.object(guards, "RANGES_MAX", 1),
        mock.patch.object(digests, "BATCH_WAIT_S", 0.1),
        mock.patch.object(hot_extents, "WAIT_S", 2.0),
    ):
        yield Busy(pair)


def play(name: str) -> None:
    """Play a case. Raises `Violation`."""
    needs_snapshots = CASES[name] is store_a_table_while_a_save_waits
    with busy_pair(snapshot_bytes=8 * MIB if needs_snapshots else 0) as busy:
        CASES[name](busy)


def main(name: str) -> int:
    """Print the outcome as the simulator's `--json` does."""
    failures = []
    try:
        play(name)
    except Violation as error:
        failures.append({"rule": error.rule.value, "failure": str(error)})
    print(json.dumps({"seeds": 1, "failures": failures}))
    return len(failures)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
