"""The figures of digests, at a tiny scale."""

from dataclasses import replace

import pytest

from bench import fio
from bench.cells import MIB, Stage
from bench.operations import coverage, digests, verify
from bench.operations.figure import row

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(fio.missing()), reason="needs fio")]


def test_each_row_and_the_memory_get_a_ratio(tmp_path):
    rows = [r for r in digests.SUITE.rows if r.key in ("disk-flush", "poured-write-1m")]
    suite = replace(digests.SUITE, rows=tuple(rows), repetitions=1, runtime_s=1)
    figures = digests.measure(tmp_path, suite, dict.fromkeys(Stage, 32 * MIB), (8 * MIB, 32 * MIB))
    print(*map(row, figures), sep="\n")
    assert [figure.at_least for figure in figures] == [digests.SPEED_MIN] * 2 + [None] * 2
    assert all(min(figure.samples) > 0 for figure in figures)


def test_each_node_gets_a_ratio_of_its_coverage(tmp_path):
    shares, ratios = coverage.measure(tmp_path, 8 * MIB, runtime_s=1.0)
    assert len(shares.samples) == len(ratios.samples) == 2
    assert ratios.at_least == coverage.RATIO_MIN


def test_verifies_are_measured_and_their_digests_are_small(tmp_path, monkeypatch):
    for name, value in (("SIZE_BYTES", 128 * MIB), ("ROUNDS", 1), ("WORKLOADS", {})):
        monkeypatch.setattr(verify, name, value)
    figures = verify.measure(tmp_path)
    print(*map(row, figures), sep="\n")
    (space,) = (figure for figure in figures if figure.at_most)
    assert 0 < space.samples[0] < space.at_most
