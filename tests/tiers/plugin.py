"""The pytest plugin that marks each test with its tier.

It provides `--part`, `--journal` and `--slice`.
"""

import argparse
import contextlib
import fcntl
import gc
import itertools
import os
import re
import shutil
import subprocess
import tempfile
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.support.patience import PATIENCE
from tests.tiers import durations, rules
from tests.tiers.journal import Journal, failed_in, name_of, passed_in

#: A test's timeout only ends a hang. It allows for a machine that is this much slower.
BUSY_FACTOR = 50
SLOW_TIMEOUT_FACTOR = 3
#: What the first process tells xdist's workers: earlier results, a folder for locks, the slice.
SHARED = pytest.StashKey[dict]()


def parse_part(text):
    """Return the two numbers of `2/6`. Raises argparse.ArgumentTypeError."""
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if match is None or not 1 <= int(match[1]) <= int(match[2]):
        raise argparse.ArgumentTypeError(f"{text!r} is no part like 2/6")
    return int(match[1]), int(match[2])


def parse_slice(text):
    """Return the number of a slice. Raises argparse.ArgumentTypeError."""
    if not text.isdecimal() or not 1 <= int(text) <= rules.SLICES:
        raise argparse.ArgumentTypeError(f"{text!r} is no slice from 1 to {rules.SLICES}")
    return int(text)


def _commit(folder):
    """Return the hash of the commit that is checked out, or 0 outside a repository."""
    command = ["git", "rev-parse", "--verify", "HEAD"]
    try:
        return subprocess.check_output(command, cwd=folder, text=True, stderr=subprocess.DEVNULL)
    except (OSError, subprocess.CalledProcessError):
        return "0"


def pytest_addoption(parser):
    parser.addoption(
        "--slice", type=parse_slice, help="the mutants of tier_ci; by default the commit decides"
    )
    parser.addoption("--part", type=parse_part, metavar="2/6", help="run this share of the tests")
    parser.addoption(
        "--journal", type=Path, help="record results here, and leave out what it shows as passed"
    )


def pytest_configure(config):
    for tier in rules.TIERS:
        config.addinivalue_line("markers", f"tier_{tier}: set by tests/tiers/rules.py")
    config.addinivalue_line("markers", "alone: set by tests/tiers/rules.py")
    config.addinivalue_line("markers", "rotating: set by tests/tiers/rules.py")
    if hasattr(config, "workerinput"):
        config.stash[SHARED] = config.workerinput["tiers"]
        return
    journal, locks = config.option.journal, tempfile.mkdtemp(prefix="repl-cores-")
    config.add_cleanup(lambda: shutil.rmtree(locks))
    passed = (
        {n for n in passed_in(journal) if not n.startswith(rules.NEVER_RESUMED)}
        if journal
        else set()
    )
    failed = failed_in(journal) if journal else set()
    config.stash[SHARED] = {"passed": passed, "failed": failed, "locks": locks}
    config.stash[SHARED]["is_by_file"] = config.getoption("dist", "") == "loadfile"
    of_commit = rules.slice_of_commit(_commit(config.rootpath))
    config.stash[SHARED]["slice"] = config.option.slice or of_commit
    if journal:
        config.pluginmanager.register(Journal(journal))


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node):
    node.workerinput["tiers"] = node.config.stash[SHARED]


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the collector away from the many objects that last for the whole run."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_ignore_collect(collection_path, config):
    """Spare each worker of `make test` the import of the files that have no test for it."""
    if config.option.markexpr != f"tier_{rules.QUICK}" or collection_path.suffix != ".py":
        return None  # the other plugins decide
    path = name_of(os.path.relpath(collection_path, config.rootpath))
    return None if rules.may_have_quick_tests(path) else True


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    recorded, expected_s = durations.recorded(), {}
    slices = rules.slices([name_of(item.nodeid) for item in items], recorded)
    for item in items:
        name, is_slow = name_of(item.nodeid), bool(item.get_closest_marker("slow"))
        tier = rules.tier_of(name, is_slow, recorded.get(name, 0))
        expected_s[name] = recorded.get(name, rules.UNRECORDED_S[tier])
        item.add_marker(f"tier_{tier}")
        if name in slices:
            item.add_marker("rotating")
        if slices.get(name) == config.stash[SHARED]["slice"]:
            item.add_marker(f"tier_{rules.CI}")  # it stays in its own tier too
        if name.startswith(rules.ALONE):
            item.add_marker("alone")
        timeout_s = _timeout_s(item, is_slow, expected_s[name])
        item.add_marker(pytest.mark.timeout(PATIENCE * timeout_s), append=False)
    yield  # `-m` and `-k` select here
    number, count = config.option.part or (1, 1)
    names = [name_of(item.nodeid) for item in items]
    parts, shared = rules.divide(names, recorded, count), config.stash[SHARED]
    wanted = {name for name in names if parts[name] == number} - shared["passed"] | shared["failed"]
    config.hook.pytest_deselected(items=[it for it in items if name_of(it.nodeid) not in wanted])
    items[:] = [item for item in items if name_of(item.nodeid) in wanted]
    if shared["is_by_file"]:
        # The longest files begin first, so that no core idles at the end.
        files_s = Counter()
        for item in items:
            files_s[item.path] += expected_s[name_of(item.nodeid)]
        items.sort(key=lambda item: (-files_s[item.path], item.path))


def _timeout_s(item, is_slow, expected_s):
    if own := item.get_closest_marker("timeout"):
        return own.args[0]
    usual_s = float(item.config.getoption("timeout") or item.config.getini("timeout") or 0)
    slow_s = SLOW_TIMEOUT_FACTOR * usual_s
    return slow_s if is_slow or BUSY_FACTOR * expected_s > usual_s else usual_s


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item):
    """Run at most one cluster to a core. The wait counts for neither duration nor timeout."""
    if not name_of(item.nodeid).startswith(rules.CLUSTERS):
        return (yield)
    with _own_core(Path(item.config.stash[SHARED]["locks"])):
        return (yield)


@contextlib.contextmanager
def _own_core(locks):
    for core in itertools.cycle(os.sched_getaffinity(0)):
        with (locks / str(core)).open("w") as lock:
            try:
                fcntl.lockf(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                time.sleep(0.1)
                continue
            yield
            return


def pytest_terminal_summary(terminalreporter, config):
    if config.option.markexpr == f"tier_{rules.CI}":
        number = config.stash[SHARED]["slice"]
        terminalreporter.write_line(
            f"mutants: slice {number} of {rules.SLICES}. To repeat it: make mutants SLICE={number}"
        )


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session):
    may_be_empty = session.config.option.part or session.config.stash[SHARED]["passed"]
    if may_be_empty and session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK
