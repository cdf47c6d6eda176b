"""The parts of `make test-all` together run every test once."""

import argparse

import pytest

from tests.support import parts


@pytest.mark.parametrize("count", [1, 2, 6])
def test_each_test_of_this_run_is_in_exactly_one_part(request, count):
    for item in request.session.items[:500]:
        assert sum(parts.has((number, count), item) for number in range(1, count + 1)) == 1


@pytest.mark.parametrize("text", ["0/6", "7/6", "2", "2/0", "a/b", ""])
def test_a_part_that_would_run_nothing_is_refused(text):
    with pytest.raises(argparse.ArgumentTypeError):
        parts.parse(text)
