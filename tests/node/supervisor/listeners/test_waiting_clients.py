"""When refusals count as a client that keeps retrying."""

import pytest

from repl.node.supervisor.listeners.waiting_clients import Refusals


@pytest.mark.parametrize(
    ("refused_at_s", "now_s", "is_retrying"),
    [
        ([0], 0, False),
        ([0, 0.1, 0.2, 0.3], 0.3, False),  # one tool that asks several times
        ([0, 60, 120, 180], 180, False),  # a monitoring probe
        ([0, 0.5, 1], 2, True),
        ([0, 0.5, 1], 5, False),
        ([0, 1, 3, 7, 15], 30, True),  # QEMU, whose next attempt comes at 31 s
        ([0, 1, 3, 7, 15, 31], 52, False),
    ],
)
def test_refusals_count_while_they_keep_coming(refused_at_s, now_s, is_retrying):
    times_s = []
    refusals = Refusals(lambda: times_s[-1])
    for each in refused_at_s:
        times_s.append(each)
        refusals.add()
    times_s.append(now_s)
    assert refusals.is_retrying is is_retrying
