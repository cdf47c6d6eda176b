"""`replctl status --verbose` shows the lane, and the plain status stays silent about it."""

import pytest

from repl.api.schema import LaneStatus, conform
from repl.health.lane import REASONS, lines
from tests.cli import recorded
from tests.cli.conftest import labelled

LOW = {"state": "on", "recent_share": 0.125, "recent_reason": "size"}
HIGH = {"state": "on", "recent_share": 0.99999, "recent_reason": "pin"}
UNAVAILABLE = {"state": "unavailable", "why_unavailable": "writeback"}
OFF = LOW | {"state": "off"}


def status_with(lane):
    return recorded.status(recorded.volume(lane=lane))


@pytest.mark.parametrize(
    ("lane", "shown"),
    [
        (LOW, ["12.5 %", "size"]),
        (HIGH, ["99.9 %", "pin"]),
        ({"state": "on", "recent_share": 1.0}, ["all"]),
        ({"state": "on"}, ["no requests"]),
        (OFF, ["off"]),
        (UNAVAILABLE, ["unavailable", "writeback"]),
    ],
)
def test_verbose_shows_the_share_and_the_reason(daemon, replctl, lane, shown):
    daemon.serve_status(status_with(lane))
    text = replctl("status", "-v").out.partition("   Lane ")[2]
    assert all(each in " ".join(text.split()) for each in shown), text


@pytest.mark.parametrize("lane", [LOW, UNAVAILABLE, OFF])
def test_the_lane_changes_neither_the_verdict_nor_the_plain_status(daemon, replctl, lane):
    daemon.serve_status(recorded.status(recorded.volume()))
    without = replctl("status", "--check")
    daemon.serve_status(status_with(lane))
    assert replctl("status", "--check") == without


def test_a_daemon_without_a_lane_gets_no_line(daemon, replctl):
    daemon.serve_status(recorded.status(recorded.volume()))
    assert "Lane" not in labelled(replctl("status", "-v").out)


def text_of(lane):
    return " ".join(text for _label, text in lines(conform(LaneStatus, lane)))


@pytest.mark.parametrize(
    ("lane", "code"), [(LOW, "size"), (HIGH, "pin"), (UNAVAILABLE, "writeback")]
)
def test_a_reason_is_given_in_words(lane, code):
    assert REASONS[code].cause in text_of(lane)


@pytest.mark.parametrize(("lane", "is_advised"), [(LOW, True), (HIGH, False)])
def test_advice_is_given_only_if_the_reason_costs_speed(lane, is_advised):
    assert (REASONS[lane["recent_reason"]].advice in text_of(lane)) is is_advised


def test_a_reason_of_a_later_release_is_shown_by_its_code():
    assert "of_a_later_release" in text_of(LOW | {"recent_reason": "of_a_later_release"})
