"""No change makes a plain request cost more unseen. `python -m bench.counts` prints the counts.

Lower a budget after a gain. Raise one only with the reason in the commit.
"""

import platform
import sys

import pytest

from bench.counts.counting import Counts, count
from bench.counts.rows import Way
from nbdserver.disk.ring import open_ring

#: Instructions, system calls, clock readings and turns for each request.
BUDGETS = {
    Way.PYTHON: {
        "write, depth 1": Counts(585_000, 8, 13, 5),
        "write, depth 32": Counts(212_000, 0.25, 0.41, 0.16),
        "read, depth 1": Counts(210_000, 5, 9, 2),
        "read, depth 32": Counts(74_600, 0.16, 0.28, 0.06),
        "write and flush": Counts(1_088_000, 20, 28, 9),
    },
    Way.PRIMARY_LANE: {
        "write, depth 1": Counts(24_800, 8.04, 6.12, 0.02),
        "write, depth 32": Counts(17_800, 0.28, 0.31, 0.02),
        "read, depth 1": Counts(10_900, 7.03, 4.12, 0.02),
        "read, depth 32": Counts(7_980, 0.25, 0.25, 0.02),
        "write and flush": Counts(36_100, 18.04, 12.12, 0.02),
    },
    Way.SECONDARY_LANE: {
        "write, depth 1": Counts(20_100, 5.03, 4.12, 0.02),
        "write, depth 32": Counts(15_100, 0.19, 0.25, 0.02),
        "write and flush": Counts(26_700, 11.05, 7.15, 0.02),
    },
}
#: The budgets for instructions hold for this Python and this machine. The others hold everywhere.
COUNTS_INSTRUCTIONS = sys.version_info[:2] == (3, 11) and platform.machine() == "x86_64"
#: Another compiler changes the instructions by a few percent.
INSTRUCTIONS_MARGIN = 1.05
#: A rare commit adds to the other counts. One more call for each batch of 32 adds more than this.
EXACT_MARGIN = 1.015
EXACT_SLACK = 0.02
ATTEMPTS = 3


@pytest.mark.timeout(900)
def test_a_request_stays_within_its_budgets():
    ring, refusal = open_ring(0, False)
    if ring is None:
        pytest.skip(refusal)
    ring.close()
    # On a busy machine, a turn can wait for a commit's thread to release the GIL. That only ever
    # adds to the counts, so one run within the budgets proves them.
    for _ in range(ATTEMPTS):
        missed = missed_budgets(count())
        if not missed:
            break
    assert not missed, "\n".join(missed)


def missed_budgets(counts):
    """Return a line for each row that costs more than its budget, or implausibly little."""
    budgets = {way.title_of(row): each for way in Way for row, each in BUDGETS[way].items()}
    assert counts.keys() == budgets.keys()
    return [
        f"{title}: {counts[title]}, and the budget is {budget}"
        for title, budget in budgets.items()
        if not is_within(counts[title], budget)
    ]


def is_within(found, budget):
    for value, allowed in zip(found[1:], budget[1:], strict=True):
        if not allowed / 2 < value <= max(allowed * EXACT_MARGIN, allowed + EXACT_SLACK):
            return False
    if not COUNTS_INSTRUCTIONS:
        return True
    return budget.instructions / 2 < found.instructions <= budget.instructions * INSTRUCTIONS_MARGIN
