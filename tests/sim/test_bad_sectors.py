"""The checker of unreadable sectors notices broken rules."""

from __future__ import annotations

import pytest

from repl.core.verify.failed_reads import FailedReads
from repl.core.verify.sectors import Sectors
from repl.core.verify.urgent import Urgent
from repl.core.volume import Volume
from tests.sim.scenario import run_seed
from tests.sim.violation import Rule

#: In a seed that ends in 2, the drill exceeds the limit on errors.
SEEDS = (1, 4, *range(2, 12))


@pytest.mark.slow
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
    assert any(run_seed(seed, ["verify"]).rule == Rule.BAD_SECTOR.value for seed in SEEDS)
