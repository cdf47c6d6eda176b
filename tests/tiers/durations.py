"""The recorded durations. `python -m tests.tiers.durations FOLDER` updates them from journals."""

import json
import sys
from pathlib import Path

from tests.tiers.journal import passed_in
from tests.tiers.rules import QUICK_S

FILE = Path(__file__).with_suffix(".json")
TESTS = FILE.parents[1]
#: A smaller change is noise, and would only move tests to and fro.
CHANGE_FACTOR = 1.5


def recorded():
    """Return the seconds of each test that takes at least `QUICK_S`."""
    return json.loads(FILE.read_text())


def exists(name):
    """Return whether a name, or its beginning, leads to a folder, file or function."""
    path, *inside = name.partition("[")[0].split("::")
    return (TESTS / path).exists() and (not inside or inside[-1] in (TESTS / path).read_text())


def updated(known, measured):
    """Return the durations to record."""
    changed = {
        name: round(seconds, 1)
        for name, seconds in measured.items()
        if not seconds / CHANGE_FACTOR <= known.get(name, 0) <= seconds * CHANGE_FACTOR
    }
    both = sorted((known | changed).items())
    return {name: seconds for name, seconds in both if seconds >= QUICK_S and exists(name)}


if __name__ == "__main__":
    measured = {}
    for journal in sorted(Path(sys.argv[1]).rglob("*.jsonl"), key=lambda it: it.stat().st_mtime):
        measured |= passed_in(journal)
    FILE.write_text(json.dumps(updated(recorded(), measured), indent=0) + "\n")
    print(f"{FILE.name}: updated from {len(measured)} results")
