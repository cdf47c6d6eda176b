"""The grace of a reload ends by a clock that cannot be set, and outlasts a restart."""

import pytest

from repl.node.supervisor import grace
from repl.node.supervisor.grace import Grace, Moment

HOUR_S = 3600
DAY_S = 24 * HOUR_S
BEGAN_S = 1_800_000_000
RUNNING = Grace(Moment(BEGAN_S, "first", 50), DAY_S)


@pytest.mark.parametrize(
    ("now", "left_s"),
    [
        (Moment(BEGAN_S + 9 * DAY_S, "first", 50 + HOUR_S), 23 * HOUR_S),
        (Moment(BEGAN_S, "first", 50 + DAY_S), 0),
        (Moment(BEGAN_S + 3 * HOUR_S, "second", HOUR_S), 21 * HOUR_S),
        (Moment(BEGAN_S + 9 * DAY_S, "second", 0), HOUR_S),
        (Moment(BEGAN_S - 9 * DAY_S, "second", DAY_S), 0),
    ],
)
def test_a_wrong_clock_neither_ends_it_at_once_nor_makes_it_endless(now, left_s):
    assert RUNNING.left_s(now) == left_s


def test_it_covers_only_what_existed_at_the_reload():
    now = Moment(BEGAN_S + 60, "first", 110)
    assert RUNNING.covers(BEGAN_S, now) and not RUNNING.covers(BEGAN_S + 1, now)


def test_a_second_reload_does_not_shorten_it(tmp_path):
    grace.begin(str(tmp_path), grace.WASTEBASKET, DAY_S)
    grace.begin(str(tmp_path), grace.WASTEBASKET, 1)
    assert grace.load(str(tmp_path), grace.WASTEBASKET).duration_s > HOUR_S


def test_a_damaged_file_counts_as_a_new_day_and_a_missing_one_as_none(tmp_path):
    assert not grace.load(str(tmp_path), grace.WASTEBASKET).covers(0, Moment.now())
    grace.begin(str(tmp_path), grace.WASTEBASKET, 0)
    (tmp_path / "grace" / "wastebasket.json").write_text("{")
    for _ in range(2):
        assert grace.load(str(tmp_path), grace.WASTEBASKET).covers(0, Moment.now())
