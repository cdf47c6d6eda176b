"""Running the simulator on the product with one deliberate bug in it.

The simulator runs in a process of its own with assertions switched off (`python -O`), so that only
the checkers can find the bug. In production the assertions stay on: nothing starts `repld` with -O.

A mutant without a script, a case or a unit test has a plan in `plans/`, which `found_by.json`
names. A hunt only replays that plan. `python -m tests.sim.mutants.renew` replaces it.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from repl.messages.errors import Refused
from tests.sim.mutants import native
from tests.sim.mutants.mutant import Mutant
from tests.sim.violation import Rule

ROOT = Path(__file__).resolve().parents[3]
FOUND_BY = Path(__file__).with_name("found_by.json")
PLANS = Path(__file__).with_name("plans")
#: Real time that one hunt may take, on a busy machine.
TIMEOUT_S = 600
#: In place of a rule: a unit test has found the mutant.
UNIT_TEST = "a unit test"
#: The places where a record that no start would take is refused.
_READING = tuple(f"(at {path.name}:" for path in (ROOT / "repl/disk/replica/metadata").glob("*.py"))
_VARIABLES = {
    "PYTHONPATH": str(ROOT),
    "PYTHONDONTWRITEBYTECODE": "",
    "PYTHONHASHSEED": "0",
    "CI": "true",  # Hypothesis then draws the same examples every time
    "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
}


@dataclass(frozen=True, slots=True)
class Kill:
    """How a mutant was found; `rule` is empty if it was not."""

    rule: str = ""
    failure: str = ""

    @classmethod
    def of(cls, rule: str, failure: str) -> Kill:
        """Return what a failure of the simulator counts as."""
        if rule == Refused.__name__ and any(place in failure for place in _READING):
            # The simulator reads the record of a stopped node as a start of that node would.
            return cls(Rule.METADATA.value, failure)
        return cls(rule, failure)


def plan_file(mutant: Mutant) -> Path | None:
    name = json.loads(FOUND_BY.read_text()).get(mutant.name)
    return None if name is None else PLANS / name


def hunt(mutant: Mutant) -> Kill:
    """Run the mutant's unit test, script, case or stored plan on the mutated product."""
    if mutant.unit_tests:
        return run_unit_tests(mutant, mutant.unit_tests)
    if mutant.script:
        script = ROOT / "tests/scripts" / f"{mutant.script}.txt"
        return _run(mutant, "tests.sim.script", str(script))
    if mutant.case:
        return _run(mutant, mutant.cases, mutant.case)
    plan = plan_file(mutant)
    return Kill() if plan is None else _run(mutant, "tests.sim", "--plan", str(plan))


def is_expected(mutant: Mutant, kill: Kill) -> bool:
    """Whether one of the checkers that should find the mutant has found it.

    Anything else that breaks says nothing about the checkers.
    """
    if mutant.unit_tests:
        return kill.rule == UNIT_TEST
    return kill.rule in {rule.value for rule in mutant.killed_by}


def complaint(mutant: Mutant, kill: Kill) -> str:
    """Say what has happened instead of the expected kill, and what to do about it."""
    rules = " or ".join(sorted(rule.value for rule in mutant.killed_by))
    what = f"died of {kill.rule}, not of {rules}: {kill.failure}" if kill.rule else "got away"
    if mutant.is_directed:
        played = mutant.unit_tests or mutant.script or mutant.case
        return f"{mutant.name} {what}\nChange {played} so that it leads to the bug again."
    return (
        f"{mutant.name} {what}\nIts stored plan is stale or missing."
        f" Run: python -m tests.sim.mutants.renew {mutant.name}"
    )


def start(
    mutant: Mutant, *command: str, is_search: bool = False
) -> subprocess.CompletedProcess[str]:
    """Run a module on the mutated product. A search has no time limit, and shows its progress."""
    changed = mutant.apply(ROOT)
    in_c = {path: changed.pop(path) for path in list(changed) if path.suffix == ".c"}
    with tempfile.TemporaryDirectory() as folder:
        lane = str(native.build(in_c, Path(folder))) if in_c else ""
        return subprocess.run(
            [sys.executable, "-O", "-m", "tests.sim.mutants.mutated", *command],
            input=json.dumps({str(path): text for path, text in changed.items()}),
            cwd=ROOT,
            env=os.environ | _VARIABLES | {"REPL_MUTATED_LANE": lane},
            stdout=subprocess.PIPE,
            stderr=None if is_search else subprocess.PIPE,
            text=True,
            timeout=None if is_search else TIMEOUT_S,
            check=False,
        )


def run_unit_tests(mutant: Mutant, *tests: str) -> Kill:
    # pytest keeps the assertions of its test modules under -O, with a warning.
    options = ("-xq", "--noconftest", "-p", "no:cacheprovider", "-W", "ignore")
    done = start(mutant, "pytest", "-p", "pytest_timeout", *options, *tests)
    failed = [line for line in done.stdout.splitlines() if line.startswith("FAILED")]
    if done.returncode != len(failed) or "never loaded" in done.stderr:
        raise RuntimeError(f"{mutant.name}: the tests did not run:\n{done.stdout}{done.stderr}")
    return Kill(UNIT_TEST, failed[0]) if failed else Kill()


def _run(mutant: Mutant, *command: str) -> Kill:
    done = start(mutant, *command, "--json")
    if done.returncode not in (0, 1) or not done.stdout.strip() or "never loaded" in done.stderr:
        raise RuntimeError(f"{mutant.name}: the simulator did not run:\n{done.stderr}")
    failures = json.loads(done.stdout.splitlines()[-1])["failures"]
    return Kill.of(failures[0]["rule"], failures[0]["failure"]) if failures else Kill()
