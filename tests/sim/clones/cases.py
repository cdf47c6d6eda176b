"""Directed cases for each condition of the seed rule and of `both-seeded`.

`python -m tests.sim.clones.cases NAME` plays one for the hunt of a mutant.
"""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace

from repl.core import actions
from repl.core.model.growth import GrowOrder
from repl.core.model.timeouts import Timeouts
from repl.core.model.verify_jobs import VerifyOrder
from tests.sim.clones.building import Builder
from tests.sim.clones.creation import BLANK, DEVICE, OTHER_SEED, SEED, Creation
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES
from tests.sim.features import plan_of
from tests.sim.geometry import MIB, Geometry, applied
from tests.sim.healing import seeds as healing
from tests.sim.healing.cases import AT, Pair, paired
from tests.sim.healing.work import KEEPS
from tests.sim.ledger import OpKind
from tests.sim.network import Link
from tests.sim.node import Node
from tests.sim.scenario import Scenario
from tests.sim.snapshots import seeds as snapshots
from tests.sim.verifying.seeds import run_order
from tests.sim.violation import Rule, Violation

CASES: dict[str, Callable[[], None]] = {}


def case(play: Callable[[], None]) -> Callable[[], None]:
    CASES[play.__name__] = play
    return play


# The source.


class Source:
    """A quiet pair with a snapshot. Its block at `AT` has data, and a digest on both nodes."""

    def __init__(self, pair: Pair) -> None:
        self.pair = pair
        self.scenario = pair.scenario
        self.node = pair.secondary
        self.take("first")

    def take(self, name: str) -> None:
        verdicts = snapshots.take(self.pair.primary, name)
        self.pair.until(lambda: verdicts)
        self.scenario.run(0.5)
        self.snapshot = self.node.core.snapshots.find(name)

    def write(self, offset: int = AT) -> None:
        """Write a block, and do not wait for its digest."""
        healing.ask(self.scenario, [(OpKind.WRITE, offset, BLOCK_BYTES)], 30.0)

    def begin(self, pause_s: float = 0.001, extra_bytes: int = 0) -> Builder:
        return Builder(self.node, self.snapshot, pause_s, extra_bytes)

    def build(self, extra_bytes: int = 0) -> Builder:
        builder = self.begin(extra_bytes=extra_bytes)
        self.pair.until(lambda: builder.has_ended)
        return builder

    def change_backing(self) -> None:
        """Change the block at `AT` behind the node's back, and past the checker of digests."""
        self.node.data.overwrite_durably(AT, bytes([171]) * SECTOR_BYTES)
        self.node.evened_out.add(AT)


@contextlib.contextmanager
def source() -> Iterator[Source]:
    with paired(snapshot_bytes=8 * MIB) as pair:
        yield Source(pair)


@case
def a_seed_inherits_the_digest_that_shows_unknown_damage() -> None:
    with source() as it:
        it.pair.checker.plant(it.node, AT, 1)
        seed = it.build()
        if seed.digests is None or seed.digests.damaged(seed.data) != [(AT, BLOCK_BYTES)]:
            raise Violation(Rule.LAUNDERED, "the seed's damage passes for good data")


@case
def a_block_of_a_delta_inherits_no_digest() -> None:
    with source() as it:
        it.pair.write(AT)
        it.build()


@case
def an_uncovered_block_inherits_no_digest() -> None:
    with source() as it, healing.without_background_passes():
        it.write()
        it.take("second")
        it.build()


@case
def the_space_behind_a_snapshot_inherits_no_digest() -> None:
    with source() as it:
        verdicts = []
        it.pair.primary.command(actions.Grow(GrowOrder(MIB)), verdicts.append)
        it.pair.until(lambda: verdicts)
        it.pair.write(it.snapshot.size_bytes)
        it.build(extra_bytes=MIB)


@case
def a_snapshot_that_is_deleted_meanwhile_gives_no_seed() -> None:
    with source() as it:
        builder = it.begin(pause_s=1.0)
        it.scenario.run(1.5)
        it.pair.primary.command(actions.DeleteSnapshot("first"))
        it.pair.until(lambda: not it.node.core.snapshots.index.snapshots)
        it.write()
        it.pair.until(lambda: builder.has_ended)


@case
def a_replica_that_fails_meanwhile_gives_no_seed() -> None:
    with source() as it:
        builder = it.begin(pause_s=1.0)
        it.scenario.run(1.5)
        it.node.turn(lambda: it.node.disk_failed("sync: the disk said no"))
        it.change_backing()
        it.pair.until(lambda: builder.has_ended)


@case
def an_unverified_snapshot_gives_no_seed() -> None:
    with source() as it:
        it.pair.world.network.cut = True
        it.node.crash()
        it.change_backing()
        it.node.is_tampered = True
        it.node.is_unproven = True
        it.pair.checker.on_file_fault(it.node)
        it.node.digests.remove_file()
        it.node.start()
        it.scenario.run(1.0)
        builder = it.begin()
        builder.excuses_tampering = False
        it.pair.until(lambda: builder.has_ended)


@case
def listed_damage_gives_no_seed() -> None:
    with source() as it:
        it.pair.checker.plant(it.node, AT, 1)
        run_order(it.scenario, [it.pair.primary], VerifyOrder())
        it.pair.until(lambda: it.node.core.damaged)
        it.build()


# The creation.


@contextlib.contextmanager
def creation(*kinds: str) -> Iterator[tuple[Creation, Scenario]]:
    """Yield the replicas of a clone, which do not run yet. With three kinds it has three."""
    geometry = Geometry(size_bytes=2 * MIB)
    drawn = plan_of(2, ["three"] if len(kinds) == 3 else [])
    plan = replace(
        drawn,
        geometry=geometry,
        link=Link(),
        timeouts=Timeouts(),
        clients=0,
        slow=(1.0, 1.0),
        swap_ids=False,
        alone_asks=False,
        opening=(),
        digests=(KEEPS, KEEPS),
        seeded=kinds,
    )
    with applied(geometry), healing.small_pauses(plan), healing.without_background_passes():
        scenario = Scenario(plan)
        yield Creation(scenario), scenario


def _create(*kinds: str) -> None:
    with creation(*kinds) as (it, _scenario):
        it.start()
        it.finish()


@case
def seeds_of_different_snapshots_are_not_equal() -> None:
    _create(SEED, OTHER_SEED)


@case
def a_seed_is_not_equal_to_a_blank_replica() -> None:
    _create(BLANK, SEED)


@case
def replicas_without_a_seed_are_not_equal() -> None:
    _create(DEVICE, BLANK)


def _fail_and_change(node: Node, block: int, scenario: Scenario) -> None:
    node.turn(lambda: node.disk_failed("sync: the disk said no"))
    scenario.run(1.0)
    node.crash()
    node.data.overwrite_durably(block, bytes([171]) * SECTOR_BYTES)
    scenario.digests.on_tampered(node)
    node.digests.remove_file()


@case
def a_seed_whose_disk_has_failed_is_not_equal() -> None:
    with creation(SEED, SEED) as (it, scenario):
        scenario.world.network.cut = True
        it.start()
        _fail_and_change(scenario.world.beta, it.blocks[4], scenario)
        it.finish()


@case
def the_first_verify_heals_a_rotted_seed() -> None:
    with creation(SEED, SEED) as (it, scenario):
        it.start()
        it.rot(scenario.world.alpha, it.blocks[4])
        it.finish()
        it.await_verify()


@case
def an_adopted_seed_keeps_its_damage_from_the_peer() -> None:
    with creation(SEED, OTHER_SEED) as (it, scenario):
        it.start()
        it.rot(scenario.world.alpha, it.blocks[4])
        it.finish()
        if any(node.data.flaws for node in scenario.world.nodes.values()):
            raise Violation(Rule.SPREAD, "the damage of the adopted seed has lasted")


def main(name: str) -> int:
    """Print the outcome as the simulator's `--json` does."""
    failures = []
    try:
        CASES[name]()
    except Violation as error:
        failures.append({"rule": error.rule.value, "failure": str(error)})
    print(json.dumps({"seeds": 1, "failures": failures}))
    return len(failures)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
