"""The results of one step of a run, as one line of JSON for each test that has ended."""

import contextlib
import json
from collections import defaultdict


def name_of(node_id):
    return node_id.removeprefix("tests/")


def _last_results(path):
    last = {}
    for line in path.read_text().splitlines() if path.exists() else ():
        with contextlib.suppress(ValueError):  # a killed run can leave half a line
            name, has_passed, duration_s = json.loads(line)
            last[name] = duration_s if has_passed else None
    return last


def passed_in(path):
    """Return the duration of each test whose last run passed. A missing file has none."""
    return {name: took_s for name, took_s in _last_results(path).items() if took_s is not None}


def failed_in(path):
    return {name for name, took_s in _last_results(path).items() if took_s is None}


class Journal:
    """A pytest plugin that appends to the file. A test passes only with its set-up and teardown."""

    def __init__(self, path):
        path.parent.mkdir(parents=True, exist_ok=True)
        self._path = path
        self._reports = defaultdict(list)
        self._ended, self._spoiled_files = [], set()

    def pytest_runtest_logreport(self, report):
        self._reports[report.nodeid].append(report)
        if report.when == "teardown":
            reports = self._reports.pop(report.nodeid)
            phases = [each.when for each in reports if each.passed]
            has_passed = phases == ["setup", "call", "teardown"]
            duration_s = round(sum(each.duration for each in reports), 3)
            self._ended.append(report.nodeid)
            self._append(report.nodeid, has_passed, duration_s)
            if report.failed:
                self._spoiled_files.add(report.nodeid.partition("::")[0])

    def pytest_sessionfinish(self):
        """A fixture that several tests share fails only the last, although any may be the cause."""
        for node_id in self._ended:
            if node_id.partition("::")[0] in self._spoiled_files:
                self._append(node_id, False, 0)

    def _append(self, node_id, has_passed, duration_s):
        with self._path.open("a") as file:
            print(json.dumps([name_of(node_id), has_passed, duration_s]), file=file)
