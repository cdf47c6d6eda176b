"""How the status shows a volume that two nodes hold."""

import time

from repl.api.status import read_volume
from repl.health.features.serving import MIGRATION_S_MAX, holder_line
from repl.health.finding import Level
from repl.health.health import judge_volume
from tests.cli import recorded


def held_for(seconds, **fields):
    second = {"node": "delta", "number": 2, "since_s": int(time.time() - seconds)}
    first = {"node": "gamma", "number": 1}
    return read_volume(recorded.volume(holder=first, second_holder=second, **fields))


def test_a_running_migration_is_healthy():
    assert judge_volume(held_for(60)).level is Level.OK


def test_a_second_holder_that_is_left_behind_is_a_finding():
    finding = judge_volume(held_for(2 * MIGRATION_S_MAX))
    assert (finding.level, finding.cause) == (Level.DEGRADED, "two-holders")
    assert "gamma and delta" in finding.sentence
    assert "replctl detach r0" in str(finding.advice)


def test_the_status_says_which_of_the_two_is_not_connected():
    line = holder_line(held_for(60, client_names=["holder gamma"]))
    assert line == "attached on gamma; for a migration also on delta, which is not connected"
