"""The network fails under automatic failover, with real etcd and under the ledger."""

import dataclasses
import os
import random
import time

import pytest

from tests.e2e.failover_checks import (
    Reader,
    assert_does_not_take_over,
    assert_frozen,
    assert_refused,
    events,
)
from tests.support.daemon import wait_for
from tests.support.pair import Pair

pytestmark = pytest.mark.slow


@pytest.mark.covers("drbd/quorate-data-divergence")
def test_primary_wins_a_cut_of_the_replication_network_and_outdates_its_peer(make_lab):
    lab = make_lab(separate_networks=True)
    lab.start()
    # An idle primary wins too.
    lab.cut_replication()
    lab.beta.wait_volume(lambda v: v["disk_state"] == "outdated", "is outdated")
    lab.mend()
    assert lab.assert_promises_kept() is lab.alpha

    with lab.writing() as writers:
        writers.wait_served_by(lab.alpha)
        lab.cut_replication()
        lab.beta.wait_volume(lambda v: v["disk_state"] == "outdated", "is outdated")
        writers.wait_served_by(lab.alpha)

        lab.power_off(lab.alpha)
        assert_does_not_take_over(lab.beta, because="RECORD_FOREIGN")
        assert_refused(lab.beta, "PROMOTE_OUTDATED", "promote", "r0", "--peer-dead", "alpha")
        lab.boot(lab.alpha)
        writers.wait_served_by(lab.alpha)
        lab.mend()
    assert lab.assert_promises_kept() is lab.alpha


@pytest.mark.covers("drbd/quorum")
def test_isolated_primary_serves_nothing_and_steps_down(lab):
    reader = Reader(lab.alpha)
    with lab.writing() as writers:
        writers.wait_served_by(lab.alpha)
        lab.isolate(lab.alpha)
        writers.wait_served_by(lab.beta)
        reader.send()
        assert_frozen(lab.alpha, writers)
        assert reader.outcome(0.1) == "waiting"

        lab.mend()
        lab.cut_replication()
        assert reader.outcome() == "closed"
        lab.alpha.wait_volume(lambda v: v["disk_state"] == "outdated", "has learnt it from etcd")
        lab.mend()
    assert lab.assert_promises_kept() is lab.beta


def lose_each_direction(lab, replication_only):
    with lab.writing() as writers:
        for is_from_primary in (True, False):
            primary = lab.wait_ready()
            writers.wait_served_by(primary)
            direction = (primary, lab.other(primary))[:: 1 if is_from_primary else -1]
            lab.drop(*direction, replication_only=replication_only)
            loser = wait_for(
                lambda: next(
                    (n for n in lab.nodes if n.volume()["disk_state"] == "outdated"), None
                ),
                what="one node is outdated",
            )
            writers.wait_served_by(lab.other(loser))
            assert loser.volume()["role"] == "secondary"
            lab.mend()
    lab.assert_promises_kept()


def test_loss_in_one_direction_leaves_one_primary(lab):
    lose_each_direction(lab, replication_only=True)
    lose_each_direction(lab, replication_only=False)


def test_flapping_link_leaks_nothing(make_lab):
    lab, chance = make_lab(lease_s=0.5), random.Random(9)
    lab.start()

    def descriptors():
        pids = [pid for node in lab.nodes for pid in (node.process.pid, node.worker_pid())]
        return sum(len(os.listdir(f"/proc/{pid}/fd")) for pid in pids)

    before = descriptors()
    with lab.writing() as writers:
        for _ in range(30):
            lab.cut_replication()
            time.sleep(chance.uniform(0.05, 1.0))
            lab.mend()
            time.sleep(chance.uniform(0.05, 0.7))
        writers.wait_served_by(lab.wait_ready())
    lab.assert_promises_kept()
    assert "CLAIM_GRANTED" in events(lab.alpha) + events(lab.beta)
    wait_for(lambda: descriptors() <= before + 10, what="the descriptors are closed again")


@pytest.mark.covers("hazards/stale-read-at-deposed")
def test_old_primary_holds_reads_after_an_operator_has_promoted_its_peer(make_lab):
    """Without an engine, `alone = "ask"` needs the lease too."""
    lab = make_lab()
    for node in lab.nodes:
        node.volumes = (dataclasses.replace(node.volumes[0], options=('alone = "ask"',)),)
        node.failover = ()
        node.write_config()
    Pair.start(lab)
    lab.wait_in_sync()
    lab.alpha.promote()
    reader = Reader(lab.alpha)
    lab.cut_replication()
    lab.beta.wait_alone()
    lab.beta.promote("r0", "--peer-dead", "alpha")
    reader.send()
    assert reader.outcome(2.0) == "waiting"
    lab.mend()
    assert reader.outcome() == "closed"
    lab.wait_in_sync()
    assert lab.wait_serving() is lab.beta
