"""A migration beside nodes of release 0.4, which know only one holder."""

from pathlib import Path

import pytest

from tests.compat.test_rolling_upgrade import install
from tests.e2e.holder.scene import BLOCKS, DEADLINE_S, DeviceWriter, attaching_nodes, wait_ready
from tests.support.attached import BY_FUSE, refusal
from tests.support.daemon import ROOT, wait_for
from tests.support.listing import ctl, wait_all_up
from tests.support.released import RELEASE_0_4, released_tree


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_second_holder_is_refused_until_both_replicas_are_upgraded():
    with attaching_nodes(3) as nodes:
        alpha, beta, gamma = nodes
        install(beta, released_tree(RELEASE_0_4))
        nodes.start()
        wait_all_up(nodes.all)
        ctl(alpha, "create", "r0", "8MiB", "--nodes", "alpha,beta")
        if wait_ready(alpha, beta)[0] is beta:
            ctl(beta, "switch", "r0")
        source = alpha.ctl_ok("attach", "r0", *BY_FUSE, "--hold").strip()
        beside = ("attach", "r0", *BY_FUSE, "--beside", "alpha")

        def assert_refused():
            error = refusal(gamma, *beside)
            assert error["code"] == "PEER_TOO_OLD"
            assert "upgrade beta" in error["next"]

        with DeviceWriter(source, 1) as writer:
            assert_refused()
            assert beta.stop() == 0
            writer.wait_acknowledged(BLOCKS)
            assert_refused()  # only the catalogue knows the release of a node that is down
            install(beta, ROOT)
            beta.start()
            wait_ready(alpha, beta)
            target = wait_for(lambda: gamma.ctl_ok(*beside), DEADLINE_S, "beta has reported")
            writer.wait_acknowledged(BLOCKS)
        writer.ledger.judge_file(Path(target.strip()))
