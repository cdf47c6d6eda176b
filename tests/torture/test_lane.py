"""The torture notices a lane that carries nothing, and changes its setting now and then."""

import pytest

from tests.torture.lane import DECLINED_ALONE_MAX, LaneWatch, plan_switches
from tests.torture.plan import plan_round
from tests.torture.rules import TortureFailed


def volume(role="primary", pid=1, state="on", carried=0, **declined):
    lane = {"state": state, "carried": carried, "declined": declined}
    return {"role": role, "worker_pid": pid, "lane": lane}


def watching(*volumes):
    watch = LaneWatch()
    for each in volumes:
        watch.take(each)
    return watch


def test_an_available_lane_that_carries_nothing_fails_the_run():
    with pytest.raises(TortureFailed):
        watching(volume(size=5)).judge()


def test_a_role_that_never_reaches_the_lane_fails_the_run():
    secondary = volume("secondary", pid=2, control_frame=DECLINED_ALONE_MAX)
    with pytest.raises(TortureFailed, match="secondary"):
        watching(volume(carried=9), secondary).judge()


def test_requests_while_the_lane_is_off_are_no_failure():
    watching(volume(carried=9), volume("secondary", pid=2, off=DECLINED_ALONE_MAX)).judge()


def test_an_unavailable_lane_is_no_failure():
    watching(volume(state="unavailable", no_io_uring=DECLINED_ALONE_MAX)).judge()


def test_each_request_counts_once_across_looks_and_workers():
    watch = watching(volume(carried=5), volume(carried=8), volume(pid=2, carried=1))
    assert watch.by_role["primary"].carried == 9


def test_some_rounds_switch_the_lane_on_either_role():
    rounds = [plan_switches(plan_round(1, number).strikes) for number in range(40)]
    assert () in rounds
    kinds = {(each.at_primary, each.is_on) for switches in rounds for each in switches}
    assert len(kinds) == 4
