"""Running the simulator on a copy of the product with one deliberate bug in it.

The copy lives in a temporary folder; the simulator runs on it in a process of its own with
assertions switched off (`python -O`), so that only the checkers can find the bug. In production the
assertions stay on: nothing starts `repld` with -O.

    python -m tests.sim.mutants.hunt [NAME…]      hunt these, or all, and print the table
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from repl.vocabulary.errors import Refused
from tests.sim import failover
from tests.sim.mutants.catalogue import MUTANTS, PACKAGES, SEEDS_MAX, Mutant
from tests.sim.violation import Rule

ROOT = Path(__file__).resolve().parents[3]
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


def hunt(mutant: Mutant, seeds: int = SEEDS_MAX) -> Kill:
    """Run the mutant's script, or seeds until one fails, on the mutated product."""
    first_seed = mutant.first_seed or (failover.FIRST_SEED if mutant.needs_engine else FIRST_SEED)
    command = ["tests.sim", "--seeds", f"{first_seed}..{first_seed + seeds - 1}"]
    if mutant.script:
        command = ["tests.sim.script", str(ROOT / "tests/scripts" / f"{mutant.script}.txt")]
    with tempfile.TemporaryDirectory(prefix="repl-mutant-") as folder:
        for package in PACKAGES:
            shutil.copytree(ROOT / package, Path(folder, package), ignore=_caches)
        path, text = mutant.apply(Path(folder))
        path.write_text(text)
        done = subprocess.run(
            [sys.executable, "-O", "-m", *command, "--json"],
            cwd=folder,
            env=os.environ | {"PYTHONPATH": f"{folder}:{ROOT}", "PYTHONDONTWRITEBYTECODE": "1"},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        if done.returncode not in (0, 1) or not done.stdout.strip():
            raise RuntimeError(f"{mutant.name}: the simulator did not run:\n{done.stderr}")
        found = json.loads(done.stdout.splitlines()[-1])
        if not found["product"].startswith(folder):
            raise RuntimeError(f"{mutant.name}: {found['product']} is not the mutated product")
    if not found["failures"]:
        return Kill("", "", found["seeds"])
    first = found["failures"][0]
    rule, failure = first["rule"], first["failure"]
    if rule == Refused.__name__ and any(place in failure for place in _READING):
        # The simulator reads the record of a stopped node as a start of that node would.
        rule = Rule.METADATA.value
    return Kill(rule, failure, 0 if mutant.script else first["seed"] - first_seed + 1)


def _caches(_folder: str, names: list[str]) -> set[str]:
    """What is made from the sources: a compiled module would hide the bug in its source."""
    return {name for name in names if name == "__pycache__" or name.endswith(".so")}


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
        expected = kill.rule in {rule.value for rule in mutant.killed_by}
        away += not expected
        where = f"in {mutant.script}" if mutant.script else f"after {kill.seeds} seeds"
        verdict = f"{kill.rule} {where}" if kill.rule else "got away"
        print(f"{'' if expected else '!! '}{mutant.name}: {verdict}", flush=True)
        if not expected and kill.failure:
            print(f"     {kill.failure[:300]}", flush=True)
    return away


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
