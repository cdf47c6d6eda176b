"""An operator promotes the node that a move has replaced, before etcd has learnt the outcome."""

import re

import pytest

from tests.e2e.cluster.test_commands import DATA, start, transfer
from tests.e2e.cluster.test_wastebasket import create
from tests.support.daemon import wait_for
from tests.support.listing import DEADLINE_S, code_of, ctl, kept_by, wait_healthy
from tests.support.nodes import Nodes

pytestmark = pytest.mark.slow

LATER = DATA[::-1]


def move_without_etcd(nodes):
    """Move the replica on beta to gamma. The entry keeps the move, because etcd is down."""
    alpha, _beta, gamma = nodes
    ctl(alpha, "resync", "db", "pause")
    ctl(alpha, "move", "db", "--from=beta", "--to=gamma", "--background")
    wait_for(lambda: gamma.status()["volumes"])
    gamma.wait_volume(lambda it: it["disk_state"] == "inconsistent", "is a target", "db")
    nodes.voters.kill()
    ctl(alpha, "resync", "db", "resume")
    alpha.wait_volume(lambda it: it["move"]["state"] == "done", "has swapped", "db")


def test_the_new_pair_does_not_serve_beside_it_and_its_advice_keeps_the_promoted_data():
    with Nodes.make(3, lease_s=2) as nodes:
        start(nodes)
        alpha, beta, gamma = nodes
        create(alpha)
        transfer(alpha, "db", DATA)
        move_without_etcd(nodes)
        transfer(alpha, "db", DATA)
        alpha.kill()
        gamma.kill()
        nodes.voters.start()
        ctl(beta, "promote", "db", "--lose-data=db")
        transfer(beta, "db", LATER)

        nodes.start()
        wait_for(lambda: alpha.status()["volumes"])
        barred = alpha.wait_volume(lambda it: "--cancel" in it["next"], "advises", "db")
        assert code_of(alpha, "promote", "db") == "SPLIT_BRAIN"
        assert code_of(gamma, "promote", "db")

        assert "--from alpha" in beta.volume("db")["next"]

        cancel, rebuild = re.findall(r"replctl ([^;&]+)", barred["next"])[:2]
        ctl(alpha, *cancel.split())
        ctl(alpha, *rebuild.split())
        assert wait_healthy(beta, "db", DEADLINE_S)["primary"] == "beta"
        assert transfer(beta, "db") == LATER
        # Only the former pair has the write that it acknowledged after the swap.
        wait_for(lambda: {each["node"] for each in kept_by(beta, "db")} == {"alpha", "gamma"})
        assert all(each["why"] for each in kept_by(beta, "db"))
