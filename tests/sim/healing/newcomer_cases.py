"""A move's newcomer has zeroes for a lost block, which then leaves the list of damage.

`python -m tests.sim.healing.newcomer_cases NAME` plays one case for the hunt of a mutant.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable

from repl.core import queries
from tests.sim.disk import BLOCK_BYTES, SECTOR_BYTES
from tests.sim.healing import seeds
from tests.sim.healing.cases import AT, Pair, paired
from tests.sim.healing.checker import disk_of, work_of
from tests.sim.ledger import OpKind
from tests.sim.violation import Rule, Violation


class Zeroed:
    """A move that waits, because both replicas have the same damage in the block at `AT`."""

    def __init__(self, pair: Pair) -> None:
        self.pair = pair
        self.staying = pair.primary
        self.newcomer = pair.world.mover.spare
        for node in (pair.primary, pair.secondary):
            pair.checker.plant(node, AT, 1)
        pair.world.mover.is_reconciling = False
        pair.world.mover.begin(self.staying, is_replacement=False, is_zeroes=True)
        pair.until(lambda: disk_of(self.newcomer).in_range(AT, BLOCK_BYTES))
        pair.scenario.run(2.0)

    def change(self, kind: OpKind, length: int) -> None:
        """Change the start of the block, and wait for the reply."""
        (op,) = seeds.ask(self.pair.scenario, [(kind, AT, length)], 30.0)
        self.pair.until(lambda: op.acked)

    def expect_equal_copy(self) -> None:
        """The move ends, and the newcomer has the block as the staying node does."""
        self.pair.until(lambda: self.staying.core.query(queries.move, "")["state"] == "done", 60.0)
        copy = disk_of(self.newcomer).shown(AT, BLOCK_BYTES)
        if copy != disk_of(self.staying).shown(AT, BLOCK_BYTES):
            raise Violation(Rule.SPREAD, f"{self.newcomer.name} has another block at {AT}")


CASES: dict[str, Callable[[Zeroed], None]] = {}


def case(play: Callable[[Zeroed], None]) -> Callable[[Zeroed], None]:
    CASES[play.__name__] = play
    return play


@case
def a_client_writes_a_part_of_the_block(move: Zeroed) -> None:
    move.change(OpKind.WRITE, SECTOR_BYTES)
    move.expect_equal_copy()


@case
def a_client_trims_a_part_of_the_block(move: Zeroed) -> None:
    move.change(OpKind.TRIM, SECTOR_BYTES)
    move.expect_equal_copy()


@case
def a_client_writes_the_whole_block(move: Zeroed) -> None:
    move.change(OpKind.WRITE, BLOCK_BYTES)
    move.expect_equal_copy()


@case
def the_digests_are_lost(move: Zeroed) -> None:
    for node in (move.staying, move.pair.secondary):
        move.pair.checker.on_file_fault(node)
        node.turn(node.core.verification.on_digest_file_lost)
    move.expect_equal_copy()


@case
def the_digests_are_lost_in_a_crash(move: Zeroed) -> None:
    pair = move.pair
    move.staying.turn(lambda: move.staying.core.state.commits.request(with_maps=True))
    pair.scenario.run(1.0)
    for node in (move.staying, pair.secondary, move.newcomer):
        node.crash()
    for node in (move.staying, pair.secondary):
        pair.checker.on_file_fault(node)
        work_of(node).remove_file()
        node.start()
    pair.until(pair.world.established)
    pair.world.promote(move.staying)
    pair.until(lambda: move.staying.serving and not move.staying.core.state.listed)
    move.newcomer.start()
    move.expect_equal_copy()


def play(name: str) -> None:
    """Play a case. Raises `Violation`."""
    with paired(features=("moves",)) as pair:
        CASES[name](Zeroed(pair))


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
