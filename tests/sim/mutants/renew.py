"""Store a new plan for these mutants, or else for each whose plan is stale or missing."""

from __future__ import annotations

import argparse
import hashlib
import json
import sys

from tests.sim import stored_plans
from tests.sim.mutants import hunt
from tests.sim.mutants.catalogue import MUTANTS
from tests.sim.mutants.mutant import Mutant
from tests.sim.scenario import run_plan

RUNS = 300


def renew(mutant: Mutant, runs: int) -> str:
    """Search and store a plan. Return why that has failed, or nothing."""
    former = str(hunt.plan_file(mutant) or "")
    command = ("tests.sim.mutants.search", mutant.name, str(runs), former)
    done = hunt.start(mutant, *command, is_search=True)
    if done.returncode:
        return "the search has crashed"
    if not done.stdout:
        return f"{runs} runs do not find it. Give more --runs, or write a script or a case for it"
    _store(mutant, done.stdout)
    if failure := run_plan(stored_plans.loads(done.stdout)).failure:
        replay = f"python -m tests.sim --plan {hunt.plan_file(mutant)} --trace"
        return f"its new plan also fails without the bug: {failure}\nRun: {replay}"
    if not hunt.is_expected(mutant, hunt.hunt(mutant)):
        return "its new plan does not repeat its run. Write a script or a case for it"
    return ""


def _store(mutant: Mutant, text: str) -> None:
    name = f"{hashlib.sha256(text.encode()).hexdigest()[:8]}.json"
    (hunt.PLANS / name).write_text(text)
    _keep(json.loads(hunt.FOUND_BY.read_text()) | {mutant.name: name})


def _keep(known: dict[str, str]) -> None:
    """Record these plans, and remove those that no mutant needs."""
    names = [each.name for each in MUTANTS if each.name in known and not each.is_directed]
    kept = {name: known[name] for name in names}
    hunt.FOUND_BY.write_text(json.dumps(kept, indent=0) + "\n")
    for path in hunt.PLANS.iterdir():
        if path.name not in kept.values():
            path.unlink()


def main(argv: list[str] | None = None) -> int:
    """Return 1 if a mutant is left without a valid plan."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.mutants.renew", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME")
    parser.add_argument("--runs", type=int, default=RUNS, help="end a search after so many")
    arguments = parser.parse_args(argv)
    stored = {each.name: each for each in MUTANTS if not each.is_directed}
    if unknown := [name for name in arguments.names if name not in stored]:
        parser.error(f"no mutant with a stored plan is named {', '.join(unknown)}")
    _keep(json.loads(hunt.FOUND_BY.read_text()))
    status = 0
    for name in arguments.names or stored:
        mutant = stored[name]
        if not arguments.names and hunt.is_expected(mutant, hunt.hunt(mutant)):
            print(f"{name}: valid", flush=True)
        elif problem := renew(mutant, arguments.runs):
            print(f"{name}: FAILED: {problem}", flush=True)
            status = 1
        else:
            print(f"{name}: renewed", flush=True)
    return status


if __name__ == "__main__":
    sys.exit(main())
