"""PostgreSQL with its data and its log on two volumes, on different pairs of three nodes."""

import contextlib
import json

import pytest

from tests.e2e.readme_blocks import MACHINES
from tests.e2e.recipes.cluster import EtcdCluster, steps_of
from tests.e2e.recipes.loads import Commits, riding_through
from tests.e2e.recipes.test_three_replicas import COPY_CONFIGURATION
from tests.e2e.site import blank_site
from tests.support.daemon import wait_for
from tests.support.lab_machine import MANAGEMENT, REPLICATION
from tests.support.listing import DEADLINE_S

SET_UP = """
replctl cluster init c --three-nodes \
    alpha=10.0.1.1,10.0.0.1 beta=10.0.1.2,10.0.0.2 gamma=10.0.1.4,10.0.0.4
replctl cluster join c/alpha.tgz
ssh 10.0.0.2 replctl cluster join - <c/beta.tgz
ssh 10.0.0.4 replctl cluster join - <c/gamma.tgz
"""
#: Each row up to the last is there, the index agrees with the table, and no page is torn.
CHECK_DATABASE = """
cd /
sql() {{ runuser -u postgres -- psql app --tuples-only --no-align -c "$1"; }}
test "$(sql 'SELECT count(*) >= {count} AND count(*) = max(number) + 1 FROM commits')" = t
runuser -u postgres -- /usr/lib/postgresql/15/bin/pg_amcheck --install-missing --heapallindexed app
sql 'INSERT INTO commits VALUES (-1)'
"""


class ThreeNodes(EtcdCluster):
    """Three nodes that share the store `nas`. The machine `witness` is only the client."""

    nodes = ("alpha", "beta", "gamma")

    @classmethod
    @contextlib.contextmanager
    def make(cls, store):
        names = (*MACHINES, "gamma")
        with (
            blank_site(packages=True, names=names, networks=2) as site,
            contextlib.ExitStack() as cleanups,
        ):
            site.run("alpha", SET_UP)
            for name in cls.nodes:
                table = f'[stores.nas]\nurl = "{store}"\n'
                site.machines[name].write_file("/etc/repl/conf.d/stores.toml", table)
                site.run(name, "replctl config reload")
            yield cls(site, cleanups)

    def replctl(self, machine, *words):
        done = machine.call(self.site.folder / "venv/replctl", "--json", *words)
        assert done.returncode == 0, done.stdout
        return json.loads(done.stdout)

    def set_database_up(self):
        """Follow the recipe. The two volumes have only their first primary in common."""
        self.follow("postgresql")
        first = self.serving("db")
        for name in set(self.nodes) - {first.name}:
            address = self.site.machines[name].address
            self.site.run(first.name, COPY_CONFIGURATION.format(address=address))
        (third,) = set(self.nodes) - set(self.nodes_of("db"))
        *_, (_, _, script) = steps_of("postgresql", "the log on a second volume")
        placed = f"create wal --nodes {first.name},{third}"
        self.site.run(first.name, script.replace("create wal", placed))

    def nodes_of(self, volume):
        return self.replctl(self.primary(volume), "list", volume)["volumes"][0]["nodes"]

    def wait_ready(self):
        for machine in map(self.site.machines.get, self.nodes):
            wait_for(lambda it=machine: self.replctl(it, "failover", "status"), DEADLINE_S)

    def wait_backup(self, commits):
        """Wait for a scheduled set that has the rows so far. Return its id and their number."""

        def sets():
            listed = self.replctl(server, "backup", "list", "nas")["backups"]
            return {each["set_id"] for each in listed if not each["is_incomplete"]}

        server = self.serving("db")
        count = commits.acknowledged
        before = sets()
        # The first new one may have been under way already.
        wait_for(lambda: len(sets() - before) >= 2, 3 * DEADLINE_S, "two more sets are complete")
        return max(sets()), count


@contextlib.contextmanager
def _loss_of(cluster, network):
    """The nodes lose each other on this network. The client still reaches them."""
    machines = [cluster.site.machines[name] for name in cluster.nodes]
    client = cluster.site.machines["witness"].address
    for machine in machines:
        machine.drop_arriving([f'iifname != "lo" ip saddr {network}.0/24 ip saddr != {client}'])
    yield
    for machine in machines:
        machine.drop_arriving([])


def loss_of_the_management_network(cluster):
    return _loss_of(cluster, MANAGEMENT)


def loss_of_the_replication_network(cluster):
    return _loss_of(cluster, REPLICATION)


@contextlib.contextmanager
def drain(cluster):
    """The service leaves the only node that has both volumes."""
    server = cluster.serving("db")
    cluster.site.run(server.name, f"replctl node drain {server.name}")
    assert cluster.primary("db") is not cluster.primary("wal")
    yield
    cluster.site.run(server.name, f"replctl node resume {server.name}")
    for volume in ("db", "wal"):
        cluster.site.run(server.name, f"replctl switch {volume} --to {server.name}")


@contextlib.contextmanager
def death_of_the_primary(cluster):
    cluster.power_off(cluster.serving("db"))
    yield


#: Each causes a fault, and repairs it after its `yield`. Only the last may leave it.
FAULTS = (
    loss_of_the_management_network,
    loss_of_the_replication_network,
    drain,
    death_of_the_primary,
)


def ride_through_faults(cluster):
    """Return the id of a set from the time of each fault, with the rows that it must have."""
    commits = Commits(cluster).started()
    backups = []
    for fault in FAULTS:
        cluster.wait_ready()
        with contextlib.ExitStack() as repairs:
            with riding_through(fault.__name__, commits):
                repairs.enter_context(fault(cluster))
            backups.append(cluster.wait_backup(commits))
    return backups


def assert_restores(store, configuration, backup_id, count):
    with ThreeNodes.make(store) as cluster:
        for name in cluster.nodes:
            cluster.site.run(name, f"tar -C / -xf {configuration}")
        cluster.site.run("alpha", f"replctl backup restore --all nas {backup_id} --enable")
        cluster.site.run(cluster.serving("db").name, CHECK_DATABASE.format(count=count))


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_every_commit_outlives_each_fault_and_the_scheduled_backups_restore(tmp_path):
    store = tmp_path / "store"
    configuration = tmp_path / "postgresql.tar"
    with ThreeNodes.make(store) as cluster:
        cluster.set_database_up()
        cluster.site.run(
            "alpha",
            f"""tar -C / -cf {configuration} etc/postgresql/15/main
            replctl backup init nas --no-key
            replctl set db backup.store=nas backup.every=10s""",
        )
        *_, while_drained, (_, last_count) = ride_through_faults(cluster)
    assert_restores(store, configuration, "", last_count)
    assert_restores(store, configuration, *while_drained)
