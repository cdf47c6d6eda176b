"""No change makes a plain request cost more unseen. `python -m bench.counts` prints the counts.

Lower a budget after a gain. Raise one only with the reason in the commit.
"""

import contextlib
import platform
import sys

import pytest

from bench.counts.counting import ROOT, count
from nbdserver.disk.ring import open_ring

#: By row: system calls, clock readings and turns for each request.
EXACT = {
    "write, depth 1": (8, 13, 5),
    "write, depth 32": (8 / 32, 13 / 32, 5 / 32),
    "read, depth 1": (5, 9, 2),
    "read, depth 32": (5 / 32, 9 / 32, 2 / 32),
    "write and flush": (20, 28, 9),
}
#: Thousands of instructions, in the order of the rows, by Python, machine and REPL_OPT_LEVEL.
INSTRUCTIONS = {
    ((3, 11), "x86_64", "0"): (228, 108.3, 66.6, 25.1, 420),
    ((3, 11), "x86_64", "2"): (80.3, 41.8, 24.4, 8.9, 148.3),
}
#: A rare commit adds to the exact counts. Another compiler changes the instructions.
EXACT_MARGIN, INSTRUCTIONS_MARGIN = 1.015, 1.05
STAMP = ROOT / "compiled-stamp"


@pytest.mark.skipif(not STAMP.exists(), reason="the budgets are those of the compiled build")
@pytest.mark.timeout(900)
def test_a_request_stays_within_its_budgets():
    ring, refusal = open_ring(0, False)
    if ring is None:
        pytest.skip(refusal)
    ring.close()
    # On a busy machine, a turn can wait for a commit's thread to release the GIL. That only ever
    # adds to the counts, so one run within the budgets proves them.
    for _ in range(2):
        with contextlib.suppress(AssertionError):
            return assert_within_budgets(count())
    return assert_within_budgets(count())


def assert_within_budgets(counts):
    assert counts.keys() == EXACT.keys()
    for name, budgets in EXACT.items():
        for found, budget in zip(counts[name][1:], budgets, strict=True):
            assert budget / 2 < found <= budget * EXACT_MARGIN, (name, counts[name])
    build = sys.version_info[:2], platform.machine(), STAMP.read_text().split()[1]
    for name, thousands in zip(EXACT, INSTRUCTIONS.get(build, ()), strict=False):
        assert counts[name].instructions <= 1000 * thousands * INSTRUCTIONS_MARGIN, counts
