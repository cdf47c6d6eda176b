"""An installation without any C module, as on a machine without a compiler."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.daemon import ROOT

SAY_TRACE = """
from repl.system import build
from tests.sim.scenario import run_seed
outcome = run_seed(1, (), verbose=True)
print(build.kind(), outcome.acked_writes, outcome.turns, outcome.failure, *outcome.log, sep="\\n")
"""
#: What reaches the Python versions of the C functions: the ring, sockets, frames and real daemons.
REPEATED = (
    "tests/nbdserver/disk/test_ring.py",
    "tests/link/test_framed_socket.py",
    "tests/e2e/replication/test_crashes.py::test_primary_killed_and_back_resumes_by_itself",
    "tests/e2e/replication/test_first_sync.py"
    "::test_fresh_pair_needs_no_resync_and_mirrors_every_acknowledged_write",
)


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the packages and the tests, without the C modules and their build script."""
    folder = tmp_path_factory.mktemp("interpreted")
    for name in ("repl", "nbdserver", "tests"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("*.so"))
    shutil.copy(ROOT / "pyproject.toml", folder)
    return folder


def python(folder: Path, *arguments: str) -> str:
    """Return the output of an interpreter that has its modules from the folder."""
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_simulator_leaves_the_same_trace_as_with_the_c_modules(tree: Path) -> None:
    build, *trace = python(tree, "-c", SAY_TRACE).splitlines()
    usual_build, *usual_trace = python(ROOT, "-c", SAY_TRACE).splitlines()
    assert (build, usual_build) == ("interpreted", "compiled")
    assert len(trace) > 100
    assert trace == usual_trace


@pytest.mark.parametrize("test", REPEATED)
def test_a_test_of_the_data_path_passes(tree: Path, test: str) -> None:
    # In the shared folder, runs that end together would warn of each other's clean-up.
    options = ["-q", "-p", "no:cacheprovider", f"--basetemp={tree / 'tmp'}"]
    assert " passed" in python(tree, "-m", "pytest", *options, test)
