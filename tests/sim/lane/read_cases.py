"""Checked reads that begin in the lane.

`python -m tests.sim.lane.read_cases NAME` plays one case for the hunt of a mutant.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from unittest import mock

from repl.core.model.read_check import ReadCheck
from tests.sim.disk import BLOCK_BYTES
from tests.sim.healing import seeds
from tests.sim.healing.cases import AT, Pair, paired
from tests.sim.healing.read_cases import begin_write, check_reads, expect, expect_healed, read
from tests.sim.lane.habits import Habits
from tests.sim.ledger import OpKind
from tests.sim.violation import Rule, Violation


def _failed_checks(pair: Pair) -> int:
    return pair.world.lane_counts["reads that failed their check"]


def _read_in_lane(pair: Pair) -> None:
    before_bytes = pair.world.lane_counts["checked bytes"]
    read(pair.scenario)
    pair.scenario.run(0.1)
    checked_bytes = pair.world.lane_counts["checked bytes"] - before_bytes
    expect(checked_bytes == BLOCK_BYTES, Rule.READ_DAMAGE, "the lane has not checked the read")


def the_lane_leaves_a_mismatch_to_python(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    read(pair.scenario)
    expect_healed(pair.primary)
    expect(_failed_checks(pair) == 1, Rule.READ_DAMAGE, "the lane has not met the mismatch")


def a_read_behind_a_write_stays_in_the_lane(pair: Pair) -> None:
    blocks = range(AT, AT + 8 * BLOCK_BYTES, BLOCK_BYTES)
    kinds = (OpKind.WRITE, OpKind.READ)
    seeds.ask(pair.scenario, [(kind, at, BLOCK_BYTES) for at in blocks for kind in kinds], 30.0)
    expect(pair.world.lane_counts["lane's read"], Rule.LIVENESS, "the lane has begun no read")


def the_lane_waits_for_a_write_that_python_holds(pair: Pair) -> None:
    pair.checker.plant(pair.primary, AT, 1)
    begin_write(pair, AT, OpKind.ZERO)  # the lane carries no zeroing
    read(pair.scenario)


def the_lane_checks_with_a_new_digest(pair: Pair) -> None:
    with mock.patch("repl.node.worker.datapath.lane.driver.MEMORY_KEPT_S", 1000.0):
        _read_in_lane(pair)
        pair.write(AT)
        _read_in_lane(pair)


CASES: dict[str, Callable[[Pair], None]] = {
    each.__name__: each
    for each in (
        the_lane_leaves_a_mismatch_to_python,
        a_read_behind_a_write_stays_in_the_lane,
        the_lane_waits_for_a_write_that_python_holds,
        the_lane_checks_with_a_new_digest,
    )
}


def play(name: str) -> None:
    """Play a case. Raises `Violation`."""
    with (
        mock.patch("tests.sim.lane.seeds.random_habits", return_value=Habits()),
        paired(features=("lane",)) as pair,
    ):
        check_reads(pair.primary, ReadCheck.STRICT)
        CASES[name](pair)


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
