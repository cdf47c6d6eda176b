"""The PostgreSQL recipe on three replicas outlives two machines, one after the other."""

import contextlib

import pytest

from tests.e2e.readme_blocks import MACHINES
from tests.e2e.recipes.cluster import EtcdCluster
from tests.e2e.recipes.loads import Commits, riding_through
from tests.e2e.site import blank_site
from tests.support.daemon import wait_for
from tests.support.listing import DEADLINE_S

SET_UP = """
replctl cluster init c alpha=10.0.0.1 beta=10.0.0.2 witness=10.0.0.3
replctl cluster add gamma=10.0.0.4 --dir c
replctl cluster add delta=10.0.0.5 --dir c
replctl cluster rebuild --voter gamma --voter delta --dir c
replctl cluster join c/alpha.tgz
ssh 10.0.0.2 replctl cluster join - <c/beta.tgz
ssh 10.0.0.3 replctl cluster join - <c/witness.tgz
ssh 10.0.0.4 replctl cluster join - <c/gamma.tgz
ssh 10.0.0.5 replctl cluster join - <c/delta.tgz
"""
THREE_BY_DEFAULT = r"""
sed -i 's/^\[cluster\]$/&\nreplicas = 3/' /etc/repl/repld.toml
replctl config reload
"""
COPY_CONFIGURATION = "tar -C / -c etc/postgresql/15/main | ssh {address} tar -C / -x"


class FiveVoters(EtcdCluster):
    """Four nodes and a witness, all of them voters. A new volume gets three replicas."""

    nodes = ("alpha", "beta", "gamma", "delta")

    @classmethod
    @contextlib.contextmanager
    def make(cls):
        names = (*MACHINES, "gamma", "delta")
        with blank_site(packages=True, names=names) as site, contextlib.ExitStack() as cleanups:
            site.run("alpha", SET_UP)
            for name in cls.nodes:
                site.run(name, THREE_BY_DEFAULT)
            yield cls(site, cleanups)

    def volume_on(self, name):
        (volume,) = self.site.status(name)["volumes"]
        return volume

    def wait_in_sync(self, count):
        """Wait until so many replicas of db are in sync, and a failover would work.

        Return what the primary says of the replicas.
        """

        def replicas():
            seen = self.volume_on(self.primary("db").name)["replicas"]
            assert len(seen["in_sync"]) == count and len(seen["members"]) == 2, seen
            for name in seen["members"]:
                failover = self.volume_on(name)["failover"]
                assert not failover["blockers"], failover
            return seen

        return wait_for(replicas, DEADLINE_S, f"{count} replicas are in sync")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_every_commit_outlives_the_primary_and_then_its_successor_with_no_command():
    with FiveVoters.make() as cluster:
        machines = cluster.site.machines
        cluster.follow("postgresql")
        first = cluster.serving("db")
        for name in set(cluster.nodes) - {first.name}:
            cluster.site.run(first.name, COPY_CONFIGURATION.format(address=machines[name].address))
        commits = Commits(cluster).started()

        replicas = cluster.wait_in_sync(3)
        successor = machines[replicas["members"][1]]
        with riding_through("power cut of the primary", commits):
            cluster.power_off(first)
        assert cluster.serving("db") is successor

        cluster.wait_in_sync(2)
        with riding_through("power cut of its successor", commits):
            cluster.power_off(successor)
        assert cluster.serving("db").name == replicas["follower"]
