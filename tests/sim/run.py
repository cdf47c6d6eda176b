"""The command line of the simulator: one seed, a range of them, or new ones until it is stopped.

python -m tests.sim                          new seeds until stopped (or the first failure)
python -m tests.sim --seeds 1..1000          these
python -m tests.sim --with moves,digests     new seeds that have these features beside their own
python -m tests.sim --with three --count 200     so many consecutive new seeds
python -m tests.sim --features etcd,growth   new seeds that have only these, or "none"
python -m tests.sim --seed 17 --trace        one, with everything that happened
python -m tests.sim --seed 17 --only 3,5     what shrinking left of it
python -m tests.sim --seeds 1..300 --fill 400    these, and up to 400 more runs aimed at what they
                                             did not hit; fails if a cell is not hit
python -m tests.sim --hours 4                new seeds for four processor hours
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import random
import sys
import time
from collections.abc import Iterable
from pathlib import Path

from tests.sim import overlaps, stored_plans
from tests.sim.aiming import Hunter
from tests.sim.cells import named
from tests.sim.features import FEATURES, FIRST_NEW_SEED, features_of, parse_features, plan_of
from tests.sim.plan import Plan
from tests.sim.scenario import Outcome, run_plan
from tests.sim.shrink import Smaller, parse, shrink
from tests.sim.swarm import Totals, run_many
from tests.sim.unreachable import missing_cells, wrongly_unreachable

TRACE_LINES = 60
#: Cells that are named of those that few seeds did not hit.
SHOWN_CELLS = 20
#: Seeds that hit every cell that can be hit.
COMPLETE_SEEDS = 20_000
#: Seconds between two lines of a run without an end.
SAYS_EVERY_S = 20.0


def main(argv: list[str] | None = None) -> int:
    """Run the seeds; return 0 if all ran clean, 1 otherwise."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.sim",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seed", type=int, help="run this one")
    parser.add_argument("--seeds", help="run a range: A..B (B included)")
    parser.add_argument("--count", type=int, help="end after so many new seeds")
    parser.add_argument(
        "--with", dest="wanted", type=parse_features, default=frozenset(), help="add these features"
    )
    parser.add_argument(
        "--features", type=parse_features, help=f"only these: {', '.join(FEATURES)}"
    )
    parser.add_argument("--plan", type=Path, help="run the plan in this file")
    parser.add_argument("--only", help="with --seed: the steps that are done")
    parser.add_argument("--plain", default="", help="with --seed: what is made plain")
    parser.add_argument("--hasty", default="", help="with --seed: steps without a wait")
    parser.add_argument("--aim", default="", help="with --seed: STATE:ACTION, aimed each round")
    parser.add_argument("--trace", action="store_true", help="print everything that happened")
    parser.add_argument("--verbose", action="store_true", help="with --trace: every frame too")
    parser.add_argument("--keep-going", action="store_true", help="do not stop at a failure")
    parser.add_argument("--no-shrink", action="store_true", help="do not shrink a failure")
    parser.add_argument("--fill", type=int, default=0, help="runs aimed at cells that were not hit")
    parser.add_argument("--hours", type=float, default=0.0, help="end at so much processor time")
    parser.add_argument("--jobs", type=int, default=1, help="processes side by side")
    parser.add_argument("--json", action="store_true", help="end with one object, say no more")
    arguments = parser.parse_args(argv)
    if arguments.plan is not None:
        return _run_one(stored_plans.loads(arguments.plan.read_text()), arguments, shrunk=True)
    if arguments.seed is not None:
        return _one(parser, arguments)
    return _many(parser, arguments)


def _one(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> int:
    features = arguments.features
    if features is None:
        features = features_of(arguments.seed, arguments.wanted)
    options = arguments.only, arguments.plain, arguments.hasty, arguments.aim
    try:
        smaller = parse(arguments.seed, *options, features)
    except ValueError as error:
        parser.error(str(error))
    whole = arguments.only is None and not any(options)
    plan = plan_of(arguments.seed, features) if whole else smaller.plan()
    return _run_one(plan, arguments, shrunk=not whole or arguments.no_shrink)


def _run_one(plan: Plan, arguments: argparse.Namespace, *, shrunk: bool) -> int:
    begun_s = time.process_time()
    outcome = run_plan(plan, verbose=arguments.verbose)
    if arguments.trace:
        print("\n".join(outcome.log))
    totals = Totals(busy_s=time.process_time() - begun_s)
    totals.take(outcome)
    if outcome.failure and not arguments.json:
        _print_failure(outcome, trace=not arguments.trace, shrunk=shrunk)
    print(json.dumps(_as_json(totals)) if arguments.json else totals.summary())
    return 1 if outcome.failure else 0


def _many(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> int:
    seeds: Iterable[int]
    if arguments.count is not None and (arguments.count < 1 or arguments.seeds):
        parser.error("--count is a number of new seeds from 1 on, and excludes --seeds")
    if arguments.seeds:
        first, _, last = arguments.seeds.partition("..")
        if not first.isdecimal() or not (last or first).isdecimal():
            parser.error("--seeds is A..B")
        seeds = range(int(first), int(last or first) + 1)
    else:
        start = random.SystemRandom().randrange(FIRST_NEW_SEED, 1 << 40)
        seeds = itertools.islice(itertools.count(start), arguments.count)
        if not arguments.json:
            print(f"new seeds from {start} on", flush=True)
    totals = _sit(seeds, arguments)
    if arguments.json:
        print(json.dumps(_as_json(totals)))
        return 1 if totals.failures else 0
    print(totals.summary())
    print(f"{totals.busy_s / max(1, totals.seeds):.1f} s of processor time a seed")
    print(overlaps.table(totals.overlaps))
    whole = _print_coverage(totals, every=bool(arguments.fill))
    return 1 if totals.failures or not whole else 0


def _sit(seeds: Iterable[int], arguments: argparse.Namespace) -> Totals:
    """Run the seeds and say so from time to time; return what they did."""
    totals = Totals()
    said_s = begun_s = time.monotonic()
    draws = arguments.features is None
    features = arguments.wanted if draws else arguments.features
    try:
        for batch in run_many(seeds, arguments.jobs, features, draws):
            totals.add(batch)
            now_s = time.monotonic()
            for outcome in batch.failures:
                if not arguments.json:
                    stops = not arguments.keep_going
                    _print_failure(outcome, trace=stops, shrunk=arguments.no_shrink or not stops)
            if totals.failures and not arguments.keep_going:
                break
            if arguments.hours and totals.busy_s >= arguments.hours * 3600:
                break
            if now_s - said_s > SAYS_EVERY_S:
                said_s = now_s
                if not arguments.json:
                    print(f"{said_s - begun_s:7.0f} s  {totals.summary()}", flush=True)
    except KeyboardInterrupt:
        print("stopped", file=sys.stderr)
        return totals
    if arguments.fill and not totals.failures:
        busy_s = time.process_time()
        Hunter(totals).hunt(arguments.fill, lambda text: print(text, flush=True))
        totals.busy_s += time.process_time() - busy_s
    return totals


def _as_json(totals: Totals) -> dict[str, object]:
    failures = [
        {
            "seed": outcome.seed,
            "features": outcome.features,
            "rule": outcome.rule,
            "failure": outcome.failure,
        }
        for outcome in totals.failures
    ]
    return {
        "seeds": totals.seeds,
        "turns": totals.turns,
        "failures": failures,
    }


def _print_failure(outcome: Outcome, *, trace: bool, shrunk: bool) -> None:
    if trace:
        print("\n".join(outcome.log[-TRACE_LINES:]))
    print(f"seed {outcome.seed} ({', '.join(outcome.features)}) FAILED: {outcome.failure}")
    options = Smaller.whole(outcome.seed, outcome.features).options()
    print(f"  replay: python -m tests.sim {options} --trace", flush=True)
    if shrunk:
        return
    smaller = shrink(outcome, lambda text: print(f"  {text}", flush=True))
    print("shrunken scenario:")
    print("\n".join(smaller.listing()))
    print(f"  replay: python -m tests.sim {smaller.options()} --trace", flush=True)


def _print_coverage(totals: Totals, *, every: bool) -> bool:
    """Print which cells were hit; return whether that is as it has to be.

    A few seeds cannot hit all of them: what is missing counts from so many seeds on, or if `every`.
    """
    hit = len(totals.coverage.hits)
    missing = [named(cell) for cell in missing_cells(totals.coverage)]
    wrong = wrongly_unreachable(totals.coverage)
    print(f"cells: {hit} hit, {len(missing)} reachable ones not hit")
    every = every or totals.counted >= COMPLETE_SEEDS
    for name in missing if every else missing[:SHOWN_CELLS]:
        print(f"  not hit: {name}")
    for name in wrong:
        print(f"  hit, though called unreachable: {name}")
    return not wrong and not (missing and every)


def jobs_of_this_machine() -> int:
    """Return how many processes make sense here."""
    return len(os.sched_getaffinity(0))
