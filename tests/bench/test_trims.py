"""The figures of a trim beside a snapshot, at a tiny scale."""

import pytest

from bench import fio
from bench.fio import MIB
from bench.operations import trims
from bench.processes import ContenderBroke

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(fio.missing()), reason="needs fio")]


def test_every_figure_gets_a_sample_and_its_target(tmp_path):
    figures = trims.measure(tmp_path, 80 * MIB, idle_s=0.1)
    assert all(min(figure.samples) > 0 for figure in figures)
    assert [figure.at_most for figure in figures].count(trims.WAIT_MS_MAX) == len(trims.KINDS)


def test_no_figure_comes_of_a_trim_that_saved_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(trims, "_trim", lambda _pair, _trim_bytes: None)
    with pytest.raises(ContenderBroke):
        trims.measure(tmp_path, 80 * MIB, idle_s=0.1)
