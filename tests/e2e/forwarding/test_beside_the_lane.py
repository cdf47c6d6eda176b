"""A secondary's lane beside its gateway."""

import pytest

from tests.e2e.forwarding.riding import riding


@pytest.mark.slow
def test_a_secondary_that_forwards_applies_the_writes_in_python(pair, ledger):
    pair.start_in_sync(primary=pair.alpha)
    with riding(pair.beta, ledger):
        pass

    def has_declined(volume):
        return volume["lane"]["declined"].get("forwarding", 0) >= 50

    pair.beta.wait_volume(has_declined, "has left the forwarded writes to Python")
