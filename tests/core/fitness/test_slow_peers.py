"""When a primary keeps a slow peer because a client's read has met a mismatch."""

from pathlib import Path

import pytest

from tests.sim.geometry import Geometry, applied
from tests.sim.script import Script


@pytest.fixture
def script():
    with applied(Geometry()):
        started = Script(Path("inline"))
        started.play("watch 3s", "start alpha beta", "expect alpha phase established")
        started.play("alpha promote", "expect granted", "run 20s")
        yield started


def reads_of_alpha(script):
    return script.world.nodes["alpha"].core.verification.state.reads


@pytest.mark.parametrize("count", ["open_checks", "unhealed_blocks"])
def test_a_slow_peer_is_not_left_behind_beside_a_mismatch(script, count):
    setattr(reads_of_alpha(script), count, 1)
    script.play("sick beta slow", "run 40s", "expect not said PEER_LEFT_BEHIND")


def test_a_peer_whose_disk_hangs_is_left_behind_all_the_same(script):
    reads_of_alpha(script).open_checks = 1
    script.world.nodes["beta"].health.delay_s = 1000.0
    script.play("run 90s", "expect said PEER_LEFT_BEHIND")


def test_a_peer_that_keeps_answering_checks_does_not_count_as_hung(script):
    alpha = script.world.nodes["alpha"].core
    reads_of_alpha(script).open_checks = 1
    script.world.nodes["beta"].health.delay_s = 1000.0
    for _ in range(9):
        alpha.verification.state.answered_s["beta"] = alpha.state.now
        script.play("run 10s")
    script.play("expect not said PEER_LEFT_BEHIND")
