"""Replicas that become unusable, on real daemons: each is rebuilt, or the status says why not."""

import shutil

import pytest

from tests.e2e.cluster.test_commands import DATA, start, transfer
from tests.e2e.cluster.test_wastebasket import create, states
from tests.support.daemon import wait_for
from tests.support.listing import code_of, ctl, error_of, follow, wait_healthy, wait_listed
from tests.support.nodes import Nodes

pytestmark = pytest.mark.slow


def boot_without_disk(node, disk=None):
    """Restart a node with an empty mount point. Return where the disk's files are."""
    node.kill()
    (disk := disk or node.backings).rename(away := node.folder / "away")
    disk.mkdir()
    node.start()
    return away


def wait_rebuilt(node, *names, volume="db"):
    wait_listed(node, volume, lambda v: v["level"] == "ok" and set(v["nodes"]) == set(names), 120)


def has_data(node):
    return next(node.backings.glob("db.*")).read_bytes().startswith(DATA)


@pytest.mark.parametrize(
    ("replace_after", "order"),
    [(1, ""), (0, "move db --from beta"), (0, "node drain beta --replicas")],
)
def test_a_replica_whose_disk_is_gone_after_a_boot_is_rebuilt(replace_after, order):
    with Nodes.make(3, cluster=(f"replace_after = {replace_after}",), lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        away = boot_without_disk(beta)
        if order:
            wait_listed(gamma, "db", lambda volume: "adopt" in volume["next"])
            ctl(gamma, *order.split())
        wait_rebuilt(gamma, "alpha", "gamma")
        assert has_data(gamma) and next(away.glob("db.*")).read_bytes().startswith(DATA)
        wait_for(lambda: states(gamma) == {"beta": ("retired", "missing")})


def test_a_backing_that_cannot_be_opened_is_rebuilt_by_its_advice():
    with Nodes.make(3, cluster=("replace_after = 0",), lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        beta.stop()
        (file,) = beta.backings.glob("db.*")
        file.unlink()
        file.mkdir()
        beta.start()
        advice = wait_listed(gamma, "db", lambda volume: "cannot be used" in volume["why"])["next"]
        assert "volumes.db" not in advice
        follow(nodes, advice, -1)
        wait_rebuilt(gamma, "alpha", "gamma")
        assert has_data(gamma)


def test_a_stopped_replica_is_not_rebuilt_and_the_refusal_says_how_to_go_on():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha)
        ctl(beta, "volume", "stop", "db")
        wait_listed(gamma, "db", lambda volume: "volume start" in volume["next"])
        assert code_of(gamma, "move", "db", "--from=beta") == "HEALING_WAITS"
        error = error_of(gamma, "node", "drain", "beta", "--replicas")
        assert error["code"] == "HEALING_WAITS"
        follow(nodes, error["next"])
        wait_rebuilt(gamma, "alpha", "gamma")


def test_a_reinstalled_node_rejoins_with_all_its_volumes_by_itself():
    with Nodes.make(2, lease_s=2) as nodes:
        alpha, beta = start(nodes)
        for name in ("db", "other"):
            create(alpha, name)
        beta.kill()
        shutil.rmtree(beta.state_dir)
        transfer(alpha, "db", DATA)
        beta.start()
        for name in ("db", "other"):
            beta.wait_volume(lambda v: v["disk_state"] == "up-to-date", "has rejoined", name, 60)
            wait_healthy(alpha, name)
        assert has_data(beta)
