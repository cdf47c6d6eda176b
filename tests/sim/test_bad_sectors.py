"""The checker of unreadable sectors notices broken rules."""

from __future__ import annotations

import contextlib
from dataclasses import replace
from unittest import mock

import pytest

from repl.core.model.pins import Trust
from repl.core.model.states import Phase
from repl.core.model.timeouts import Timeouts
from repl.core.verify.failed_reads import FailedReads
from repl.core.verify.sectors import Sectors
from repl.core.verify.urgent import Urgent
from repl.core.volume import Volume
from tests.sim import node as nodes
from tests.sim.disk import BLOCK_BYTES
from tests.sim.features import plan_of
from tests.sim.geometry import applied
from tests.sim.healing.seeds import ask
from tests.sim.ledger import OpKind
from tests.sim.network import Link
from tests.sim.scenario import Scenario, run_seed
from tests.sim.verifying.damage import Mark
from tests.sim.violation import Rule, Violation

#: In a seed that ends in 2, the drill exceeds the limit on errors.
SEEDS = (1, 4, *range(2, 12))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "broken"),
    [
        (FailedReads, "_has_peer_to_ask", lambda self: False),
        (Urgent, "mend", lambda self, offset, length, then: then(True)),
        (Sectors, "is_exhausted", False),
    ],
    ids=["never mends", "repairs nothing", "has no limit"],
)
def test_checker_notices_a_core_that(
    owner: type, name: str, broken: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owner, name, broken)
    assert any(run_seed(seed, ["verify"]).rule == Rule.BAD_SECTOR.value for seed in SEEDS)


@contextlib.contextmanager
def crashed_secondary():
    """Yield a quiet pair with data in its first block, just after its secondary has crashed."""
    quiet = {"link": Link(), "timeouts": Timeouts(), "clients": 0, "slow": (1.0, 1.0)}
    plan = replace(plan_of(2, ("verify",)), image_on=(), alone_asks=False, **quiet)
    with applied(plan.geometry):
        scenario = Scenario(plan)
        scenario._begin()
        ask(scenario, [(OpKind.WRITE, 0, BLOCK_BYTES)], 30.0)
        scenario.run(10.0)
        primary = scenario.world.primary()
        secondary = scenario.world.other(primary)
        secondary.crash()
        scenario.run_until(
            5.0, lambda: primary.core.state.peers[secondary.name].phase is Phase.DOWN
        )
        yield scenario, primary, secondary


def read_bad_sector_without_the_peer():
    with crashed_secondary() as (scenario, primary, _secondary):
        scenario.damage.plant(primary, 0, Mark.BAD)
        scenario.bad_sectors._read(primary, 0)


def compare_bad_sector_of_a_target():
    with crashed_secondary() as (scenario, _primary, secondary):
        scenario.damage.plant(secondary, 0, Mark.BAD)
        with mock.patch.object(nodes, "judge_backing", return_value=Trust.UNPROVEN):
            secondary.start()
        scenario.run(30.0)


@pytest.mark.parametrize(
    ("case", "owner", "name", "broken"),
    [
        (read_bad_sector_without_the_peer, FailedReads, "_has_peer_to_ask", lambda self: True),
        (
            compare_bad_sector_of_a_target,
            Volume,
            "may_rewrite",
            lambda self, offset, length: self.record.inconsistent,
        ),
    ],
    ids=["mends without a peer", "fails a target"],
)
def test_a_case_that_seeds_seldom_play_fails_only_with_a_core_that(
    case, owner, name, broken, monkeypatch
):
    case()
    monkeypatch.setattr(owner, name, broken)
    with pytest.raises(Violation, match=Rule.BAD_SECTOR.value):
        case()
