"""Plans in which the volume is a clone, and is itself the source of seeds."""

from __future__ import annotations

import random
from dataclasses import replace

from tests.sim.actions import ACTIONS
from tests.sim.clones import building
from tests.sim.clones.creation import BLANK, DEVICE, OLDER, OTHER_SEED, SEED
from tests.sim.healing.work import OFF
from tests.sim.healing.work import OLDER as WITHOUT_DIGESTS
from tests.sim.plan import Plan, Step

#: Importing it registers its step.
_STEPS = building
_PAIRS = (
    *[(SEED, SEED)] * 6,
    (SEED, OTHER_SEED),
    (SEED, BLANK),
    (BLANK, SEED),
    (SEED, OLDER),
    (OLDER, SEED),
    (SEED, DEVICE),
)


def with_clones(plan: Plan) -> Plan:
    """Return the plan with seeded replicas. If it has snapshots, nodes build seeds of them."""
    choice = random.Random(f"clones {plan.seed}")
    seeded = (*choice.choice(_PAIRS), choice.choice((SEED, SEED, OTHER_SEED, BLANK)))
    rounds = []
    for steps in map(list, plan.rounds):
        for _ in range(choice.randint(3, 8) if plan.snapshot_bytes else 0):
            step = Step("build-seed", "alpha", 0.01, ACTIONS["build-seed"].draw(choice))
            steps.insert(choice.randint(1, len(steps)), step)
        rounds.append(tuple(steps))
    # No release without digests knows seeds.
    modes = tuple(OFF if mode == WITHOUT_DIGESTS else mode for mode in plan.digests)
    return replace(plan, seeded=seeded, digests=modes, image_on=(), rounds=tuple(rounds))
