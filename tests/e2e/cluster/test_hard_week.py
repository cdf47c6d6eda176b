"""Three nodes with two disks each lose a disk, and then a machine, and need one command."""

import shutil

import pytest

from repl.api.cluster_commands import ClusterList
from tests.e2e.readme_blocks import MACHINES
from tests.e2e.site import blank_site
from tests.support.daemon import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

NODES = ("alpha", "beta", "gamma")
VOLUMES = ("one", "two", "three")
SETTINGS = 'backings = ["/srv/repl", "/srv/second"]\\nreplace_after = 5'


def uri(name):
    return f"'nbd+unix:///{name}?socket=/run/repl/nbd.sock'"


def set_up(site):
    site.run(
        "alpha",
        """replctl cluster init c alpha=10.0.0.1 beta=10.0.0.2 witness=10.0.0.3
        replctl cluster add gamma=10.0.0.4 --dir c
        replctl cluster join c/alpha.tgz
        ssh 10.0.0.2 replctl cluster join - <c/beta.tgz
        ssh 10.0.0.3 replctl cluster join - <c/witness.tgz
        ssh 10.0.0.4 replctl cluster join - <c/gamma.tgz""",
    )
    for name, nodes in zip(VOLUMES, ("alpha,beta", "beta,gamma", "gamma,alpha"), strict=True):
        site.run("alpha", f"replctl create {name} 8MiB --nodes {nodes}")
    for node in NODES:
        site.run(
            node,
            f"""mkdir /srv/second
            sed -i 's|^backings = .*|{SETTINGS}|' /etc/repl/repld.toml
            replctl config reload
            replctl disk mark {node} /srv/second""",
        )
    for name, volume in wait_redundant(site).items():
        site.run(volume["primary"], f"echo data of {name} | nbdcopy --flush - {uri(name)}")


def listing(site):
    return site.client("gamma").run(ClusterList())


def wait_redundant(site, without=(), level="ok"):
    """Wait until each volume is in sync on two nodes, and uses none of these nodes and files."""

    def seen():
        volumes = {each["name"]: each for each in listing(site)["volumes"]}
        for each in volumes.values():
            assert each["in_sync"] and each["level"] == level and not each["move"], each
            assert not {*each["backings"], *each["backings"].values()} & {*without}, each
        return volumes

    return wait_for(seen, what="all volumes are redundant", deadline_s=240)


def test_a_cluster_outlives_a_disk_and_a_voters_machine_with_one_command():
    with blank_site(names=(*MACHINES, "gamma")) as site:
        set_up(site)
        backings = [each["backings"].get("beta", "") for each in listing(site)["volumes"]]
        disk = max(backings).rpartition("/")[0]
        site.power_off("beta")
        shutil.rmtree(folder := site.machines["beta"].folder / disk[1:])
        folder.mkdir()
        site.boot("beta")
        wait_redundant(site, without=[each for each in backings if each.startswith(f"{disk}/")])
        assert not any(folder.iterdir())

        site.machines["alpha"].power_off()
        wait_redundant(site, without=["alpha"], level="degraded")
        command = "replctl cluster vote --from alpha"

        def is_advised():
            # A volume that has just been rebuilt first reports that its failover is not armed.
            steps = {each["next"] for each in listing(site)["volumes"]}
            assert all(command in step for step in steps), steps
            return True

        wait_for(is_advised, what="each volume advises a new vote")
        site.run("gamma", command)

        for name, volume in wait_redundant(site, without=["alpha"]).items():
            site.run(volume["primary"], f"nbdcopy {uri(name)} {name}; grep -a 'of {name}' {name}")
        site.machines["beta"].power_off()
        for name in VOLUMES:
            site.run("gamma", f"replctl wait {name} --for primary --timeout 60")
            site.run("gamma", f"nbdcopy {uri(name)} {name}; grep -a 'data of {name}' {name}")
