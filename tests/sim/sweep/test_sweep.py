"""The loss of any one node, at any step of a planned operation, needs no operator."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.sim.mutants.hunt import ROOT
from tests.sim.sweep.operations import OPERATIONS
from tests.sim.sweep.stage import Operation
from tests.sim.violation import Rule


def _sweep(*words: str) -> subprocess.CompletedProcess[str]:
    # The sweep forks, which a process with pytest's threads must not.
    command = [sys.executable, "-m", "tests.sim.sweep", *words]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def _failures(*words: str) -> list[dict[str, str]]:
    done = _sweep("--json", *words)
    assert done.stdout, done.stderr
    return json.loads(done.stdout)["failures"]


@pytest.mark.timeout(600)
def test_a_sample_of_the_sweep_passes() -> None:
    done = _sweep("--sample", "0.02")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("operation", OPERATIONS, ids=lambda each: f"{each.name}-{each.replicas}")
def test_the_volume_serves_again_whichever_node_is_lost_at_whichever_step(
    operation: Operation,
) -> None:
    done = _sweep("--operation", operation.name, "--replicas", str(operation.replicas))
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("name", "replicas"), [("exchange", "3"), pytest.param("move", "2", marks=pytest.mark.slow)]
)
def test_the_sweep_finds_the_window_in_the_older_rules_and_can_replay_it(
    name: str, replicas: str
) -> None:
    case = ("--operation", name, "--replicas", replicas, "--victim", "primary", "--fault", "kill")
    (found,) = _failures(*case, "--older", "all", "--first")
    assert found["rule"] == Rule.LIVENESS.value
    words = found["replay"].removeprefix("python -m tests.sim.sweep ").removesuffix(" --trace")
    assert _failures(*words.split()) == [found]


def test_options_that_match_no_case_are_an_error() -> None:
    done = _sweep("--operation", "exchange", "--replicas", "2")
    assert done.returncode == 2, done.stdout
