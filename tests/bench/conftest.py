"""Fixtures for the tests of the benchmarks."""

import pytest


@pytest.fixture
def tmp_path(tmp_path_factory):
    """A folder without the test's name in it. A socket's path may have only 107 bytes."""
    return tmp_path_factory.mktemp("t")
