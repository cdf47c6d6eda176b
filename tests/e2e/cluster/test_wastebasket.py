"""Deleted volumes and former replicas on real daemons: what is kept, comes back, and yields."""

import contextlib
import os
import shutil
import subprocess

import pytest

from repl.config.disk_marks import MARK_NAME
from repl.core.model.lineage import LINEAGE_KEPT
from tests.e2e.cluster.test_commands import DATA, start, transfer
from tests.e2e.snapshots import steps
from tests.support.attached import own_mounts
from tests.support.daemon import MIB, ROOT, wait_for
from tests.support.listing import (
    cluster_of,
    code_of,
    ctl,
    follow,
    kept_by,
    listed,
    wait_healthy,
    wait_listed,
)
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_3, released_tree
from tests.support.small_disk import loop_device_on

LATE = b"late" * 1024


def create(node, name="db", *words, nodes="alpha,beta", size="8MiB"):
    ctl(node, "create", name, size, f"--nodes={nodes}", *words)
    return wait_listed(node, name, lambda volume: volume["level"] == "ok")


def delete(node, name="db", *words):
    return ctl(node, "delete", name, f"--confirm={name}", *words)


def states(node, name="db"):
    return {each["node"]: (each["cause"], each["data"]) for each in kept_by(node, name)}


def wait_down(node, name):
    wait_for(lambda: name in [n["name"] for n in cluster_of(node)["nodes"] if not n["up"]])


def all_files(nodes):
    folders = [(n.backings, *(n.state_dir / d for d in ("snapshots", "digests"))) for n in nodes]
    return [
        path
        for each in folders
        for folder in each
        for path in folder.glob("*")
        if path.name != MARK_NAME
    ]


def test_a_deleted_volume_comes_back_with_its_snapshots_beside_a_new_one_of_its_name():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        old = create(alpha, "db", "spin=false")
        transfer(alpha, "db", DATA)
        ctl(alpha, "snapshot", "create", "db", "then")
        transfer(alpha, "db", LATE)
        assert delete(gamma)["changed"] and not delete(gamma)["changed"]
        assert states(gamma) == dict.fromkeys(("alpha", "beta"), ("deleted", "current"))
        assert "db" in gamma.ctl_ok("list", "--deleted")
        create(alpha)
        assert transfer(alpha, "db") == bytes(len(DATA))
        assert code_of(gamma, "undelete", "db") == "VOLUME_EXISTS"
        back = ctl(gamma, "undelete", "db", "--as=back")["entry"]
        assert back["id"] != old["id"] and back["settings"] == old["settings"]
        assert transfer(nodes[back["primary"]], "back") == LATE
        assert not ctl(beta, "undelete", "db", "--as=back")["changed"]
        wait_listed(gamma, "back", lambda volume: volume["level"] == "ok")
        nodes[back["primary"]].kill()
        (heir := nodes[back["nodes"][1]]).wait_primary("back")
        assert transfer(heir, "back") == LATE and steps.read(heir, "back@then").startswith(DATA)


@pytest.mark.slow
def test_a_purge_and_the_end_of_the_time_leave_no_file():
    with Nodes.make(3, cluster=("keep_deleted = 8",)) as nodes:
        alpha, _beta, gamma = start(nodes)
        for words in (["--purge"], []):
            create(alpha)
            ctl(alpha, "snapshot", "create", "db", "then")
            delete(gamma, "db", *words)
            assert bool(all_files(nodes)) != bool(words)
        wait_for(lambda: not all_files(nodes) and not kept_by(gamma), what="the time has run out")
        assert len(alpha.events("KEPT_ERASED")) == 2
        assert code_of(gamma, "undelete", "db") == "NOT_KEPT"


@pytest.mark.slow
def test_an_older_replica_comes_back_only_on_an_order_to_lose_data():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        beta.kill()
        transfer(alpha, "db", LATE)
        delete(gamma, "db", "--background")
        wait_for(lambda: states(gamma))
        alpha.kill()
        beta.start()
        wait_down(gamma, "alpha")
        both = {"alpha": ("deleted", "current"), "beta": ("deleted", "older")}
        wait_for(lambda: states(gamma) == both)
        assert code_of(gamma, "undelete", "db") == "KEPT_NOT_CURRENT"
        assert not listed(gamma)
        ctl(gamma, "undelete", "db", "--from=beta", "--lose-data")
        assert transfer(beta, "db") == DATA


@pytest.mark.slow
def test_a_replaced_replica_stays_when_the_volume_has_lost_its_own():
    with Nodes.make(3, cluster=("replace_after = 1", "keep_deleted = 0"), lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        beta.kill()
        wait_listed(gamma, "db", lambda v: v["in_sync"] and "beta" not in v["nodes"], 120)
        for node in (alpha, gamma):
            node.wipe()
        nodes.start()
        advice = wait_listed(beta, "db", lambda v: "db-former-1" in v["next"])["next"]
        assert code_of(alpha, "volume", "adopt", "db") == "OTHER_REPLICA_HAS_DATA"
        follow(nodes, advice)
        assert transfer(beta, "db-former-1") == DATA


@pytest.mark.slow
def test_a_replica_that_has_moved_away_expires_beside_a_healthy_volume():
    with Nodes.make(3, cluster=("keep_deleted = 5",)) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha)
        ctl(alpha, "snapshot", "create", "db", "then")
        ctl(alpha, "move", "db", "--from=beta", "--to=gamma")
        assert states(gamma) == {"beta": ("retired", "older")}
        ctl(alpha, "snapshot", "delete", "db", "then")
        wait_for(lambda: not all_files([beta]), what="it has expired")


def overwrite(nodes, name):
    """Give a node's replica of `db` an undo version that begins with `LATE`."""
    node = nodes[name]
    source = "beta" if name == "alpha" else "alpha"
    ctl(node, "switch", "db", f"--to={source}")
    with open(wait_healthy(node, "db")["backings"][name], "r+b") as file:
        file.write(LATE)
    ctl(node, "resync", "db", "--full", f"--from={source}", "--confirm=db")
    wait_for(lambda: node.events("FULL_RESYNC_COMPARED"), what="it is overwritten")
    wait_healthy(node, "db")


def undo_image(node, name, folder):
    ctl(node, "undo", "image", name, str(folder / "image"))
    return (folder / "image").read_bytes()[: len(DATA)]


def only_copy_left(node):
    """Wait until all copies that can expire have done so, and return the one that stays."""
    wait_for(
        lambda: all("undelete" in each["next"] for each in kept_by(node)),
        what="the others have expired",
    )
    (copy,) = kept_by(node)
    return copy


def look_at(node, copy):
    """Follow the advice for a copy that stays, and call the new volume `old`."""
    command = copy["next_steps"][0]["command"]
    ctl(node, *command.replace("NAME", "old").split()[1:])


@pytest.mark.slow
def test_an_undo_version_outlasts_the_move_of_its_replica(tmp_path):
    with Nodes.make(3, cluster=("keep_deleted = 0",), lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        overwrite(nodes, "beta")
        ctl(alpha, "move", "db", "--from=beta", "--to=gamma")
        (copy,) = wait_for(lambda: [each for each in kept_by(gamma) if "undo" in each["why"]])
        ctl(alpha, "move", "db", "--from=gamma", "--to=beta")
        look_at(gamma, copy)
        assert undo_image(beta, "old", tmp_path) == LATE + DATA[len(LATE) :]


@pytest.mark.slow
def test_the_undo_versions_of_both_replicas_outlast_an_undelete(tmp_path):
    with Nodes.make(3, cluster=("keep_deleted = 15",), lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        overwrite(nodes, "beta")
        overwrite(nodes, "alpha")
        delete(gamma)
        ctl(gamma, "undelete", "db", "--from=alpha")
        look_at(gamma, only_copy_left(gamma))
        assert undo_image(beta, "old", tmp_path) == LATE + DATA[len(LATE) :]


@pytest.mark.slow
def test_the_previews_of_a_deletion_and_of_a_purge_count_the_undo_versions():
    def counts(*words):
        replicas = delete(gamma, "db", "--dry-run", *words)["preview"]["replicas"]
        return {each["node"]: each["undo_versions"] for each in replicas}

    with Nodes.make(3, lease_s=2) as nodes:
        alpha, _beta, gamma = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        overwrite(nodes, "beta")
        assert counts() == {"alpha": 0, "beta": 1}
        delete(gamma)
        assert counts("--purge") == {"alpha": 0, "beta": 1}


@pytest.mark.slow
def test_the_writes_of_a_retired_replica_outlast_an_undelete():
    with Nodes.make(3, cluster=("keep_deleted = 15",), lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        beta.kill()
        transfer(alpha, "db", LATE)
        alpha.kill()
        beta.start()
        wait_down(gamma, "alpha")
        ctl(beta, "promote", "db", "--lose-data=db")
        ctl(beta, "move", "db", "--from=alpha", "--to=gamma", "--background")
        wait_listed(beta, "db", lambda v: v["in_sync"] and "alpha" not in v["nodes"], 120)
        alpha.start()
        wait_for(lambda: [each for each in kept_by(gamma) if "writes" in each["why"]])
        delete(gamma)
        ctl(gamma, "undelete", "db")
        look_at(gamma, only_copy_left(gamma))
        assert transfer(alpha, "old") == LATE


@pytest.mark.slow
def test_an_undelete_keeps_the_good_copy_of_a_damaged_block():
    with Nodes.make(3, cluster=("keep_deleted = 15",), lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        backing = create(alpha)["backings"]["alpha"]
        transfer(alpha, "db", DATA)
        ctl(alpha, "verify", "db")
        with open(backing, "r+b") as file:
            file.write(LATE)
        assert alpha.ctl("verify", "db").returncode
        delete(gamma)
        ctl(gamma, "undelete", "db", "--from=alpha")
        look_at(gamma, only_copy_left(gamma))
        assert transfer(beta, "old") == DATA


@pytest.mark.slow
def test_a_former_replica_expires_although_the_primary_never_held_its_deleted_snapshot():
    with Nodes.make(4, lease_s=2) as nodes:
        alpha, beta, gamma, delta = start(nodes)
        create(alpha)
        ctl(alpha, "snapshot", "create", "db", "then")
        ctl(alpha, "move", "db", "--from=beta", "--to=gamma")
        wait_for(lambda: states(gamma))
        ctl(alpha, "snapshot", "delete", "db", "then")
        ctl(alpha, "move", "db", "--from=gamma", "--to=delta")
        ctl(alpha, "switch", "db")
        delta.wait_primary("db")
        beta.stop()  # each start takes a new proof
        beta.cluster = ("keep_deleted = 0",)
        beta.write_config()
        beta.start()
        wait_for(lambda: not all_files([beta]), what="it has expired")


@pytest.mark.slow
def test_a_former_replica_expires_after_its_generation_has_left_the_lineage():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        ctl(alpha, "move", "db", "--from=beta", "--to=gamma")
        wait_for(lambda: states(gamma))
        for keep_s in (3600, 0):
            beta.stop()  # each start takes a new proof
            for _ in range(LINEAGE_KEPT * 5 // 8):
                ctl(alpha, "switch", "db")
            beta.cluster = (f"keep_deleted = {keep_s}",)
            beta.write_config()
            beta.start()
            if keep_s:
                wait_for(lambda: list(beta.state_dir.glob("wastebasket/*/ancestry.json")))
        wait_for(lambda: not all_files([beta]), what="it has expired")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["unmounted", "reinstalled"])
def test_the_file_of_a_node_that_missed_the_deletion_is_listed(fault):
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        beta.stop()
        (file,) = beta.backings.glob("[!.]*")
        if fault == "unmounted":
            file.rename(away := beta.folder / "away")
            beta.start()
        else:
            shutil.rmtree(beta.state_dir)
        delete(gamma, "db", "--background")
        if fault == "unmounted":
            wait_for(lambda: states(gamma).get("beta") == ("deleted", "missing"))
            away.rename(file)
            wait_for(lambda: states(gamma)["beta"][1] != "missing")
        else:
            beta.start()
            wait_for(lambda: states(gamma).get("beta") == ("found", "unknown"))
            assert code_of(gamma, "undelete", "db", "--from=beta") == "KEPT_NOT_CURRENT"
            ctl(gamma, "undelete", "db", "--from=beta", "--lose-data")
            assert transfer(beta, "db") == DATA
            delete(gamma, "db", "--purge")
        (volume_id,) = {each["id"] for each in wait_for(lambda: kept_by(gamma))}
        delete(gamma, "db", "--purge", f"--id={volume_id}")
        assert not all_files(nodes)


@pytest.mark.slow
def test_a_node_of_release_0_3_is_named_before_it_keeps_nothing():
    with Nodes.make(3, lease_s=2) as nodes:
        nodes["alpha"].root = released_tree(RELEASE_0_3)
        alpha, beta, gamma = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        refused = gamma.ctl("delete", "db")
        assert refused.returncode == 7 and "alpha" in refused.stderr
        delete(gamma)
        assert states(gamma) == {"beta": ("deleted", "current")}
        ctl(gamma, "undelete", "db")
        assert transfer(beta, "db") == DATA
        wait_healthy(alpha, "db")


@pytest.mark.slow
def test_no_order_erases_another_volume_of_the_same_name():
    with Nodes.make(3) as nodes:
        alpha, _beta, gamma = nodes
        gamma.root = released_tree(RELEASE_0_3)
        start(nodes)
        gamma.root = ROOT  # its package is upgraded, and its daemon is not restarted yet
        old = create(alpha)["id"]
        delete(alpha)
        create(alpha)
        by_id = ("delete", "db", "--purge", f"--id={old}", "--confirm=db")
        assert code_of(gamma, *by_id) == code_of(gamma, "list", "--deleted") == "DAEMON_TOO_OLD"
        for node in ("alpha", "beta"):
            ctl(nodes[node], "volume", "stop", "db")
        assert [delete(alpha, "db", "--purge")["changed"] for _ in range(2)] == [True, False]
        assert [each["id"] for each in kept_by(alpha)] == [old, old]


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_a_volume_on_devices_comes_back_on_both(tmp_path):
    with contextlib.ExitStack() as stack:
        devices = {}
        for node in ("alpha", "beta"):
            (tmp_path / node).write_bytes(bytes(8 * MIB))
            devices[node] = stack.enter_context(loop_device_on(tmp_path / node))
        nodes = stack.enter_context(Nodes.make(2, lease_s=2))
        alpha, _beta = start(nodes)
        first = create(alpha, "db", *(f"--backing={n}={d}" for n, d in devices.items()))["primary"]
        transfer(nodes[first], "db", DATA)
        delete(alpha)
        ctl(alpha, "undelete", "db")
        assert transfer(nodes[wait_healthy(alpha, "db")["primary"]], "db") == DATA
        wait_for(lambda: not kept_by(alpha), what="both devices are in use again")
        assert not any(path for node in nodes for path in node.backings.glob("[!.]*"))


@pytest.fixture
def small_nodes():
    """Two nodes, each with 96 MiB for its backings and snapshots."""
    if os.geteuid():
        pytest.skip("needs root")
    with own_mounts(), Nodes.make(2, lease_s=2) as nodes:
        for node in nodes:
            subprocess.run(
                ["mount", "-t", "tmpfs", "-osize=96M", "disk", node.backings], check=True
            )
            node.set_up_disks()
        try:
            start(nodes)
            yield nodes
        finally:
            for node in nodes:
                node.kill()
                subprocess.run(["umount", "--lazy", node.backings], check=True)


def fill(node, name, size_bytes, data=b"x"):
    with steps.connected(node, name) as handle:
        for offset in range(0, size_bytes, MIB):
            handle.pwrite(data * MIB, offset)
        handle.flush()


@pytest.mark.slow
def test_the_oldest_entry_yields_to_a_new_volume(small_nodes):
    alpha, beta = small_nodes
    ids = []
    for name in ("old", "new"):
        ids.append(create(alpha, name, size="32MiB")["id"])
        fill(alpha, name, 32 * MIB)
        delete(alpha, name)
    create(alpha, size="48MiB")
    fill(alpha, "db", 48 * MIB)
    wait_for(lambda: [each["name"] for each in kept_by(alpha)] == ["new", "new"])
    for node in (alpha, beta):
        assert [each["id"] for each in node.events("KEPT_YIELDED")] == ids[:1]
        assert not node.events("DISK_FULL")


@pytest.mark.slow
def test_an_entry_yields_before_a_snapshot_is_given_up(small_nodes):
    alpha, beta = small_nodes
    create(alpha, "old", size="48MiB")
    fill(alpha, "old", 48 * MIB)
    create(alpha, "db", f"snapshot_dir={alpha.backings}", size="16MiB")  # for both nodes
    fill(alpha, "db", 16 * MIB)
    delete(alpha, "old")
    ctl(alpha, "snapshot", "create", "db", "then")
    fill(alpha, "db", 16 * MIB, b"y")
    assert steps.read(alpha, "db@then") == steps.read(beta, "db@then") == b"x" * 16 * MIB
    assert alpha.events("KEPT_YIELDED")


@pytest.mark.slow
def test_a_refused_grow_erases_nothing_and_an_undelete_needs_no_free_room(small_nodes):
    alpha, _beta = small_nodes
    create(alpha, "old", size="48MiB")
    fill(alpha, "old", 8 * MIB)
    delete(alpha, "old")
    create(alpha, "db", "preallocate=true", size="56MiB")
    small_nodes.voters.kill()  # so that only the disks can refuse
    assert code_of(alpha, "volume", "grow", "db", "10GiB") == "GROW_NO_ROOM"
    small_nodes.voters.start()
    wait_for(lambda: not cluster_of(alpha)["stale"] and len(kept_by(alpha)) == 2)
    wait_for(lambda: all(each["up"] for each in cluster_of(alpha)["nodes"]))
    reply = ctl(alpha, "undelete", "old")
    assert reply["notes"]
    assert transfer(small_nodes[reply["entry"]["primary"]], "old") == b"x" * len(DATA)
