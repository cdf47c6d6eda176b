"""Each reason for the Python path is explained."""

import pytest

from repl.core.model.lane import Decline
from repl.health.lane import REASONS
from repl.reference.pages import PAGES


def test_exactly_the_reasons_of_the_worker_are_explained():
    assert REASONS.keys() == {reason.value for reason in Decline}


@pytest.mark.parametrize("reason", Decline)
def test_the_reference_has_the_reason(reason):
    cause, advice = REASONS[reason.value]
    row = f"| `{reason.value}` | {cause} | {advice} |"
    assert row in (PAGES / "status.md").read_text()
