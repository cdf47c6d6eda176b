"""The advice for three replicas ends a split-brain, and makes none after a power cut."""

from itertools import dropwhile, takewhile

import pytest

from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, wait_for
from tests.support.lab_cluster import ClusterLab
from tests.support.listing import DEADLINE_S, ctl
from tests.support.probes import no_network_faults
from tests.support.three_replicas import create_three, judge_three

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(no_network_faults()), reason="needs namespaces with nftables"),
]


def steps_that_keep(node):
    """Return the commands that the status lists for keeping only this node's replica."""
    advised = node.volume("db")["next_steps"]
    _copy, *rest = dropwhile(lambda it: f"to keep {node.name}," not in it["words"], advised)
    return list(takewhile(lambda it: it["command"], rest))


def test_the_advice_ends_a_split_brain_whose_losing_pair_is_serving():
    with ClusterLab.make(node_count=3, lease_s=2.0) as lab:
        primary, secondary, follower = create_three(lab.nodes, "db")
        lab.isolate(follower)
        steps.write(primary, (0, MIB), volume="db")
        follower.wait_alone("db")
        ctl(follower, "promote", "db", "--peer-dead", f"{primary.name},{secondary.name}")
        content = steps.write(follower, (4096, MIB), volume="db")
        lab.mend()
        for node in (primary, secondary, follower):
            node.wait_volume(lambda it: "--discard" in it["next"], "advises", "db", DEADLINE_S)

        def common_account():
            shown = {node.ctl_ok("splitbrain", "show", "db") for node in lab.nodes}
            assert len(shown) == 1, shown
            return shown.pop()

        assert "db is in a split-brain" in wait_for(common_account, DEADLINE_S, "one account")
        by_name = {node.name: node for node in lab.nodes}
        *discarding, resume = steps_that_keep(follower)
        for step in discarding:
            ctl(by_name[step["node"]], *step["command"].split()[1:])
        follower.wait_volume(
            lambda it: len(it["replicas"]["in_sync"]) > 1, "has a secondary", "db", DEADLINE_S
        )
        ctl(by_name[resume["node"]], *resume["command"].split()[1:])

        assert judge_three(lab.nodes, "db").primary is follower
        assert steps.read(follower, "db") == content


def test_the_follower_joins_a_primary_that_is_forced_after_a_power_cut():
    with ClusterLab.make(node_count=3, lease_s=2.0) as lab:
        primary, secondary, follower = create_three(lab.nodes, "db")
        content = steps.write(primary, (0, MIB), volume="db")
        ctl(primary, "failover", "pause", "db")
        lab.power_off(primary, secondary, follower)
        lab.boot(primary, follower)
        advised = primary.wait_volume(
            lambda it: "--lose-data" in it["next"], "advises", "db", DEADLINE_S
        )
        follower.wait_open("db")
        (step,) = (each for each in advised["next_steps"] if "--lose-data" in each["command"])
        assert step["node"] in ("", primary.name)
        ctl(primary, *step["command"].split()[1:])

        joined = primary.wait_volume(
            lambda it: follower.name in it["replicas"]["in_sync"], "has a secondary", "db"
        )
        assert joined["peers"][0]["last_handshake"]["rule"] == "ancestor"
        lab.boot(secondary)
        ctl(primary, "failover", "resume", "db")
        assert steps.read(judge_three(lab.nodes, "db").primary, "db") == content
