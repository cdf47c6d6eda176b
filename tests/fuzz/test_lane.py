"""A bounded run of the lane's differential targets, and evidence that the comparison can fail."""

from __future__ import annotations

import pytest

from nbdserver.connection import Connection
from repl.core.lane.access import LaneAccess
from tests.fuzz.inputs import Unlike
from tests.fuzz.targets import TARGETS

#: How many seeds of each target CI runs. The slow tests run the next ones.
SEEDS = {"lane-requests": 4, "lane-frames": 8, "lane-disk": 3, "lane-checks": 2}
SLOW_FACTOR = 8
#: The inputs are full of what the lane must decline. It carries about three times this part.
CARRIED_PART_MIN = 0.1
#: A lone primary, whose client has written before, and then writes and flushes in turn.
LONE_COMMITS = bytes([0, 0, 1, 0, 0, 1, 0, 0]) + bytes([30, 0, 0, 0])


@pytest.mark.parametrize("name", SEEDS)
def test_both_paths_agree_on_the_first_seeds_and_the_lane_carries_its_part(name: str) -> None:
    target = TARGETS[name]
    shares = [target.run(data) for data in target.seeds()[: SEEDS[name]]]
    if name == "lane-frames":
        carried = sum(each.frames for each in shares)
        declined = sum(each.declined_frames.total() for each in shares)
    else:
        carried = sum(each.requests for each in shares)
        declined = sum(each.declined_requests.total() for each in shares)
    assert carried > CARRIED_PART_MIN * (carried + declined), shares


@pytest.mark.slow
@pytest.mark.parametrize("name", SEEDS)
def test_both_paths_agree_on_more_seeds_and_on_the_inputs_that_once_failed(name: str) -> None:
    target = TARGETS[name]
    seeds = target.seeds()[SEEDS[name] : SLOW_FACTOR * SEEDS[name]]
    for data in [*[path.read_bytes() for path in target.kept()], *seeds]:
        target.run(data)


def test_dirty_bits_that_only_the_lane_forgets_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LaneAccess, "_mark_for_absent", lambda _access, _spans: None)
    with pytest.raises(Unlike, match="wrong block"):
        TARGETS["lane-requests"].run(LONE_COMMITS)


def test_requests_that_only_the_lane_miscounts_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    on_carried = Connection.on_carried

    def count_nothing(connection: Connection, in_flight: int, *counts: int) -> None:
        on_carried(connection, in_flight, *[0] * len(counts))

    monkeypatch.setattr(Connection, "on_carried", count_nothing)
    with pytest.raises(Unlike, match="the counters"):
        TARGETS["lane-requests"].run(LONE_COMMITS)
