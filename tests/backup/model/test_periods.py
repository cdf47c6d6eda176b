"""A change of a schedule costs only the backups that its preview names, and only after a day."""

from collections import Counter

import pytest

from repl.backup.taking import forecast
from repl.backup.upkeep import retention
from repl.config import retention as rule
from tests.backup.model.periods import play

FAULTS = {
    "a shorter period is no weakening": (rule, "adds_backups", lambda *_: False),
    "every backup pushes another out": (retention, "extra_ids", lambda *_: set()),
    "the preview ignores future backups": (forecast, "HORIZON_S", 0),
}


@pytest.mark.parametrize(
    "seeds", [range(4, 8), pytest.param(range(300), marks=pytest.mark.slow)], ids=["few", "many"]
)
def test_a_changed_schedule_deletes_what_its_preview_names_and_nothing_for_a_day(seeds):
    seen = sum(map(play, seeds), Counter())
    assert seen["named"] and seen["lost"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_the_checkers_notice_a_rule_that_is_taken_out(fault, monkeypatch):
    monkeypatch.setattr(*FAULTS[fault])
    with pytest.raises(AssertionError):
        sum(map(play, range(100)), Counter())
