"""The status shows the lane's counts, and its share of the last minute of traffic."""

import pytest

from repl.api.placeholders import closed_volume
from repl.api.schema import LaneStatus, VolumeStatus, conform
from repl.core.model.lane import Decline
from repl.node.worker.datapath.lane.report import RECENT_S, LaneReport
from repl.node.worker.datapath.lane.share import LaneShare


class Scene:
    def __init__(self) -> None:
        self.share = LaneShare(Decline.ROLE)
        self.report = LaneReport(self.share)

    def at(self, now_s: float, carried: int = 0, **declined: int) -> LaneStatus:
        self.share.on_carried(carried)
        for reason, count in declined.items():
            self.share.reason = Decline(reason)
            self.share.on_python(count, 0, now_s)
        return self.report.status(now_s, None, True)


def test_a_volume_without_requests_has_no_share():
    status = Scene().at(0)
    assert (status["recent_share"], status["recent_reason"]) == (None, "")


def test_the_share_and_the_reason_cover_the_last_minute():
    scene = Scene()
    scene.at(0, carried=30, size=6)
    status = scene.at(RECENT_S - 1, carried=60, pin=4)
    assert (status["recent_share"], status["recent_reason"]) == (0.9, "size")


def test_older_requests_count_only_in_the_totals():
    scene = Scene()
    scene.at(0, carried=1, size=600)
    status = scene.at(RECENT_S + 1, carried=3, pin=1)
    assert (status["recent_share"], status["recent_reason"]) == (0.75, "pin")
    assert (status["carried"], status["declined"]) == (4, {"size": 600, "pin": 1})


def test_a_lane_that_was_turned_on_again_is_not_reported_as_off():
    scene = Scene()
    scene.share.reason = Decline.OFF
    scene.share.on_python(600, 0, 0)
    scene.report.status(0, None, False)
    scene.at(1)
    status = scene.at(2, carried=3)
    assert (status["recent_share"], status["recent_reason"]) == (1, "")


def test_steady_traffic_pushes_an_old_reason_out():
    scene = Scene()
    scene.at(0, member=1000)
    shares = [scene.at(second, carried=1)["recent_share"] for second in range(1, 70)]
    assert shares[50] < 0.1
    assert shares[-1] == 1


def test_the_status_of_an_idle_volume_stays_the_same():
    scene = Scene()
    scene.at(0, carried=7, command=3)
    last = scene.at(30, carried=5)
    assert [scene.at(now_s) for now_s in (31, 70, 100, 86400)] == [last] * 4


@pytest.mark.parametrize(
    ("unavailable", "is_enabled", "state", "why"),
    [
        (None, True, "on", ""),
        (None, False, "off", ""),
        (Decline.WRITEBACK, True, "unavailable", "writeback"),
        (Decline.OFF, False, "unavailable", "off"),
    ],
)
def test_the_state_tells_the_setting_from_an_obstacle(unavailable, is_enabled, state, why):
    status = Scene().report.status(0, unavailable, is_enabled)
    assert (status["state"], status["why_unavailable"]) == (state, why)


def test_the_status_fits_the_schema():
    status = Scene().at(0, carried=1, size=1)
    assert conform(LaneStatus, status) == status


def test_the_status_of_an_older_release_has_no_lane():
    assert "lane" not in conform(VolumeStatus, closed_volume("data", 1, (), None, 1))


def test_a_lane_that_is_refused_again_and_again_asks_ever_less_often():
    share = LaneShare(Decline.ROLE)
    rests_s = []
    for now_s in range(6):
        share.on_refused(Decline.RESYNC, now_s)
        rests_s.append(share.rests_until_s - now_s)
    assert rests_s == pytest.approx([0.005, 0.01, 0.02, 0.04, 0.05, 0.05])


def test_a_lane_that_has_carried_a_request_since_asks_again_soon():
    share = LaneShare(Decline.ROLE)
    share.on_refused(Decline.FROZEN, 0)
    share.on_carried(1)
    share.on_refused(Decline.FROZEN, 1)
    assert share.rests_until_s == pytest.approx(1.005)
