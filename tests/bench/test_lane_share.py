"""The lane's share is that of the requests between two looks at the status."""

from bench.lane_share import Counts


def counts(carried, **declined):
    return Counts.in_status({"lane": {"carried": carried, "declined": declined}})


def test_share_leaves_out_what_was_counted_before():
    during = counts(1090, cold=502, busy=8).since(counts(1000, cold=500))
    assert during.percent == 90


def test_main_reason_is_the_most_frequent_one_since_the_first_look():
    during = counts(1090, cold=502, busy=8).since(counts(1000, cold=500))
    assert str(during) == "90.0 % (declined most for `busy`)"


def test_status_without_a_lane_has_no_share():
    during = Counts.in_status({}).since(Counts.in_status({"lane": None}))
    assert str(during) == "0.0 %"
