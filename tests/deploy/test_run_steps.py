"""`make test` runs its steps one after the other, until somebody interrupts it."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

RUN_STEPS = Path(__file__).parents[2] / "deploy/setup/run-steps.sh"


def test_a_failed_step_stops_no_other_and_is_named_at_the_end() -> None:
    command = [str(RUN_STEPS), "all", "first", "false", "second", "echo went on"]
    run = subprocess.run(command, capture_output=True, text=True, check=False)
    assert run.returncode == 1
    assert "went on" in run.stdout
    assert run.stdout.splitlines()[-1].startswith("all: FAILED (first)")


def test_the_output_and_the_failure_of_a_step_beside_the_others_count() -> None:
    steps = ["beside: build", "echo built; false", "other", "echo went on"]
    run = subprocess.run([RUN_STEPS, "all", *steps], capture_output=True, text=True, check=False)
    lines = run.stdout.splitlines()
    assert {"built", "went on"} <= {*lines}
    assert lines[-1].startswith("all: FAILED (build)")


def test_ctrl_c_takes_no_further_step() -> None:
    # As pytest does: it ends in order, with a status of its own.
    first = "trap 'exit 2' INT; echo ready; sleep 20 & wait"
    # A shell cannot catch what was ignored when it began, as it is in a job in the background.
    as_in_a_terminal = ["env", "--default-signal=INT"]
    command = [*as_in_a_terminal, str(RUN_STEPS), "all", "first", first, "second", "echo went on"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, process_group=0) as run:
        assert run.stdout is not None
        while run.stdout.readline().strip() != "ready":
            pass
        os.killpg(run.pid, signal.SIGINT)
        output = run.stdout.read()
    assert run.returncode == 130
    assert "went on" not in output
