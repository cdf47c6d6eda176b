"""Store a new seed for these mutants, or else for each whose seed is stale or missing."""

import argparse
import itertools
import json
import sys
from pathlib import Path

from tests.orders import mutants
from tests.orders.checks import Violation
from tests.orders.kinds import KINDS
from tests.orders.mutants import BY_KIND, MUTANTS
from tests.orders.names.habits import SUBJECTS
from tests.orders.scenes import SCENES
from tests.orders.world import simulate

FOUND_BY = Path(__file__).with_name("found_by.json")
RUNS = 150
#: The mutants that need a stored seed, by name.
STORED = {each.__name__: each for each in MUTANTS if each not in SCENES}


def _about(subject):
    return SUBJECTS.index(subject), len(SUBJECTS)


#: The first and the step of the only seeds that play what a mutant needs. See `World.__init__`.
STRIDES = {
    mutants.switch_is_repeated_on_a_timer: (10, 10),
    mutants.horizon_asks_no_node: (2, 2),
    mutants.strays_are_volumes: (2, 2),
    mutants.nothing_is_forgotten: (2, 2),
    mutants.maker_is_known_by_name: (5, 7),
    mutants.one_replica_admits_at_once: (5, 7),
    mutants.second_waits_for_its_node: (5, 7),
    mutants.period_weakens_nothing: _about("schedules"),
    mutants.restore_settles_every_volume: _about("restores"),
    mutants.origin_is_deleted_first: _about("copies"),
    mutants.snapshot_is_known_by_name: _about("clones"),
    mutants.standby_is_not_recorded: _about("standbys"),
    mutants.kept_copy_expires_early: _about("settings"),
}


def kind_of(mutant):
    (name,) = (name for name, each in BY_KIND.items() if mutant in each)
    return name


def is_found(mutant, seed, kind):
    """Whether this run breaks one of the mutant's rules."""
    failure = simulate(seed, mutant, kind).failure
    return isinstance(failure, Violation) and failure.rule in MUTANTS[mutant]


def stored_seeds():
    return json.loads(FOUND_BY.read_text())


def is_valid(mutant):
    """Whether the mutant's stored seed finds it."""
    seed = stored_seeds().get(mutant.__name__)
    return seed is not None and is_found(mutant, seed, KINDS[kind_of(mutant)])


def complaint(mutant):
    name = mutant.__name__
    return f"The seed of {name} is stale or missing. Run: python -m tests.orders.renew {name}"


def search(mutant, runs=RUNS):
    """Return the first seed that finds the mutant, or None."""
    seeds = itertools.islice(itertools.count(*STRIDES.get(mutant, (1, 1))), runs)
    return next((each for each in seeds if is_found(mutant, each, KINDS[kind_of(mutant)])), None)


def renew(mutant, runs):
    """Search and store a seed. Return why that has failed, or nothing."""
    kind = kind_of(mutant)
    seed = search(mutant, runs)
    if seed is None:
        return f"{runs} seeds do not find it. Give more --runs, or write a scene for it"
    if simulate(seed, kind=KINDS[kind]).failure:
        replay = f"python -m tests.orders --seeds {seed} --kind {kind} --trace"
        return f"its seed also fails without the bug. Run: {replay}"
    _keep(stored_seeds() | {mutant.__name__: seed})
    return ""


def _keep(seeds):
    """Record the seeds of the mutants that need one."""
    kept = {name: seed for name, seed in seeds.items() if name in STORED}
    FOUND_BY.write_text(json.dumps(kept, indent=0, sort_keys=True) + "\n")


def main(argv=None):
    """Return 1 if a mutant is left without a valid seed."""
    parser = argparse.ArgumentParser(prog="python -m tests.orders.renew", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME")
    parser.add_argument("--runs", type=int, default=RUNS, help="end a search after so many")
    arguments = parser.parse_args(argv)
    if unknown := [name for name in arguments.names if name not in STORED]:
        parser.error(f"no mutant with a stored seed is named {', '.join(unknown)}")
    _keep(stored_seeds())
    status = 0
    for name in arguments.names or STORED:
        if not arguments.names and is_valid(STORED[name]):
            print(f"{name}: valid", flush=True)
        elif problem := renew(STORED[name], arguments.runs):
            print(f"{name}: FAILED: {problem}", flush=True)
            status = 1
        else:
            print(f"{name}: renewed", flush=True)
    return status


if __name__ == "__main__":
    sys.exit(main())
