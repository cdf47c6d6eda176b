"""Pairs of real daemons whose volume has `export = "any"`."""

import pytest

from tests.e2e.forwarding.riding import ANY, new_ledger
from tests.support.pair import Pair


@pytest.fixture
def pair():
    """Two nodes with `export = "any"` that do not run yet. No process of them may hit a bug."""
    with Pair.make((ANY,)) as pair:
        yield pair
        for node in pair.nodes:
            assert "Traceback" not in node.log_text()


@pytest.fixture
def ledger():
    return new_ledger()
