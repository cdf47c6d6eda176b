"""The states that leave the lane, at a tiny scale, with this tree as both versions."""

import subprocess
import sys

import pytest

from bench import fio
from bench.fio import MIB
from bench.operations import volumes
from bench.operations.figure import table
from bench.states import first_writes, settings
from bench.states.__main__ import STATES
from bench.states.comparison import NEW, OLD, Comparison, compared
from tests.support.daemon import ROOT

#: How many figures of each state have a target.
TARGETS = {
    "resync": 3,
    "move": 3,
    "region": 3,
    "snapshot": 3,
    "writeback": 7,
    "no-io-uring": 7,
    "any": 14,
    "standalone": 7,
    "volumes": 4,
}


def test_figure_is_the_new_version_over_the_old_one_in_each_round():
    figure = compared("A load", {OLD: [1000, 200, 400], NEW: [500, 180, 300]}, at_least=0.8)
    line = "| A load | ≥ 0.8 | 0.75 | 0.5 – 0.9 | **no** | 300/s ÷ 400/s |"
    assert table([figure]).splitlines()[-1] == line


def test_launcher_forbids_io_uring():
    probe = "from nbdserver.disk.ring import open_ring; print(open_ring(0, False)[1])"
    command = [*settings.NO_IO_URING, sys.executable, "-c", probe]
    assert "Operation not permitted" in subprocess.check_output(command, cwd=ROOT, text=True)


@pytest.mark.slow
@pytest.mark.skipif(bool(fio.missing()), reason="needs fio")
@pytest.mark.parametrize("state", STATES)
def test_every_target_of_a_state_gets_a_sample(state, tmp_path, monkeypatch):
    monkeypatch.setattr(settings, "WARM_UP_S", 0.1)
    monkeypatch.setattr(
        first_writes, "REGION_WRITES", dict.fromkeys(first_writes.REGION_WRITES, 64)
    )
    for name, value in (("VOLUMES", 3), ("SETTLED_S", 0), ("IDLE_S", 3)):
        monkeypatch.setattr(volumes, name, value)
    size_bytes = 512 * MIB if state == "move" else 256 * MIB
    figures = STATES[state](Comparison({OLD: ROOT, NEW: ROOT}, tmp_path, 1, size_bytes))
    judged = [figure for figure in figures if figure.at_least or figure.at_most]
    assert [figure.samples[0] > 0 for figure in judged] == [True] * TARGETS[state]
