"""The forecast for a schedule of snapshots agrees with what the schedule then does."""

import pytest

from repl.config.snapshots import name_at, sooner, surplus

HOUR_S = 3600
START_S = 1_800_000_000


def run(schedule, listed, begin_s, hours):
    """Follow a schedule, and return by name when it deletes each snapshot."""
    deleted_s = {}
    for now_s in range(begin_s, begin_s + hours * HOUR_S, HOUR_S):
        for period, _count in schedule:
            if (name := name_at(period, now_s)) not in (each["name"] for each in listed):
                listed.append({"name": name, "kind": period})
        deleted_s |= dict.fromkeys(surplus(schedule, listed), now_s - begin_s)
        listed[:] = [each for each in listed if each["name"] not in deleted_s]
    return deleted_s


@pytest.mark.parametrize(("period", "hours"), [("daily", 24), ("weekly", 168), ("monthly", 744)])
@pytest.mark.parametrize("pause", [0, 1])
def test_each_snapshot_goes_at_the_time_that_is_forecast(period, hours, pause):
    old, new = ((period, 9),), ((period, 3),)
    listed = []
    run(old, listed, START_S, 3 * hours)
    now_s = START_S + ((3 + pause) * hours - 1) * HOUR_S
    names = [each["name"] for each in listed]
    forecast = sooner(old, new, listed, now_s)
    deleted_s = run(new, listed, now_s, 4 * hours)
    assert forecast == {name: deleted_s[name] for name in names}
