"""The results of one step of a run, as one line of JSON for each test that has ended."""

import contextlib
import json
from collections import defaultdict


def name_of(node_id):
    return node_id.removeprefix("tests/")


def passed_in(path):
    """Return the duration of each test whose last run passed. A missing file has none."""
    last = {}
    for line in path.read_text().splitlines() if path.exists() else ():
        with contextlib.suppress(ValueError):  # a killed run can leave half a line
            name, has_passed, duration_s = json.loads(line)
            last[name] = duration_s if has_passed else None
    return {name: duration_s for name, duration_s in last.items() if duration_s is not None}


class Journal:
    """A pytest plugin that appends to the file. A test passes only with its set-up and teardown."""

    def __init__(self, path):
        path.parent.mkdir(parents=True, exist_ok=True)
        self._path = path
        self._reports = defaultdict(list)

    def pytest_runtest_logreport(self, report):
        self._reports[report.nodeid].append(report)
        if report.when == "teardown":
            reports = self._reports.pop(report.nodeid)
            phases = [each.when for each in reports if each.passed]
            has_passed = phases == ["setup", "call", "teardown"]
            duration_s = round(sum(each.duration for each in reports), 3)
            with self._path.open("a") as file:
                print(json.dumps([name_of(report.nodeid), has_passed, duration_s]), file=file)
