"""Running the simulator on the product with one deliberate bug in it.

The simulator runs in a process of its own with assertions switched off (`python -O`), so that only
the checkers can find the bug. In production the assertions stay on: nothing starts `repld` with -O.

    python -m tests.sim.mutants.hunt [NAME…]      hunt these, or all, and print the table

A hunt first tries the seed that found the bug last time, and then its whole range. This command
writes those seeds to `found_at.json`. Run it when a change to the simulator has made hunts slow.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from repl.vocabulary.errors import Refused
from tests.sim import failover
from tests.sim.mutants.catalogue import MUTANTS, SEEDS_MAX, Mutant
from tests.sim.violation import Rule

ROOT = Path(__file__).resolve().parents[3]
FOUND_AT = Path(__file__).with_name("found_at.json")
#: Real time that one hunt may take, on a busy machine.
TIMEOUT_S = 1200
#: The first seed of every hunt: seeds of their own, so that no fixed one is made for a mutant.
FIRST_SEED = 700_000
#: The places where a record that no start would take is refused.
_READING = tuple(f"(at {path.name}:" for path in (ROOT / "repl/store/metadata").glob("*.py"))


@dataclass(frozen=True, slots=True)
class Kill:
    """How a mutant was found; `rule` is empty if it was not."""

    rule: str
    failure: str
    seeds: int
    seed: int | None = None


def hunt(mutant: Mutant, seeds: int = SEEDS_MAX) -> Kill:
    """Run the mutant's script, or seeds until one fails, on the mutated product."""
    if mutant.script:
        script = ROOT / "tests/scripts" / f"{mutant.script}.txt"
        return _run(mutant, "tests.sim.script", str(script))
    if mutant.case:
        return _run(mutant, "tests.sim.healing.cases", mutant.case)
    if (known := json.loads(FOUND_AT.read_text()).get(mutant.name)) is not None:
        kill = _run(mutant, "tests.sim", "--seeds", f"{known}..{known}")
        if is_expected(mutant, kill):
            return kill
    first = mutant.first_seed or (failover.FIRST_SEED if mutant.needs_engine else FIRST_SEED)
    return _run(mutant, "tests.sim", "--seeds", f"{first}..{first + seeds - 1}")


def is_expected(mutant: Mutant, kill: Kill) -> bool:
    """Whether one of the checkers that should find the mutant has found it."""
    return kill.rule in {rule.value for rule in mutant.killed_by}


def _run(mutant: Mutant, *command: str) -> Kill:
    path, text = mutant.apply(ROOT)
    done = subprocess.run(
        [sys.executable, "-O", "-m", "tests.sim.mutants.mutated", str(path), *command, "--json"],
        input=text,
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": ""},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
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
    return Kill(rule, failure, found["seeds"], first.get("seed"))


def _remember(mutant: Mutant, seed: int) -> None:
    known = json.loads(FOUND_AT.read_text()) | {mutant.name: seed}
    kept = {each.name: known[each.name] for each in MUTANTS if each.name in known}
    FOUND_AT.write_text(json.dumps(kept, indent=0) + "\n")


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
        if expected and kill.seed is not None:
            _remember(mutant, kill.seed)
        away += not expected
        played = mutant.script or mutant.case
        where = f"in {played}" if played else f"at seed {kill.seed}"
        verdict = f"{kill.rule} {where}" if kill.rule else "got away"
        print(f"{'' if expected else '!! '}{mutant.name}: {verdict}", flush=True)
        if not expected and kill.failure:
            print(f"     {kill.failure[:300]}", flush=True)
    return away


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
