"""The order of the snapshots that two replicas have taken while they were apart."""

import time

import pytest

from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, wait_for

pytestmark = pytest.mark.slow

EARLIER = ["first", "second", "third"]


def test_a_returning_replica_s_snapshots_do_not_pass_for_the_newest(served):
    alpha, beta = served.nodes
    beta.kill()
    steps.write(alpha, (0, MIB))
    for name in EARLIER:
        steps.create(alpha, name)
    alpha.kill()
    # Snapshots within one second run ahead of the clock.
    later_s = time.time() + len(EARLIER)
    beta.start()
    beta.wait_open()
    beta.promote("r0", "--lose-data", "r0")
    steps.write(beta, (0, MIB))
    wait_for(lambda: time.time() > later_s)
    steps.create(beta, "later")

    alpha.start()
    wait_for(
        lambda: (
            not beta.ctl("splitbrain", "resolve", "r0", "--keep=beta", "--confirm=r0").returncode
        )
    )
    wait_for(lambda: len(steps.holders(beta)) > len(EARLIER))

    # The schedule and a lack of space both delete from the front.
    assert list(steps.holders(beta)) == [*EARLIER, "later"]
