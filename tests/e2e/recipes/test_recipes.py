"""Each recipe, typed in as its page says, keeps its clients' data through a power cut.

`pytest -s` shows the pause that each client saw.
"""

import pytest

from tests.e2e.recipes.cluster import EtcdCluster, PacemakerCluster
from tests.e2e.recipes.loads import Blocks, Commits, Files, linux_clients, riding_through

#: Debian starts it at boot.
RPCBIND = "install -d -o _rpc /run/rpcbind; systemctl start rpcbind"
#: The package asks the first question before it creates a database.
POSTGRESQL_IS_CONFIGURED = """
pg_conftool /etc/postgresql-common/createcluster.conf show -bs create_main_cluster | grep -x off
pg_conftool 15 main show -s max_wal_size | grep -x 256MB
"""

on_each_engine = pytest.mark.parametrize(
    "kind", [EtcdCluster, PacemakerCluster], ids=["etcd", "pacemaker"]
)


def fail_over(cluster, volume, *loads):
    """Cut the power of the node that serves the volume; return that machine."""
    cluster.wait_ready()
    victim = cluster.serving(volume)
    with riding_through(f"power cut under {volume}", *loads):
        cluster.power_off(victim)
    return victim


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("clients", ["programs", "kernel"])
def test_clients_of_the_nas_end_with_whole_files(clients):
    with EtcdCluster.make() as cluster:
        for name in ("alpha", "beta"):
            cluster.site.run(name, RPCBIND)
        cluster.follow("nas")
        if clients == "kernel":
            loads = linux_clients(cluster)
        else:
            loads = [Files(cluster, name).started() for name in ("libnfs", "smbclient")]
        victim = fail_over(cluster, "nas", *loads)
        cluster.boot(victim)
        cluster.site.run(victim.name, RPCBIND)
        cluster.wait_ready()
        with riding_through("switch", *loads):
            cluster.site.run(victim.name, "replctl switch nas")


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    [EtcdCluster, PacemakerCluster],
    ids=["etcd", "pacemaker"],
)
def test_iscsi_initiator_finds_every_acknowledged_write(kind):
    with kind.make() as cluster:
        cluster.follow("iscsi")
        fail_over(cluster, "lun", Blocks(cluster))


@pytest.mark.slow
def test_iscsi_initiator_gets_no_error_when_the_primary_loses_its_role_by_force():
    with EtcdCluster.make() as cluster:
        cluster.follow("iscsi")
        cluster.wait_ready()
        # The pause lets the services stop before a promotion of the peer ends the device.
        demote = """replctl failover pause; replctl demote lun --drop-clients
            while [ -L /run/repl/devices/lun ]; do sleep 0.1; done; replctl failover resume"""
        with riding_through("forced demotion", Blocks(cluster)):
            cluster.site.run(cluster.serving("lun").name, demote)


@pytest.mark.slow
@on_each_engine
def test_every_commit_of_postgresql_is_there(kind):
    with kind.make() as cluster:
        cluster.follow("postgresql")
        cluster.site.run("beta", POSTGRESQL_IS_CONFIGURED)
        fail_over(cluster, "db", Commits(cluster).started())


@pytest.mark.slow
def test_postgresql_that_is_deleted_by_mistake_is_back_with_one_command():
    with EtcdCluster.make() as cluster:
        cluster.follow("postgresql")
        commits = Commits(cluster).started()
        with riding_through("deletion", commits):
            cluster.site.follow("docs/operations/deleting.md", "Delete a volume", "Undo a deletion")
        fail_over(cluster, "db", commits)


@pytest.mark.slow
@pytest.mark.timeout(600)
@on_each_engine
def test_either_node_takes_both_services_and_they_spread_again(kind):
    def places():
        return [cluster.serving(volume).name for volume in ("db", "lun")]

    with kind.make() as cluster:
        for recipe in ("postgresql", "iscsi", "active-active"):
            cluster.follow(recipe)
        loads = Commits(cluster).started(), Blocks(cluster)
        for volume, survivor in (("db", "beta"), ("lun", "alpha")):
            assert places() == ["alpha", "beta"]
            cluster.boot(fail_over(cluster, volume, *loads))
            cluster.wait_ready()
            assert places() == [survivor, survivor]
            with riding_through(f"return of {volume}", *loads):
                cluster.follow("active-active", again=True)
        assert places() == ["alpha", "beta"]
