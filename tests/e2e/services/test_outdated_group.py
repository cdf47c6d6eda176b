"""A secondary that replicates over one network, while it misses a change of its group in etcd."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.e2e.services.test_groups import APP, DEADLINE_S, WAL, Service, blockers, mounts_on
from tests.support.attached import refusal
from tests.support.daemon import wait_for
from tests.support.lab_cluster import ClusterLab
from tests.support.lab_machine import MANAGEMENT
from tests.support.listing import ctl

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def service() -> Iterator[Service]:
    """Yield a service that mounts `wal` on alpha, and that beta knows without it."""
    keys = {"commands": "/etc/repl/commands"}
    with ClusterLab.make(node_count=3, lease_s=3, cluster=keys, second_network=True) as lab:
        service = Service(lab)
        service.set_up()
        service.alpha.ctl_ok("set", "data", "start=mount:/srv/db")
        lab.cut_network(MANAGEMENT, at=service.beta)
        wait_for(lambda: ctl(service.alpha, "set", "wal", "start="), DEADLINE_S, "etcd answers")
        service.alpha.ctl("set", "data", f"start+={WAL}", f"start+={APP}")
        wait_for(lambda: "/srv/wal" in mounts_on(service.alpha), DEADLINE_S, "wal is mounted")
        service.commit_on(service.alpha)
        wait_for(lambda: ("data", "SERVICES_DIFFER") in blockers(service.beta, "data"), DEADLINE_S)
        yield service


def test_a_switch_waits_for_the_new_list(service):
    assert "outdated `start` list" in refusal(service.alpha, "switch", "data")["why"]
    service.lab.mend()
    service.wait_ready()
    service.alpha.ctl_ok("switch", "data")
    service.commit_on(service.beta)


def test_a_forced_promotion_starts_nothing_of_the_outdated_list(service):
    alpha, beta, _gamma = service.lab.nodes
    service.lab.power_off(alpha)
    wait_for(lambda: ctl(beta, "promote", "data", "--peer-dead", "alpha"), DEADLINE_S)
    service.wait_state(beta, "waiting")
    assert not mounts_on(beta)
    service.lab.mend()
    wait_for(lambda: ctl(beta, "services", "start", "data"), DEADLINE_S, "beta has the new list")
    service.commit_on(beta)


def test_no_backup_leaves_the_new_volume_out(service):
    store = str(service.lab.folder / "store")
    service.alpha.ctl_ok("backup", "init", store, "--no-key")
    assert (
        "outdated `start` list" in refusal(service.beta, "backup", "create", "data", store)["why"]
    )
