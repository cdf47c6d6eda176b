"""A snapshot keeps a damaged block that a client overwrites during a rebuild."""

import pytest

from tests.e2e.cluster.test_moves import begin_move, trio  # noqa: F401 (a fixture)
from tests.e2e.snapshots import steps
from tests.e2e.verify.test_damage import BLOCK, CONTENT, block_at, block_of, read, start_covered
from tests.e2e.verify.test_damage import write as write_block
from tests.e2e.verify.test_verify import UNSAMPLED, damage
from tests.support.daemon import wait_for
from tests.support.placed import wait_move

# ruff: noqa: F811

pytestmark = pytest.mark.slow


def test_the_new_replica_supplies_the_block_for_the_snapshot(trio):
    alpha, beta, gamma = trio.alpha, trio.beta, trio.gamma
    start_covered(trio.pair(alpha, beta))
    steps.create(alpha, "old")
    beta.stop()
    alpha.ctl_ok("resync", "r0", "limit", "2MB/s")
    begin_move(alpha, beta, gamma, is_replacement=True)
    wait_move(alpha, "copying")
    wait_for(lambda: block_of(gamma, UNSAMPLED) == block_at(UNSAMPLED), what="gamma has the block")
    alpha.ctl_ok("resync", "r0", "pause")
    damage(alpha, UNSAMPLED)
    assert read(alpha, UNSAMPLED) != block_at(UNSAMPLED)
    write_block(alpha, UNSAMPLED, b"n" * BLOCK)
    alpha.ctl_ok("resync", "r0", "resume")
    wait_move(alpha, "done")
    wait_for(lambda: steps.holders(gamma) == {"old": ["alpha", "gamma"]}, what="both hold it")
    for node in (alpha, gamma):
        assert steps.read(node, "r0@old") == CONTENT
