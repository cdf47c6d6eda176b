"""Shuffled rounds: each has every contender once, and a sample stays with its contender."""

from statistics import median

import pytest

from bench import fio, rounds
from bench.fio import MIB
from bench.operations import holders
from bench.operations.figure import row
from tests.support.small_disk import needs_loop


def test_each_round_has_every_contender_once_and_each_goes_first():
    keys = rounds.order("abc", 200)
    each_round = [keys[start : start + 3] for start in range(0, len(keys), 3)]
    assert len(each_round) == 200
    assert all(sorted(each) == ["a", "b", "c"] for each in each_round)
    assert len(set(map(tuple, each_round))) == 6


def test_samples_go_to_their_contenders_in_order():
    assert rounds.by_contender(list("abbaab"), list(range(6))) == {"a": [0, 3, 4], "b": [1, 2, 5]}


def test_a_request_counts_only_if_it_began_and_ended_in_one_turn():
    ended_and_took_ms = [(90, 1), (101, 20), (110, 2), (150, 3), (201, 52), (210, 4), (300, 1)]
    log = [f"{ended}, {took * 1_000_000}, 1, 4096, 0\n" for ended, took in ended_and_took_ms]
    assert rounds.latencies_by_turn(log, [(100, 150), (200, 250)]) == [[2000, 3000], [4000]]


@needs_loop
@pytest.mark.slow
@pytest.mark.skipif(bool(fio.missing()), reason="needs fio")
def test_each_holder_is_judged_by_its_worst_row(tmp_path, monkeypatch):
    for name, value in (("SIZE_BYTES", 32 * MIB), ("ROUNDS", 5), ("SAMPLE_S", 0.2)):
        monkeypatch.setattr(holders, name, value)
    figures = holders.measure(tmp_path)
    print(*map(row, figures), sep="\n")
    for *rows, worst in (figures[:8], figures[8:]):
        assert worst.at_least
        assert 0 < median(worst.samples) == min(median(each.samples) for each in rows)
