"""No single failed system call of a worker's start or of its snapshot jobs costs anything."""

import json
import subprocess
import sys

import pytest

from tests.support.daemon import ROOT
from tests.support.patience import PATIENCE

ERRORS = ("EMFILE", "ENOMEM", "EACCES")
PARTS = 12


@pytest.mark.parametrize(
    ("error", "part"),
    [
        pytest.param(error, part, marks=() if part == 4 * number else pytest.mark.slow)
        for number, error in enumerate(ERRORS)
        for part in range(PARTS)
    ],
)
def test_everything_is_whole_after_a_call_has_met_a_shortage(tmp_path, error, part):
    arguments = map(str, (tmp_path, error, part, PARTS))
    command = [sys.executable, "-m", "tests.e2e.snapshots.failed_calls", *arguments]
    ran = subprocess.run(
        command, cwd=ROOT, stdout=subprocess.PIPE, check=True, timeout=200 * PATIENCE
    )
    outcome = json.loads(ran.stdout)
    assert outcome["faults"] == []
    # The calls of a few timers do not come in every trial.
    assert outcome["struck"] > outcome["trials"] // 2
