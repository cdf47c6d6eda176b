"""The events that tell a hook how many of three replicas are in sync."""

import asyncio

import pytest

from repl.api.status import read_volume
from repl.node.supervisor.monitoring import redundancy
from tests.api import three
from tests.cli import recorded

ALL = three.primary()
TWO = three.primary(third=three.away("gamma"))
ONE = three.primary(three.away("beta"), three.away("gamma"))
#: In a story: the last state lasts long enough to be reported.
LASTS = None


def codes_of(story):
    codes = []
    statuses = []
    events = redundancy.RedundancyEvents(
        lambda: statuses[-1], lambda code, _text, **_fields: codes.append(code)
    )

    async def tell():
        for step in story:
            if step is LASTS:
                await asyncio.sleep(0.001)
            else:
                statuses.append(read_volume(step))
                events.on_status()

    asyncio.run(tell())
    return codes


@pytest.fixture(autouse=True)
def _settles_in_one_turn(monkeypatch):
    monkeypatch.setattr(redundancy, "SETTLE_S", 0)


def test_each_lasting_state_is_reported_once():
    story = [ALL, LASTS, TWO, LASTS, TWO, LASTS, ONE, LASTS, TWO, LASTS, ALL]
    told = ["REPLICA_MISSING", "ONE_COPY_LEFT", "REPLICA_MISSING", "REPLICAS_IN_SYNC"]
    assert codes_of(story) == told


def test_switch_that_leaves_a_replica_out_for_a_moment_is_not_reported():
    assert codes_of([ALL, TWO, ALL, LASTS]) == []


def test_takeover_reports_only_the_state_in_which_it_ends():
    assert codes_of([ALL, ONE, TWO, LASTS]) == ["REPLICA_MISSING"]


def test_node_that_loses_contact_reports_no_count():
    assert codes_of([three.follower(), three.cut_off(), LASTS]) == []


def test_pair_has_no_such_event():
    assert codes_of([recorded.volume(), recorded.alone(), LASTS, recorded.volume()]) == []
