"""An operator has promoted the follower beside a serving pair, and decides against the pair."""

import re

import pytest

from tests.e2e.snapshots import steps
from tests.support.daemon import MIB
from tests.support.lab_cluster import ClusterLab
from tests.support.listing import DEADLINE_S, ctl
from tests.support.probes import no_network_faults
from tests.support.three_replicas import create_three, judge_three

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(no_network_faults()), reason="needs namespaces with nftables"),
]


def test_the_advice_ends_a_split_brain_whose_losing_pair_is_serving():
    with ClusterLab.make(node_count=3, lease_s=2.0) as lab:
        primary, secondary, follower = create_three(lab.nodes, "db")
        lab.isolate(follower)
        steps.write(primary, (0, MIB), volume="db")
        follower.wait_alone("db")
        ctl(follower, "promote", "db", "--peer-dead", f"{primary.name},{secondary.name}")
        content = steps.write(follower, (4096, MIB), volume="db")
        lab.mend()
        primary.wait_volume(lambda it: "--discard" in it["next"], "advises", "db", DEADLINE_S)

        shown = primary.ctl_ok("splitbrain", "show", "db")
        assert "db is in a split-brain" in shown
        pause, demote, discard, _promote, resume = re.findall(
            r"replctl (.+?)(?:   |$)", shown, re.M
        )
        ctl(primary, *pause.split())
        ctl(primary, *demote.split())
        for loser in (secondary, primary):
            ctl(loser, *discard.split())
        follower.wait_volume(
            lambda it: len(it["replicas"]["in_sync"]) > 1, "has a secondary", "db", DEADLINE_S
        )
        ctl(follower, *resume.split())

        assert judge_three(lab.nodes, "db").primary is follower
        assert steps.read(follower, "db") == content
