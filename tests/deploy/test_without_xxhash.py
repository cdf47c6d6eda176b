"""A lane that was compiled without xxhash.h leaves checked reads to Python."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from repl.lane import _native
from tests.sim.mutants import native
from tests.support.daemon import ROOT

HEALS = (
    "tests/node/worker/datapath/lane/test_checked_reads.py"
    "::test_python_heals_the_mismatch_that_the_lane_meets"
)


def test_the_lane_of_the_tests_has_the_hashes() -> None:
    assert _native.HAS_XXHASH, "run: make setup"


@pytest.mark.slow
def test_without_the_header_a_read_is_still_checked_and_healed(tmp_path: Path) -> None:
    module = native.build({}, tmp_path, "-DLANE_WITHOUT_XXHASH")
    done = subprocess.run(
        [sys.executable, "-m", "tests.sim.mutants.mutated", "pytest", "-q", "--noconftest", HEALS],
        input="{}",
        cwd=ROOT,
        env=os.environ | {"REPL_MUTATED_LANE": str(module)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert b"XXH3" not in module.read_bytes()
    assert "1 passed" in done.stdout, done.stdout + done.stderr
