"""Two doubted copies of a snapshot that differ are reported for as long as they do."""

import pytest

from tests.e2e.snapshots import steps
from tests.e2e.snapshots.test_damage import ONE, damaged_names
from tests.e2e.verify.test_verify import damage
from tests.support.daemon import wait_for

pytestmark = pytest.mark.slow


def test_a_heal_that_leaves_the_copies_different_does_not_succeed(served):
    alpha, beta = served.nodes
    steps.write(alpha, (0, steps.SIZE_BYTES))
    steps.create(alpha, "old")
    damage(beta, ONE)
    with steps.connected(alpha) as handle:
        handle.zero(steps.SIZE_BYTES, 0)
        for node in served.nodes:
            node.kill()
    served.start()
    alpha.wait_primary()
    wait_for(lambda: any(map(damaged_names, served.nodes)), what="the difference is reported")
    healed = alpha.ctl("verify", "r0", "--heal")
    are_equal = steps.read(alpha, "r0@old") == steps.read(beta, "r0@old")
    assert healed.returncode == (0 if are_equal else 10)
