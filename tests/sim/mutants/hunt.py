"""Running the simulator on the product with one deliberate bug in it.

The simulator runs in a process of its own with assertions switched off (`python -O`), so that only
the checkers can find the bug. In production the assertions stay on: nothing starts `repld` with -O.

    python -m tests.sim.mutants.hunt [NAME…]      hunt these, or all, and print the table

A hunt first runs the stored plan that found the bug last time, and then searches seeds. This
command stores the plan that finds it in `plans/`, and its name in `found_by.json`. Run it for a new
mutant, and when a change to the product or the simulator has made hunts slow.
"""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path

from repl.messages.errors import Refused
from tests.sim import stored_plans
from tests.sim.features import plan_of
from tests.sim.mutants import native
from tests.sim.mutants.catalogue import MUTANTS, SEEDS_MAX
from tests.sim.mutants.mutant import Mutant
from tests.sim.plan import Plan
from tests.sim.violation import Rule

ROOT = Path(__file__).resolve().parents[3]
FOUND_BY = Path(__file__).with_name("found_by.json")
PLANS = Path(__file__).with_name("plans")
#: Real time that one hunt may take, on a busy machine.
TIMEOUT_S = 1200
#: The first seed of every search: seeds of their own, so that no fixed one is made for a mutant.
FIRST_SEED = 700_000
#: In place of a rule: a unit test has found the mutant.
UNIT_TEST = "a unit test"
#: The places where a record that no start would take is refused.
_READING = tuple(f"(at {path.name}:" for path in (ROOT / "repl/disk/replica/metadata").glob("*.py"))


@dataclass(frozen=True, slots=True)
class Kill:
    """How a mutant was found; `rule` is empty if it was not."""

    rule: str
    failure: str
    seeds: int
    #: The plan of the seed that has found it, if it was searched for.
    plan: Plan | None = None


def hunt(mutant: Mutant, seeds: int = SEEDS_MAX) -> Kill:
    """Run the mutant's script, or seeds until one fails, on the mutated product."""
    if mutant.unit_tests:
        return _run_unit_tests(mutant)
    if mutant.script:
        script = ROOT / "tests/scripts" / f"{mutant.script}.txt"
        return _run(mutant, "tests.sim.script", str(script))
    if mutant.case:
        return _run(mutant, mutant.cases, mutant.case)
    if (known := json.loads(FOUND_BY.read_text()).get(mutant.name)) is not None:
        kill = _run(mutant, "tests.sim", "--plan", str(PLANS / known))
        if is_expected(mutant, kill):
            return kill
    wanted = f"{FIRST_SEED}..{FIRST_SEED + seeds - 1}"
    return _run(mutant, "tests.sim", "--features", mutant.features, "--seeds", wanted)


def is_expected(mutant: Mutant, kill: Kill) -> bool:
    """Whether one of the checkers that should find the mutant has found it."""
    if mutant.unit_tests:
        return kill.rule == UNIT_TEST
    return kill.rule in {rule.value for rule in mutant.killed_by}


def _start(mutant: Mutant, *command: str) -> subprocess.CompletedProcess[str]:
    changed = mutant.apply(ROOT)
    in_c = {path: changed.pop(path) for path in list(changed) if path.suffix == ".c"}
    with tempfile.TemporaryDirectory() as folder:
        lane = str(native.build(in_c, Path(folder))) if in_c else ""
        variables = {"PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": ""}
        return subprocess.run(
            [sys.executable, "-O", "-m", "tests.sim.mutants.mutated", *command],
            input=json.dumps({str(path): text for path, text in changed.items()}),
            cwd=ROOT,
            env=os.environ | variables | {"REPL_MUTATED_LANE": lane},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )


def _run_unit_tests(mutant: Mutant) -> Kill:
    # pytest keeps the assertions of its test modules under -O, with a warning.
    options = ("-xq", "--noconftest", "-p", "no:cacheprovider", "-W", "ignore")
    done = _start(mutant, "pytest", *options, mutant.unit_tests)
    failed = [line for line in done.stdout.splitlines() if line.startswith("FAILED")]
    if done.returncode != len(failed) or "never loaded" in done.stderr:
        raise RuntimeError(f"{mutant.name}: the tests did not run:\n{done.stdout}{done.stderr}")
    return Kill(UNIT_TEST, failed[0], 0) if failed else Kill("", "", 0)


def _run(mutant: Mutant, *command: str) -> Kill:
    done = _start(mutant, *command, "--json")
    if done.returncode not in (0, 1) or not done.stdout.strip() or "never loaded" in done.stderr:
        raise RuntimeError(f"{mutant.name}: the simulator did not run:\n{done.stderr}")
    found = json.loads(done.stdout.splitlines()[-1])
    if not found["failures"]:
        return Kill("", "", found["seeds"])
    first = found["failures"][0]
    rule, failure = first["rule"], first["failure"]
    if rule == Refused.__name__ and any(place in failure for place in _READING):
        # The simulator reads the record of a stopped node as a start of that node would.
        rule = Rule.METADATA.value
    if "--seeds" not in command:
        return Kill(rule, failure, found["seeds"])
    plan = plan_of(first["seed"], first["features"])
    return Kill(rule, failure, found["seeds"], replace(plan, rounds=plan.rounds[: first["rounds"]]))


def remember(mutant: Mutant, plan: Plan) -> None:
    """Store the plan for this mutant, and remove the plans that no mutant has."""
    text = stored_plans.dumps(plan)
    name = f"{hashlib.sha256(text.encode()).hexdigest()[:8]}.json"
    (PLANS / name).write_text(text)
    known = json.loads(FOUND_BY.read_text()) | {mutant.name: name}
    kept = {each.name: known[each.name] for each in MUTANTS if each.name in known}
    FOUND_BY.write_text(json.dumps(kept, indent=0) + "\n")
    for path in PLANS.iterdir():
        if path.name not in kept.values():
            path.unlink()


def main(names: list[str]) -> int:
    """Hunt and print the table; return how many got away."""
    away = 0
    for mutant in MUTANTS:
        if names and mutant.name not in names:
            continue
        try:
            kill = hunt(mutant)
        except (ValueError, RuntimeError) as error:
            print(f"!! {error}", flush=True)
            away += 1
            continue
        expected = is_expected(mutant, kill)
        if expected and kill.plan is not None:
            remember(mutant, kill.plan)
        away += not expected
        played = mutant.script or mutant.case or mutant.unit_tests
        where = f"at seed {kill.plan.seed}" if kill.plan else f"in {played or 'its plan'}"
        verdict = f"{kill.rule} {where}" if kill.rule else "got away"
        print(f"{'' if expected else '!! '}{mutant.name}: {verdict}", flush=True)
        if not expected and kill.failure:
            print(f"     {kill.failure[:300]}", flush=True)
    return away


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
