"""One of three replicas does not leave with the only copy of a snapshot, on real daemons."""

import contextlib

import pytest

from tests.e2e.cluster.test_previews import break_snapshots, holders, start
from tests.e2e.snapshots import steps
from tests.support.failing_disk import FailingDisk
from tests.support.listing import code_of, ctl, follow, wait_listed
from tests.support.nodes import Nodes
from tests.support.three_replicas import create_three, wait_three

pytestmark = pytest.mark.slow

REMOVALS = {
    "move": ("move", "db", "--from=alpha"),
    "shrink": ("set", "db", "replicas=2"),
    "drain": ("node", "drain", "alpha", "--replicas"),
}


@pytest.fixture
def three():
    """Four nodes, and the disk of alpha's snapshots. Alpha is the primary of three replicas."""
    with Nodes.make(4, lease_s=2) as nodes, contextlib.ExitStack() as stack:
        alpha = nodes["alpha"]
        disk = stack.enter_context(FailingDisk.make(alpha.folder / "disk"))
        stack.callback(alpha.clean_up)
        stack.callback(disk.release)
        alpha.state_dir.mkdir(exist_ok=True, mode=0o700)
        (alpha.state_dir / "snapshots").symlink_to(disk.mount)
        start(nodes)
        create_three(nodes, "db", "--nodes=alpha,beta,gamma")
        ctl(alpha, "switch", "db", "--to=alpha")
        wait_three(nodes, "db")
        yield nodes, disk


def take_only_on_alpha(nodes):
    """Return the files that keep the others from storing that snapshot."""
    obstacles = break_snapshots(nodes["beta"]), break_snapshots(nodes["gamma"])
    ctl(nodes["alpha"], "snapshot", "create", "db", "monday")
    return obstacles


def restart_alpha_as_opening_follower(nodes, disk):
    alpha, beta = nodes["alpha"], nodes["beta"]
    ctl(alpha, "switch", "db", "--to=beta")
    wait_three(nodes, "db")
    alpha.stop()
    beta.wait_volume(lambda v: "gamma" in v["replicas"]["members"], "has a secondary", "db")
    disk.hold("read")
    alpha.start()
    disk.wait_held("read")
    assert wait_three(nodes, "db").follower is alpha


def has_left(volume):
    return "alpha" not in volume["nodes"]


def wait_held_up(node, words):
    volume = wait_listed(node, "db", lambda volume: has_left(volume) or words in str(volume))
    assert not has_left(volume)
    return volume


def test_a_snapshot_that_gets_an_only_copy_after_the_request_is_fetched_first(three):
    nodes, _disk = three
    beta = nodes["beta"]
    # The replica cannot go while it is primary, and it stays primary while it has a client.
    with steps.connected(nodes["alpha"], "db"):
        ctl(beta, *REMOVALS["move"], "--background")
        obstacles = take_only_on_alpha(nodes)
    wait_held_up(beta, "good copy of the snapshot db@monday")
    for obstacle in obstacles:
        obstacle.unlink()
    wait_listed(beta, "db", has_left, deadline_s=120)
    assert list(holders(beta)) == ["monday"]


@pytest.mark.parametrize("change", REMOVALS)
def test_a_confirmed_removal_does_not_wait_for_that_snapshot(three, change):
    nodes, _disk = three
    beta = nodes["beta"]
    take_only_on_alpha(nodes)
    ctl(nodes["alpha"], "switch", "db", "--to=beta")
    nodes["alpha"].stop()
    beta.wait_volume(lambda v: "gamma" in v["replicas"]["members"], "has a secondary", "db")
    nodes["alpha"].start()
    wait_three(nodes, "db")
    subject = "alpha" if change == "drain" else "db"
    ctl(beta, *REMOVALS[change], f"--confirm={subject}", "--background")
    wait_listed(beta, "db", has_left, deadline_s=120)
    assert not holders(beta)


def test_the_removal_of_a_follower_that_is_opening_its_snapshots_asks_first(three):
    nodes, disk = three
    take_only_on_alpha(nodes)
    restart_alpha_as_opening_follower(nodes, disk)
    for request in REMOVALS.values():
        assert code_of(nodes["beta"], *request, "--background") == "SNAPSHOTS_AT_STAKE"


@pytest.mark.parametrize("change", ["move", "shrink"])
def test_a_confirmation_does_not_cover_a_snapshot_that_was_not_listed(three, change):
    nodes, disk = three
    beta = nodes["beta"]
    take_only_on_alpha(nodes)
    restart_alpha_as_opening_follower(nodes, disk)
    ctl(beta, *REMOVALS[change], "--confirm=db", "--background")
    wait_held_up(beta, "does not list")
    disk.release()
    volume = wait_held_up(beta, "good copy of the snapshot db@monday")
    follow(nodes, volume["next"], 2)
    wait_listed(beta, "db", has_left, deadline_s=120)


@pytest.mark.parametrize("change", REMOVALS)
def test_a_stopped_replica_does_not_leave_before_it_has_listed_its_snapshots(three, change):
    nodes, _disk = three
    alpha, beta = nodes["alpha"], nodes["beta"]
    if change == "move":  # that request is refused once the replica is stopped
        with steps.connected(alpha, "db"):
            ctl(beta, *REMOVALS[change], "--background")
            obstacles = take_only_on_alpha(nodes)
        wait_held_up(beta, "good copy of the snapshot db@monday")
        ctl(alpha, "volume", "stop", "db")
    else:
        obstacles = take_only_on_alpha(nodes)
        ctl(alpha, "switch", "db", "--to=beta")
        wait_three(nodes, "db")
        ctl(alpha, "volume", "stop", "db")
        ctl(beta, *REMOVALS[change], "--background")
    volume = wait_held_up(beta, "is stopped on alpha, which may have the only copy")
    for obstacle in obstacles:
        obstacle.unlink()
    follow(nodes, volume["next"], 1)
    wait_listed(beta, "db", lambda v: has_left(v) or len(v["nodes"]) == 2, deadline_s=120)
    assert list(holders(beta)) == ["monday"]
