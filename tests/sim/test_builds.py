"""The compiled build and the sources do the same with a seed, step by step.

In `build/compiled`, where CI runs it; in the tree itself both sides are the sources.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from repl.system import build
from tests.sim.source_copy import ROOT, copy_sources, said_in

SAY_TRACE = """
from repl.system import build
from tests.sim.scenario import run_seed
outcome = run_seed({seed}, None if {seed} > 1 else (), verbose=True)
print(build.kind(), outcome.acked_writes, outcome.turns, outcome.failure, *outcome.log, sep="\\n")
"""


@pytest.mark.parametrize(
    "seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 7))]
)
def test_both_builds_leave_the_same_trace(tmp_path: Path, seed: int) -> None:
    program = SAY_TRACE.format(seed=seed)
    this_build, *trace = said_in(ROOT, program).splitlines()
    other_build, *other_trace = said_in(copy_sources(tmp_path), program).splitlines()
    assert (this_build, other_build) == (build.kind(), build.INTERPRETED)
    assert len(trace) > 100
    assert trace == other_trace
