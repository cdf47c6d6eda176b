"""etcd is restored from a snapshot that holds the very record that a cut-off node saw last."""

import signal

import pytest

from tests.e2e.failover_checks import assert_stays_secondary, events, failover_status
from tests.support.daemon import wait_for
from tests.support.lab import blockers

pytestmark = pytest.mark.slow


def restore(lab, snapshot):
    lab.wipe_voters()
    for voter in lab.voters.values():
        voter.restore(snapshot)
    lab.start_voters()


def restore_behind_a_stale_replica(lab, since):
    witness, snapshot = lab.voters["witness"], lab.folder / f"snapshot-{since}"
    restores = events(lab.beta).count("ARBITER_RESTORED")
    # The etcd of a real installation has seen more than the few writes since this one's start.
    for _ in range(10):
        witness.etcdctl("put", "other", "value")
    with lab.writing() as writers:
        witness.etcdctl("snapshot", "save", str(snapshot))
        lab.isolate(lab.beta)
        lab.alpha.wait_alone()
        writers.wait_served_by(lab.alpha, 100)
        lab.alpha.kill()
        index = witness.status()["raftIndex"]
        restore(lab, snapshot)
        while since == "the-log-has-grown" and witness.status()["raftIndex"] <= index:
            witness.etcdctl("put", "other", "value")
        if since == "the-worker-has-restarted":
            lab.beta.signal_worker(signal.SIGKILL)
            lab.beta.wait_volume(lambda v: v["worker_starts_total"] == 2, "has a new worker")
        lab.mend()

        lab.beta.wait_volume(
            lambda v: v["role"] == "primary" or (v.get("failover") and "NOT_ARMED" in blockers(v)),
            "has read the restored record",
        )
        assert_stays_secondary(lab.beta)
        assert {"ARBITER_RESTORED", "NOT_ARMED"} <= failover_status(lab.beta)[1]
        assert events(lab.beta).count("ARBITER_RESTORED") > restores
        lab.alpha.start()
        writers.wait_served_by(lab.alpha)
    assert lab.assert_promises_kept() is lab.alpha


def test_restored_etcd_does_not_let_a_stale_replica_take_over(lab):
    restore_behind_a_stale_replica(lab, since="the-log-has-grown")
    restore_behind_a_stale_replica(lab, since="nothing")
    restore_behind_a_stale_replica(lab, since="the-worker-has-restarted")


def test_pair_in_sync_arms_again_after_a_restore_and_then_fails_over(lab):
    snapshot = lab.folder / "snapshot"
    with lab.writing() as writers:
        lab.voters["witness"].etcdctl("snapshot", "save", str(snapshot))
        restore(lab, snapshot)
        for node in lab.nodes:
            wait_for(lambda node=node: "ARBITER_RESTORED" in events(node), what="it is noticed")
        assert lab.wait_ready() is lab.alpha
        lab.power_off(lab.alpha)
        writers.wait_served_by(lab.beta)
        lab.boot(lab.alpha)
    assert lab.assert_promises_kept() is lab.beta
