"""The advice for three replicas leads to the newest data."""

import pytest

from tests.orders.three_bad_day import ThreeBadDay
from tests.orders.world import simulate

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(1, 31))
def test_the_advice_leads_to_the_newest_data_and_to_three_replicas(seed):
    failure = simulate(seed, kind=ThreeBadDay).failure
    assert failure is None, (
        f"python -m tests.orders --seeds {seed} --kind three-bad-day --trace: {failure!r}"
    )
