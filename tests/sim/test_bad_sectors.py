"""The seeds with unreadable sectors run clean, and their checker notices broken rules."""

from __future__ import annotations

import pytest

from repl.core.state.sectors import Sectors
from repl.core.verify.failed_reads import FailedReads
from repl.core.verify.urgent import Urgent
from repl.core.volume import Volume
from tests.sim import bad_sectors
from tests.sim.scenario import plan_of, run_seed
from tests.sim.violation import Rule

FIRST = bad_sectors.FIRST_SEED
#: A seed whose drill exceeds the limit on errors.
DYING = FIRST + 2


@pytest.mark.parametrize(
    "seeds",
    [
        range(FIRST, FIRST + 2),
        *(
            pytest.param(range(n, n + 5), marks=pytest.mark.slow)
            for n in range(FIRST, FIRST + 800, 200)
        ),
    ],
    ids=str,
)
def test_seeds_run_clean(seeds: range) -> None:
    assert all(plan_of(seed).bad_sectors for seed in seeds)
    assert [outcome.failure for outcome in map(run_seed, seeds) if outcome.failure] == []


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(
    ("owner", "name", "broken"),
    [
        (FailedReads, "_has_peer_to_ask", lambda self: False),
        (FailedReads, "_has_peer_to_ask", lambda self: True),
        (Urgent, "mend", lambda self, offset, length, then: then(True)),
        (Volume, "may_rewrite", lambda self, offset, length: self.record.inconsistent),
        (Sectors, "is_exhausted", False),
    ],
    ids=[
        "never mends",
        "mends without a peer",
        "repairs nothing",
        "fails a target",
        "has no limit",
    ],
)
def test_checker_notices_a_core_that(
    owner: type, name: str, broken: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owner, name, broken)
    seeds = (FIRST + 1, FIRST + 4, *range(DYING, DYING + 10))
    assert any(run_seed(seed).rule == Rule.BAD_SECTOR.value for seed in seeds)
