"""The volumes of a real cluster beside a plain pair, at a tiny scale."""

import pytest

from bench import fio
from bench.fio import MIB
from bench.operations import deployed
from bench.operations.figure import table

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(fio.missing()), reason="needs fio")]


def test_every_load_gets_its_ratios_and_each_nodes_share(tmp_path):
    figures = deployed.measure(tmp_path, 32 * MIB, round_count=1, sample_s=0.2)
    print(table(figures))
    ratios = [figure for figure in figures if figure.at_least == deployed.WRITES_MIN]
    assert [figure.samples[0] > 0 for figure in ratios] == [True] * 3
    shares = [figure for figure in figures if figure.at_least == deployed.LANE_PERCENT_MIN]
    assert len(shares) == 3 * (2 + 3) + 2
