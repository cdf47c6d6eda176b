"""When a disk counts as corrupting. The scripts `corruption-*` show what follows from that."""

from dataclasses import replace
from pathlib import Path

import pytest

from repl.core.fitness import corruption
from repl.core.model.fitness import FitnessReport
from tests.sim.geometry import Geometry, applied
from tests.sim.script import Script

ENGINE = ("engine alpha beta", "start alpha beta", "expect ready", "expect alpha role primary")


@pytest.fixture
def script(monkeypatch):
    monkeypatch.setattr(corruption, "WINDOW_S", 10.0)
    with applied(Geometry()):
        started = Script(Path("inline"))
        started.play("watch 3s")
        yield started


@pytest.mark.parametrize(("pause", "named"), [("8s", "alpha"), ("12s", "none")])
def test_only_the_heals_within_the_window_count(script, pause, named):
    script.play(*ENGINE, "heal alpha 200", f"run {pause}", "heal alpha 200", "run 1s")
    script.play(f"expect alpha names {named}")


def test_the_finding_outlasts_the_window(script):
    script.play(*ENGINE, "heal alpha 256", "run 30s", "expect beta names alpha")


def test_a_restart_ends_the_finding(script):
    script.play(*ENGINE, "heal alpha 256", "expect beta role primary", "stop alpha", "start alpha")
    script.play("expect ready", "expect beta names none", "expect alpha names none")


def test_the_role_does_not_go_to_a_release_that_checks_no_reads(script, monkeypatch):
    to_json = FitnessReport.to_json
    monkeypatch.setattr(
        FitnessReport, "to_json", lambda report: to_json(replace(report, corrupts_data=None))
    )
    script.play(*ENGINE, "heal alpha 256", "run 15s", "expect alpha names alpha")
    script.play("expect alpha role primary")


def test_the_role_waits_until_the_peer_has_no_ailment(script):
    script.play(*ENGINE, "sick beta service", "run 2s", "heal alpha 256", "run 15s")
    script.play("expect alpha role primary", "well beta", "expect beta role primary")


@pytest.mark.parametrize(("healed_blocks", "said"), [(255, "said"), (256, "not said")])
def test_a_slow_peer_is_not_left_behind_by_a_corrupting_disk(script, healed_blocks, said):
    script.play("start alpha beta", "expect alpha phase established", "alpha promote")
    script.play("expect granted", f"heal alpha {healed_blocks}", "run 20s", "sick beta slow")
    script.play("run 40s", f"expect {said} PEER_LEFT_BEHIND")
