"""The figures of snapshots, at a tiny scale."""

import pytest

from bench import fio
from bench.fio import MIB
from bench.operations import snapshots
from bench.operations.figure import row
from bench.processes import ContenderBroke
from tests.support.small_disk import needs_loop

pytestmark = [
    pytest.mark.slow,
    needs_loop,
    pytest.mark.skipif(bool(fio.missing()), reason="needs fio"),
]

TINY = snapshots.Scale(
    32 * MIB,
    stream_bytes=8 * MIB,
    random_writes=256,
    commits=64,
    many_snapshots=3,
    rounds_s=0,
    pauses=1,
)


def test_every_figure_gets_a_sample_and_its_target(tmp_path):
    figures = snapshots.measure(tmp_path, TINY)
    print(*map(row, figures), sep="\n")
    assert all(min(figure.samples) > 0 for figure in figures)
    targets = [figure.at_least or figure.at_most for figure in figures]
    assert all(targets.count(must) == 2 for must, _ in snapshots.FIRST_TARGETS.values())
    assert targets.count(snapshots.OTHERS_MIN) == 8
    assert targets.count(snapshots.PAUSE_MS_MAX) == 2
    assert targets.count(snapshots.MEMORY_GROWTH_MAX) == 1


def test_no_figure_comes_of_a_volume_whose_snapshot_is_missing(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshots, "_create", lambda _pair, _number: None)
    with pytest.raises(ContenderBroke):
        snapshots.measure(tmp_path, TINY)
