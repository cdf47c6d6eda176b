"""The features and the kinds of fault that a seed can have, and the plan that has them.

A seed draws each one without regard to the others. Only alternatives of one setting exclude each
other: a volume has one failover engine, and keeps digests or does not.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial

from tests.sim import (
    actions,
    failover,
    growth,
    holders,
    marks,
    moves,
    orders,
    resting,
    splits,
    unfit,
    unmounted,
)
from tests.sim.clones.plans import with_clones
from tests.sim.forwarding.seeds import with_forwarding
from tests.sim.healing.seeds import with_digests
from tests.sim.lane.seeds import with_lane
from tests.sim.plan import FIRST_NEW_SEED, NODE_NAMES, Plan, make_plan
from tests.sim.sick_disks import with_tampering
from tests.sim.snapshots.restores import with_restores
from tests.sim.snapshots.seeds import with_snapshots
from tests.sim.three import seeds as three
from tests.sim.verifying.seeds import with_verify


def _with_older_nodes(plan: Plan) -> Plan:
    """Return the plan with some or all nodes at the rules of failover of release 0.5."""
    choice = random.Random(f"older {plan.seed}")
    names = (*NODE_NAMES, "gamma") if plan.moves or plan.three else NODE_NAMES
    count = choice.choice((1, 1, 2, len(names)))
    return replace(plan, older=tuple(sorted(choice.sample(names, count))))


#: Importing these registers their steps.
_STEPS = (orders, unmounted)
#: What each feature adds to a plan. A later one puts its steps among those of the earlier ones.
FEATURES: dict[str, Callable[[Plan], Plan]] = {
    "lies": lambda plan: plan,  # `make_plan` and `with_failover` draw them among their steps
    "etcd": failover.with_failover,
    "pacemaker": partial(failover.with_failover, is_managed=True),
    "digests": with_digests,
    "verify": with_verify,
    "splits": splits.with_splits,
    "tampering": with_tampering,
    "growth": growth.with_growth,
    "forwarding": with_forwarding,
    "fitness": unfit.with_fitness,
    "snapshots": with_snapshots,
    "restores": with_restores,
    "moves": moves.with_moves,
    "three": three.with_three,
    "holders": holders.with_holders,
    "migrations": holders.with_migrations,
    "pacing": lambda plan: replace(plan, is_paced=True),
    "rest": resting.with_rest,
    "lane": with_lane,
    "limits": lambda plan: replace(plan, is_limited=True),
    "older": _with_older_nodes,
    "clones": with_clones,
    "marks": marks.with_marks,
}
#: Each row is one draw: the chances of its alternatives. With the rest, a seed has none of them.
_DRAWS: tuple[dict[str, float], ...] = (
    {"etcd": 0.35, "pacemaker": 0.15},
    {"digests": 0.5, "verify": 0.2},
    {"snapshots": 0.35, "restores": 0.3},
    {"lies": 0.2},
    {"splits": 0.15},
    {"tampering": 0.25},
    {"growth": 0.35},
    {"forwarding": 0.35},
    {"fitness": 0.4},
    {"moves": 0.4},
    {"holders": 0.3},
    {"pacing": 0.5},
    {"rest": 0.5},
    {"three": 0.25},
)
#: These have random streams of their own. Only a seed with holders draws migrations.
_LANE_CHANCE = 0.5
_MIGRATIONS_CHANCE = 0.6
_LIMITS_CHANCE = 0.2
_OLDER_CHANCE = 0.2
#: Only new seeds draw these, so that the tests' seeds keep their plans.
_CLONES_CHANCE = 0.3
_MARKS_CHANCE = 0.25
#: The most features of a small set, beside `three` and the wanted ones.
SMALL_SET_MAX = 3
#: A volume with three replicas has none of these, or moves its replicas in another way.
_NOT_WITH_THREE = frozenset({"pacemaker", "forwarding", "rest", "moves"})
#: With more features than this, one round has as many steps as several otherwise.
_FEW = 2
_DRILLS = (
    "moves",
    "three",
    "verify",
    "digests",
    "growth",
    "fitness",
    "forwarding",
    "snapshots",
    "restores",
)


def features_of(seed: int, wanted: Iterable[str] = ()) -> frozenset[str]:
    """Draw the features of a seed. It has the wanted ones in any case."""
    choice, features = random.Random(f"features {seed}"), set(wanted)
    for chances in _DRAWS:
        (name,) = choice.choices([*chances, ""], [*chances.values(), 1 - sum(chances.values())])
        if name and features.isdisjoint(chances):
            features.add(name)
    if random.Random(f"has lane {seed}").random() < _LANE_CHANCE:
        features.add("lane")
    has_migrations = random.Random(f"has migrations {seed}").random() < _MIGRATIONS_CHANCE
    if has_migrations and "holders" in features:
        features.add("migrations")
    if random.Random(f"has limits {seed}").random() < _LIMITS_CHANCE:
        features.add("limits")
    if random.Random(f"has older {seed}").random() < _OLDER_CHANCE:
        features.add("older")
    if seed >= FIRST_NEW_SEED and random.Random(f"has clones {seed}").random() < _CLONES_CHANCE:
        features.add("clones")
    if seed >= FIRST_NEW_SEED and random.Random(f"has marks {seed}").random() < _MARKS_CHANCE:
        features.add("marks")
    if seed >= FIRST_NEW_SEED and seed % 2:
        return _thinned(seed, frozenset(features), frozenset(wanted))
    return frozenset(features)


def _thinned(seed: int, features: frozenset[str], wanted: frozenset[str]) -> frozenset[str]:
    """Keep a few features beside the wanted ones and `three`. Their steps then meet more often."""
    choice = random.Random(f"few features {seed}")
    kept = wanted | (features & {"three"})
    others = features - kept
    if "three" in kept:
        others -= {"etcd", *_NOT_WITH_THREE}
    count = min(len(others), choice.randint(0, SMALL_SET_MAX))
    return kept.union(choice.sample(sorted(others), count))


def parse_features(text: str) -> frozenset[str]:
    """Parse names between commas, or "none". Raises ValueError for an impossible set."""
    names = frozenset(text.split(",")) - {"", "none"}
    if unknown := names.difference(FEATURES):
        raise ValueError(f"no such feature: {sorted(unknown)}; there are {', '.join(FEATURES)}")
    if {"digests", "verify"} <= names:
        raise ValueError("digests and verify exclude each other: each has its own model of damage")
    return names


def plan_of(seed: int, features: Iterable[str] | None = None) -> Plan:
    """Draw the plan of a seed, with exactly these features or else with its own."""
    drawn = features_of(seed) if features is None else frozenset(features)
    names = drawn | {"snapshots"} if "restores" in drawn else drawn
    names = (names | {"etcd"}) - _NOT_WITH_THREE if "three" in names else names
    names = names if "etcd" in names else names - {"rest"}
    lies = actions.drawn(lie=True) if "lies" in names else []
    plan = make_plan(seed, actions.drawn(lie=False), lies, actions.drawn(lie=False, aimed=True))
    plan = replace(plan, features=tuple(sorted(drawn)))
    has_many = len(names - {"lane", "migrations", "limits", "older", "clones", "marks"}) > _FEW
    if has_many and plan.geometry.size_bytes > 8 << 20:
        plan = replace(plan, geometry=replace(plan.geometry, size_bytes=(4 << 20) + 512))
    for name, add in FEATURES.items():
        plan = add(plan) if name in names else plan
    return _shortened(plan, names) if has_many else plan


def _shortened(plan: Plan, names: frozenset[str]) -> Plan:
    """Spend the time on one round, in which the features meet, and not on all their drills."""
    has_drill = sorted(names.intersection(_DRILLS)) + ["engine"] * plan.has_engine
    drills = random.Random(f"drills {plan.seed}").sample(has_drill, min(_FEW, len(has_drill)))
    drills += names & {"tampering"}  # it has no steps
    drills += ["rest"] * plan.rests
    drills += ["suspects"] * ("snapshots" in drills)
    return replace(plan, rounds_wanted=1, drills=tuple(sorted(drills)))
