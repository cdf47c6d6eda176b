"""The rates of three replicas beside two, at a tiny scale."""

import pytest

from bench import fio
from bench.fio import MIB
from bench.operations import three_replicas

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(fio.missing()), reason="needs fio")]


def test_every_load_gets_a_sample_and_its_target(tmp_path):
    figures = three_replicas.measure(tmp_path, 16 * MIB, round_count=1, sample_s=0.2)
    assert all(min(figure.samples) > 0 for figure in figures)
    targets = [figure.at_least for figure in figures]
    assert targets.count(three_replicas.WRITES_MIN) == 8
    assert targets.count(three_replicas.READS_MIN) == 3
