"""`python -m tests.sim.mutants.search NAME COUNT [PLAN]`: print a short plan that finds a mutant.

`renew.py` runs this on the mutated product. It prints nothing if COUNT runs find no plan.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from tests.sim import stored_plans
from tests.sim.features import parse_features, plan_of
from tests.sim.mutants.catalogue import MUTANTS
from tests.sim.mutants.hunt import Kill, is_expected
from tests.sim.mutants.mutant import Mutant
from tests.sim.plan import Plan
from tests.sim.scenario import run_plan
from tests.sim.shrink import PLAIN

#: The first seed of every search: seeds of their own, so that no fixed one is made for a mutant.
FIRST_SEED = 700_000
#: The runs of the former plan, each with other delays and losses, that come before new plans.
FORMER_RUNS = 12
#: With fewer turns of the core, a replay takes less time than the start of its process.
SHORT_TURNS = 3000


@dataclass(frozen=True, slots=True)
class Found:
    """A plan that finds the mutant, and how many turns of the core that takes."""

    plan: Plan
    turns: int


def attempt(mutant: Mutant, plan: Plan) -> Found | None:
    outcome = run_plan(plan)
    print(f"  seed {plan.seed}: {outcome.turns} turns, {outcome.rule or 'clean'}", file=sys.stderr)
    if not is_expected(mutant, Kill.of(outcome.rule, outcome.failure)):
        return None
    return Found(replace(plan, rounds=plan.rounds[: outcome.rounds]), outcome.turns)


def candidates(mutant: Mutant, former: Plan | None) -> Iterator[Plan]:
    """Yield plans without an end. The former plan has the right faults, and is the best guess."""
    if former is not None:
        seeds = range(former.seed + 1, former.seed + 1 + FORMER_RUNS)
        if mutant.features != "none":
            # The drills of a feature find many of its bugs, in a fraction of the time.
            yield from (replace(_no_round(former), seed=seed) for seed in seeds)
        yield from (replace(former, seed=seed) for seed in seeds)
    features = parse_features(mutant.features)
    yield from (plan_of(seed, features) for seed in itertools.count(FIRST_SEED))


def _last_round(plan: Plan) -> Plan:
    return replace(plan, rounds=plan.rounds[-1:])


def _later_steps(plan: Plan) -> Plan:
    return replace(plan, rounds=tuple(steps[len(steps) // 2 :] for steps in plan.rounds))


def _no_round(plan: Plan) -> Plan:
    return replace(plan, rounds=())


#: The changes that may shorten a run, the boldest first. Each costs one run.
_CUTS = (_no_round, _last_round, _later_steps, _later_steps, PLAIN["load"], PLAIN["geometry"])


def shortened(mutant: Mutant, best: Found) -> Found:
    for cut in _CUTS:
        plan = cut(best.plan)
        if best.turns < SHORT_TURNS or plan == best.plan:
            continue
        found = attempt(mutant, plan)
        if found is not None and found.turns < best.turns:
            best = found
    return best


def main(name: str, count: str, former_file: str = "") -> None:
    (mutant,) = (each for each in MUTANTS if each.name == name)
    former = stored_plans.loads(Path(former_file).read_text()) if former_file else None
    for plan in itertools.islice(candidates(mutant, former), int(count)):
        if (found := attempt(mutant, plan)) is not None:
            print(stored_plans.dumps(shortened(mutant, found).plan), end="")
            return


if __name__ == "__main__":
    main(*sys.argv[1:])
