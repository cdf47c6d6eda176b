"""Automatic failover with real daemons and real etcd on three machines, judged by the ledger."""

from tests.support.lab import Lab


def test_peer_takes_over_after_power_cut():
    with Lab.make(separate_networks=True) as lab:
        lab.start()
        with lab.writing() as writers:
            writers.wait_served_by(lab.alpha)
            lab.power_off(lab.alpha)
            writers.wait_served_by(lab.beta)
            lab.boot(lab.alpha)
        assert lab.assert_promises_kept() is lab.beta
