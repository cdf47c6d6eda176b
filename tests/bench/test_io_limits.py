"""The figures of the I/O limits, at a tiny scale."""

import pytest

from bench import fio
from bench.operations import io_limits
from bench.operations.figure import Figure, row


@pytest.mark.slow
@pytest.mark.skipif(bool(fio.missing()), reason="needs fio")
def test_every_case_gets_a_sample(tmp_path):
    figures = io_limits.measure(tmp_path, round_count=1, sample_s=0.3)
    assert len(figures) == len(io_limits.CASES)
    assert all(min(figure.samples) > 0 for figure in figures)


@pytest.mark.parametrize(("sample", "word"), [(0.8, "**no**"), (1.0, "yes"), (1.2, "**no**")])
def test_a_target_with_two_bounds_is_missed_on_either_side(sample, word):
    assert row(Figure("rate", [sample], at_least=0.9, at_most=1.1))[-1] == word
