"""Real daemons create, grow, shrink, move, rebuild and drain a volume with three replicas."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess

import pytest

from tests.e2e.snapshots import steps
from tests.support import libnbd
from tests.support.attached import own_mounts
from tests.support.daemon import MIB, wait_for
from tests.support.ledger import Ledger
from tests.support.ledger_client import RestingClient
from tests.support.listing import (
    DEADLINE_S,
    ctl,
    error_of,
    kept_by,
    listed,
    wait_all_up,
    wait_listed,
)
from tests.support.nodes import Nodes
from tests.support.small_disk import loop_device_on
from tests.support.three_replicas import (
    Roles,
    assert_backings_equal,
    backings_of,
    create_three,
    judge_three,
    running_nodes,
    wait_serving,
    wait_three,
)

pytestmark = pytest.mark.slow

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
FIRST_THREE = "--nodes=alpha,beta,gamma"


@pytest.fixture(scope="module")
def cluster():
    """Four nodes. delta creates three replicas by default, and gamma has a second disk."""
    mounts = own_mounts() if os.geteuid() == 0 else contextlib.nullcontext()
    with mounts, Nodes.make(4, lease_s=2.0) as made:
        made["delta"].cluster = ("replicas = 3",)
        made["gamma"].more_disks = (made["gamma"].folder / "second",)
        for node in made:
            node.write_config()
        yield made


@pytest.fixture
def nodes(cluster):
    """The shared cluster, with all nodes up and without volumes."""
    cluster.start()
    wait_all_up(cluster.all)
    yield cluster
    cluster.start()
    for name in listed(cluster["alpha"]):
        wait_serving(cluster, name)
        ctl(cluster["alpha"], "delete", name, "--purge", "--confirm", name)


@contextlib.contextmanager
def in_use(primary):
    """Yield the ledger of a client that writes to db meanwhile, and must notice nothing."""
    ledger = Ledger(4 * MIB // 4096, seed=1)
    with RestingClient(ledger, primary.uri("db"), depth=4) as client:
        client.wait_acknowledged(50)
        yield ledger
        client.wait_acknowledged(50)
    assert not (client.error_replies or client.connection_losses)


def in_sync_on(nodes, name="db"):
    return set(wait_serving(nodes, name).volume(name)["replicas"]["in_sync"])


def test_a_creation_returns_with_three_replicas_in_sync_and_so_does_a_copy(nodes):
    ctl(nodes["delta"], "create", "db", "4MiB", FIRST_THREE)
    assert in_sync_on(nodes) == {"alpha", "beta", "gamma"}
    content = steps.write(nodes["alpha"], (0, MIB), volume="db")
    ctl(nodes["alpha"], "snapshot", "create", "db", "first")
    entry = ctl(nodes["beta"], "create", "copy", "--from=db@first", "replicas=3")["entry"]
    assert in_sync_on(nodes, "copy") == set(entry["nodes"])
    assert len(entry["nodes"]) == 3
    assert all(path.read_bytes() == content for path in backings_of(nodes, "copy").values())


def test_the_third_replica_of_a_large_new_volume_stays_sparse(nodes):
    create_three(nodes, "db", size="2GiB")
    assert max(path.stat().st_blocks for path in backings_of(nodes, "db").values()) * 512 < MIB


@as_root
def test_a_new_filesystem_is_on_all_three_replicas_of_which_one_is_a_device(nodes, tmp_path):
    (tmp_path / "device").write_bytes(bytes(16 * MIB))
    with loop_device_on(tmp_path / "device") as device:
        arguments = ["--mkfs=ext4", FIRST_THREE, f"--backing=gamma={device}"]
        create_three(nodes, "db", *arguments, size="16MiB")
        assert len({path.read_bytes() for path in backings_of(nodes, "db").values()}) == 1
        check = ["/sbin/e2fsck", "-fn", str(backings_of(nodes, "db")["beta"])]
        subprocess.run(check, check=True, capture_output=True)
        ctl(nodes["alpha"], "delete", "db", "--purge", "--confirm", "db")


@as_root
def test_nothing_is_left_of_a_creation_whose_third_device_holds_data(nodes, tmp_path):
    with contextlib.ExitStack() as stack:
        backings = []
        for name, head in (("alpha", b""), ("beta", b""), ("gamma", b"data")):
            (tmp_path / name).write_bytes(head.ljust(4 * MIB, b"\0"))
            device = stack.enter_context(loop_device_on(tmp_path / name))
            backings.append(f"--backing={name}={device}")
        request = ["create", "db", "4MiB", "replicas=3", FIRST_THREE, *backings]
        assert error_of(nodes["alpha"], *request)["code"] == "BACKING_UNKNOWN"
        assert not listed(nodes["alpha"])
        assert (tmp_path / "gamma").read_bytes().startswith(b"data")


def test_a_volume_in_use_goes_from_two_replicas_to_three_and_back_twice(nodes):
    alpha = nodes["alpha"]
    ctl(alpha, "create", "db", "4MiB", "--nodes=alpha,beta")
    with in_use(alpha) as ledger:
        third = ctl(alpha, "set", "db", "replicas=3")["entry"]["nodes"][2]
        assert in_sync_on(nodes) == {"alpha", "beta", third}
        assert ctl(alpha, "set", "db", "replicas=2")["entry"]["nodes"] == ["alpha", "beta"]
        assert [each["node"] for each in kept_by(alpha, "db")] == [third]
        assert not alpha.volume("db").get("replicas")
        ctl(alpha, "set", "db", "replicas=3")
    judge_three(nodes, "db", ledger)


def test_two_replicas_are_the_two_that_live(nodes):
    primary, secondary, follower = create_three(nodes, "db", FIRST_THREE)
    steps.write(primary, (0, MIB), volume="db")
    secondary.kill()
    entry = ctl(primary, "set", "db", "replicas=2")["entry"]
    assert set(entry["nodes"]) == {primary.name, follower.name}
    steps.write(primary, (0, MIB), volume="db")
    assert_backings_equal(nodes, "db", count=2)


def test_a_secondary_moves_while_the_volume_is_in_use(nodes):
    primary, secondary, follower = create_three(nodes, "db", FIRST_THREE)
    with in_use(primary) as ledger:
        ctl(primary, "move", "db", "--from", secondary.name, "--to", "delta")
        assert in_sync_on(nodes) == {primary.name, follower.name, "delta"}
    judge_three(nodes, "db", ledger)
    assert [each["node"] for each in kept_by(primary, "db")] == [secondary.name]


def test_an_evacuation_moves_the_primary_with_its_snapshot(nodes):
    primary, secondary, _follower = create_three(nodes, "db", FIRST_THREE)
    content = steps.write(primary, (0, MIB), volume="db")
    ctl(primary, "snapshot", "create", "db", "first")
    ctl(secondary, "node", "drain", primary.name, "--replicas")
    ctl(secondary, "node", "resume", primary.name)
    assert primary not in judge_three(nodes, "db")
    ctl(secondary, "switch", "db", "--to", "delta")
    assert steps.read(nodes["delta"], "db@first") == content


def damage_all_but(spared, nodes, roles):
    """Fill db, take a snapshot, and damage one block on two replicas. Return the content."""
    content = steps.write(roles.primary, (0, 4 * MIB), volume="db")
    ctl(roles.primary, "snapshot", "create", "db", "first")
    ctl(roles.primary, "verify", "db")
    for node in roles:
        node.wait_volume(lambda v: v["digests"]["covered_share"] == 1, "is covered", "db")
    for name, path in backings_of(nodes, "db").items():
        if name != spared.name:
            with path.open("r+b") as file:
                os.pwrite(file.fileno(), b"rot", 3 * MIB + 33 * 4096)
                os.fsync(file.fileno())
    return content


@pytest.mark.parametrize(
    ("role", "restarts"), [("primary", False), ("follower", False), ("follower", True)]
)
def test_a_move_keeps_the_only_good_copy_of_a_block_until_it_has_healed_the_others(
    nodes, role, restarts
):
    roles = create_three(nodes, "db", FIRST_THREE)
    leaving = getattr(roles, role)
    content = damage_all_but(leaving, nodes, roles)

    ctl(leaving, "move", "db", "--from", leaving.name, "--to", "delta", "--background")
    wait_for(lambda: "only good copy" in str(listed(leaving, "db")), DEADLINE_S, "it waits")
    if restarts:
        leaving.kill()
        wait_for(lambda: "node remove" in str(listed(roles.primary, "db")), DEADLINE_S, "it waits")
        leaving.start()
    wait_for(lambda: leaving.name in in_sync_on(nodes), DEADLINE_S, "the replica is back")
    ctl(wait_serving(nodes, "db"), "verify", "db", "--heal", "--background")

    wait_for(lambda: "delta" in listed(leaving, "db")["nodes"], DEADLINE_S, "the move has ended")
    for node in judge_three(nodes, "db"):
        wait_for(lambda n=node: n.name in steps.holders(n, "db").get("first", ()), DEADLINE_S)
        assert steps.read(node, "db@first") == content
    assert steps.read(wait_serving(nodes, "db"), "db") == content


def test_a_shrink_keeps_the_only_good_copy_of_a_block_while_the_secondary_restarts(nodes):
    primary, secondary, follower = roles = create_three(nodes, "db", FIRST_THREE)
    content = damage_all_but(follower, nodes, roles)
    follower.stop()
    ctl(primary, "verify", "db", "--background")
    primary.wait_volume(lambda v: v["verify"]["differing_bytes"], "lists the damage", "db")

    ctl(primary, "set", "db", "replicas=2", "--background")
    wait_for(lambda: "only good copy" in str(listed(primary, "db")), DEADLINE_S, "it waits")
    secondary.stop()
    secondary.start()
    wait_for(lambda: secondary.name in in_sync_on(nodes), DEADLINE_S, "the secondary is back")
    follower.start()

    wait_listed(primary, "db", lambda v: len(v["nodes"]) == 2 and v["in_sync"])
    assert steps.read(wait_serving(nodes, "db"), "db") == content


@pytest.mark.parametrize("on_primary", [(), (1, 2)])
def test_a_shrink_ends_beside_damage_of_the_replica_that_leaves(nodes, on_primary):
    primary, _secondary, follower = roles = create_three(nodes, "db", FIRST_THREE)
    content = steps.write(primary, (0, 4 * MIB), volume="db")
    ctl(primary, "verify", "db")
    for node in roles:
        node.wait_volume(lambda v: v["digests"]["covered_share"] == 1, "is covered", "db")
    for node, places in ((primary, on_primary), (follower, (2, 3))):
        with backings_of(nodes, "db")[node.name].open("r+b") as file:
            for place in places:
                os.pwrite(file.fileno(), b"rot", place * MIB + 33 * 4096)
            os.fsync(file.fileno())
    ctl(primary, "verify", "db", exit_status=10)
    before = primary.volume("db")["generation"]["counter"]

    ctl(primary, "set", "db", "replicas=2", "--background")
    wait_listed(primary, "db", lambda v: len(v["nodes"]) == 2 and v["in_sync"], 30)
    serving = wait_serving(nodes, "db")
    assert serving.volume("db")["generation"]["counter"] <= before + 3
    assert steps.read(serving, "db") == content


def test_a_new_replica_keeps_running_when_its_copy_finds_damage(nodes):
    ctl(nodes["alpha"], "create", "db", "8MiB", "resync_rate_limit=1M", "--nodes=alpha,beta")
    primary = wait_serving(nodes, "db")
    steps.write(primary, (0, 8 * MIB), volume="db")
    ctl(primary, "verify", "db")
    for name, path in backings_of(nodes, "db").items():
        nodes[name].wait_volume(lambda v: v["digests"]["covered_share"] == 1, "is covered", "db")
        with path.open("r+b") as file:
            os.pwrite(file.fileno(), name.encode(), 3 * MIB + 33 * 4096)
            os.fsync(file.fileno())

    before = len(primary.events("RESYNC_FINISHED"))
    ctl(primary, "set", "db", "replicas=3", "--background")

    def crashes():
        return [each for node in nodes for each in node.events("WORKER_ENDED")]

    wait_for(lambda: crashes() or len(primary.events("RESYNC_FINISHED")) > before, deadline_s=60)
    assert not crashes()


def grow_beside_a_damaged_snapshot(nodes):
    """Add a replica while the only good copy of a snapshot is on a stopped secondary.

    Return the primary, that secondary, and the snapshot's content.
    """
    ctl(nodes["alpha"], "create", "db", "4MiB", "replicas=2", "--nodes=alpha,beta")
    primary = wait_serving(nodes, "db")
    secondary = nodes["beta" if primary.name == "alpha" else "alpha"]
    content = damage_all_but(secondary, nodes, Roles(primary, secondary, secondary))
    secondary.stop()
    primary.wait_volume(lambda v: not v["peers"][0]["in_sync"], "is alone", "db")
    assert steps.read(primary, "db") != content
    # The snapshot loses the damaged block, so no other node can copy it from the primary.
    steps.write(primary, (0, 4 * MIB), volume="db")
    ctl(primary, "set", "db", "replicas=3", "--background")
    primary.wait_volume(lambda v: v["snapshots"]["missing"], "is not copied", "db")
    return primary, secondary, content


@contextlib.contextmanager
def draining_past_a_takeover(nodes, primary, leaving):
    """Drain a stopped node, and stop the damaged primary. Yield while the next primary waits."""
    ctl(primary, "node", "drain", leaving.name, "--replicas", "--background")
    try:
        wait_for(lambda: "only good copy" in str(listed(primary, "db")), DEADLINE_S, "it waits")
        primary.stop()
        successor = wait_serving(nodes, "db")

        def waits():
            volume = listed(successor, "db")
            assert leaving.name in volume["nodes"]
            return volume["primary"] == successor.name and "only good copy" in str(volume)

        wait_for(waits, DEADLINE_S, "the new primary waits")
        yield
        nodes.start()
        wait_listed(successor, "db", lambda v: leaving.name not in v["nodes"] and v["in_sync"])
    finally:
        nodes.start()
        ctl(primary, "node", "resume", leaving.name)


def test_a_drain_keeps_the_only_good_copy_of_a_snapshot_while_a_new_replica_takes_over(nodes):
    primary, secondary, content = grow_beside_a_damaged_snapshot(nodes)
    with draining_past_a_takeover(nodes, primary, secondary):
        pass
    assert steps.read(wait_serving(nodes, "db"), "db@first") == content


def test_a_drain_keeps_the_only_good_copy_of_a_snapshot_that_an_idle_secondary_lacks(nodes):
    primary, secondary, follower = create_three(nodes, "db", FIRST_THREE)
    content = steps.write(primary, (0, 4 * MIB), volume="db")
    obstacle = secondary.state_dir / "snapshots"
    shutil.rmtree(obstacle, ignore_errors=True)
    obstacle.touch()
    try:
        ctl(primary, "snapshot", "create", "db", "first")
        steps.write(primary, (0, 4 * MIB), volume="db")
        follower.stop()
        for path in primary.state_dir.rglob("*.delta"):
            if (offset := path.read_bytes().find(content[:64])) >= 0:
                with path.open("r+b") as file:
                    os.pwrite(file.fileno(), b"rot", offset)
        with pytest.raises(libnbd.load().Error):
            steps.read(primary, "db@first")
        with draining_past_a_takeover(nodes, primary, follower):
            obstacle.unlink()
    finally:
        if obstacle.is_file():
            obstacle.unlink()
    assert steps.read(wait_serving(nodes, "db"), "db@first") == content


def test_a_shrink_keeps_the_only_good_copy_of_a_snapshot_that_a_new_replica_lacks(nodes):
    primary, secondary, content = grow_beside_a_damaged_snapshot(nodes)
    ctl(primary, "set", "db", "replicas=2", "--background")
    wait_for(lambda: "only good copy" in str(listed(primary, "db")), DEADLINE_S, "it waits")
    secondary.start()

    wait_listed(primary, "db", lambda v: len(v["nodes"]) == 2 and v["in_sync"])
    serving = wait_serving(nodes, "db")
    # The new replica may be the primary by now, and still be fetching the snapshot.
    wait_for(lambda: serving.name in steps.holders(serving, "db").get("first", ()), DEADLINE_S)
    assert steps.read(serving, "db@first") == content


def damage_saved_block(node, block):
    """Change the copy of a block that the node's snapshots have saved. Return its file."""
    (path,) = (each for each in node.state_dir.rglob("*.delta") if block in each.read_bytes())
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), b"rot", path.read_bytes().index(block))
        os.fsync(file.fileno())
    return path


@pytest.mark.parametrize("is_cut_short", [False, True])
def test_a_drain_keeps_the_only_good_copy_of_a_snapshot_while_the_damaged_node_restarts(
    nodes, is_cut_short
):
    ctl(nodes["alpha"], "create", "db", "4MiB", "replicas=2", "--nodes=alpha,beta")
    primary = wait_serving(nodes, "db")
    secondary = nodes["beta" if primary.name == "alpha" else "alpha"]
    content = steps.write(primary, (0, 4 * MIB), volume="db")
    ctl(primary, "snapshot", "create", "db", "first")
    steps.write(primary, (0, 4096), volume="db")
    secondary.stop()
    delta = damage_saved_block(primary, content[:4096])
    with pytest.raises(libnbd.load().Error):
        steps.read(primary, "db@first")

    ctl(primary, "node", "drain", secondary.name, "--replicas", "--background")
    try:
        wait_for(lambda: "only good copy" in str(listed(primary, "db")), DEADLINE_S, "it waits")
        primary.stop()
        if is_cut_short:
            os.truncate(delta, 0)
        primary.start()

        def waits():
            volume = listed(primary, "db")
            assert secondary.name in volume["nodes"]
            flaw = "has lost a snapshot" if is_cut_short else "has an unverified or"
            return flaw in str(volume)

        wait_for(waits, DEADLINE_S, "it still waits")
        secondary.start()
        wait_listed(primary, "db", lambda v: secondary.name not in v["nodes"] and v["in_sync"])
        assert steps.read(wait_serving(nodes, "db"), "db@first") == content
        assert primary.volume("db")["snapshots"]["lost_to_fault"] is False
    finally:
        nodes.start()
        ctl(primary, "node", "resume", secondary.name)


def begin_slow_move(nodes):
    """Begin to move the follower's replica to delta, and change one block. Return the roles."""
    roles = create_three(nodes, "db", FIRST_THREE)
    primary, secondary, follower = roles
    steps.write(primary, (0, 4 * MIB), volume="db")
    for node in roles:
        node.wait_volume(lambda volume: not volume["intent_bytes"], "has no intents", "db")
    ctl(primary, "set", "db", "resync_rate_limit=16KiB/s")
    ctl(primary, "move", "db", "--from", follower.name, "--to", "delta", "--background")
    for node in (primary, secondary):
        node.wait_volume(lambda v: (v["replicas"]["third"] or {}).get("name") == "delta", "", "db")
    steps.write(primary, (0, 4096), volume="db")
    return roles


def last_resync_bytes(source, target):
    return [e["bytes"] for e in source.events("RESYNC_STARTED") if e["target"] == target.name][-1]


def test_a_cancelled_move_sends_the_old_replica_only_the_changes(nodes):
    primary, _secondary, follower = begin_slow_move(nodes)
    ctl(primary, "move", "db", "--cancel")
    assert follower in judge_three(nodes, "db")
    assert last_resync_bytes(primary, follower) == 4096


@pytest.mark.parametrize("role", ["primary", "secondary"])
def test_the_leaving_replica_returns_with_only_the_changes_if_a_member_dies(nodes, role):
    roles = begin_slow_move(nodes)
    lost = getattr(roles, role)
    left = roles.secondary if role == "primary" else roles.primary
    lost.kill()
    pair = {left.name, roles.follower.name}
    wait_for(lambda: in_sync_on(nodes) == pair, DEADLINE_S, "the leaving replica is back")
    assert last_resync_bytes(left, roles.follower) == 4096
    lost.start()
    wait_all_up(nodes.all)
    ctl(left, "set", "db", "resync_rate_limit=")
    wait_for(lambda: "delta" in listed(left, "db")["nodes"], DEADLINE_S, "the move has ended")
    assert roles.follower not in judge_three(nodes, "db")


def test_a_member_moves_to_another_disk_of_its_node(nodes):
    gamma = nodes["gamma"]
    primary, *_others = create_three(nodes, "db", "--nodes=alpha,gamma,beta")
    disks = {gamma.backings, *gamma.more_disks} - {backings_of(nodes, "db")["gamma"].parent}
    (disk,) = disks
    with in_use(primary) as ledger:
        ctl(primary, "move", "db", "--from=gamma", "--to=gamma", f"--disk={disk}")
        assert "gamma" in in_sync_on(nodes)
    assert backings_of(nodes, "db")["gamma"].parent == disk
    judge_three(nodes, "db", ledger)


@pytest.mark.parametrize("role", ["primary", "secondary", "follower"])
def test_a_drained_node_stops_and_leaves_a_pair_in_sync(nodes, role):
    roles = create_three(nodes, "db", FIRST_THREE)
    drained = getattr(roles, role)
    staying = {each.name for each in roles if each is not drained}
    ctl(nodes["delta"], "node", "drain", drained.name)
    assert set(wait_serving(nodes, "db").volume("db")["replicas"]["members"]) == staying
    drained.kill()
    steps.write(wait_serving(nodes, "db"), (0, MIB), volume="db")
    assert in_sync_on(nodes) == staying
    drained.start()
    ctl(nodes["delta"], "node", "resume", drained.name)
    judge_three(nodes, "db")


def test_the_replica_of_a_dead_primary_is_rebuilt_on_a_spare():
    with running_nodes(4, cluster=("replace_after = 1",), lease_s=2.0) as nodes:
        dead, secondary, _follower = create_three(nodes, "db", FIRST_THREE)
        content = steps.write(dead, (0, MIB), volume="db")
        dead.kill()
        wait_listed(secondary, "db", lambda each: "delta" in each["nodes"], DEADLINE_S)
        assert steps.read(wait_three(nodes, "db").primary, "db") == content
        dead.start()
        wait_for(lambda: kept_by(dead, "db"), DEADLINE_S, "the old replica is in the wastebasket")
        assert dead not in judge_three(nodes, "db")
