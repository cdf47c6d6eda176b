"""Nodes with several disks, on real daemons: their marks, their room, and their replacement."""

import contextlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from repl.config.disk_marks import MARK_NAME
from tests.e2e.cluster.test_commands import DATA, start, transfer
from tests.e2e.cluster.test_rebuilding import boot_without_disk, wait_rebuilt
from tests.e2e.cluster.test_safe_orders import as_root
from tests.e2e.cluster.test_wastebasket import create, fill
from tests.support.attached import own_mounts
from tests.support.daemon import MIB, wait_for
from tests.support.listing import (
    cluster_of,
    code_of,
    ctl,
    error_of,
    follow,
    kept_by,
    listed,
    wait_listed,
)
from tests.support.nodes import Nodes

pytestmark = pytest.mark.slow


def add_disks(nodes):
    for node in nodes:
        node.more_disks = (node.folder / "second",)
        node.write_config()


def wait_disks(asked, node, *states):
    """Wait until a node's disks have these states, and return them as listed."""

    def seen():
        (disks,) = (n["disks"] for n in cluster_of(asked)["nodes"] if n["name"] == node.name)
        assert tuple(each["state"] for each in disks) == states
        return disks

    return wait_for(seen, deadline_s=60)


def backing_on(node, name="db"):
    return Path(listed(node, name)["backings"][node.name])


@contextlib.contextmanager
def mounted(nodes, sizes):
    """Give each directory a filesystem of its own, with that size. Start the nodes."""
    with contextlib.ExitStack() as stack:
        for folder, size in sizes.items():
            subprocess.run(["mount", "-t", "tmpfs", f"-osize={size}", "disk", folder], check=True)
            stack.callback(subprocess.run, ["umount", "--lazy", folder], check=True)
        for node in nodes:
            node.write_config()
            stack.callback(lambda node=node: node.process and node.kill())
        yield start(nodes)


def test_an_unmounted_disk_offers_no_room_until_the_advice_marks_its_successor():
    with Nodes.make(2, cluster=("replace_after = 1",), lease_s=2) as nodes:
        alpha, beta = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        boot_without_disk(beta)
        (disk,) = wait_disks(alpha, beta, "unmarked")
        assert not disk["room_bytes"] and code_of(alpha, "create", "new", "8MiB") == "NO_PLACE"
        assert disk["next"] in alpha.ctl_ok("list") and not any(beta.backings.iterdir())
        assert "DISK_UNUSABLE" in [each["code"] for each in beta.status()["cluster"]["problems"]]
        assert code_of(alpha, "disk", "mark", "beta", "/none") == "NO_SUCH_DISK"
        assert follow(nodes, disk["next"])["changed"] and not follow(nodes, disk["next"])["changed"]
        wait_rebuilt(alpha, "alpha", "beta")
        assert backing_on(beta).read_bytes().startswith(DATA)


def test_a_mark_is_made_beside_a_replica_and_no_file_is_made_without_one():
    with Nodes.make(2, lease_s=2) as nodes:
        alpha, beta = start(nodes)
        create(alpha)
        beta.stop()
        (mark := beta.backings / MARK_NAME).unlink()
        beta.start()
        wait_for(mark.exists, deadline_s=60)
        beta.wipe()
        mark.unlink()
        beta.start()
        advice = wait_listed(alpha, "db", lambda volume: "disk mark" in volume["next"])["next"]
        assert not any(beta.backings.iterdir())
        follow(nodes, advice)
        wait_rebuilt(alpha, "alpha", "beta")


@as_root
def test_replicas_go_where_the_room_is_and_not_to_a_read_only_disk():
    with own_mounts(), Nodes.make(2, lease_s=2) as nodes:
        add_disks(nodes)
        first, second = nodes["beta"].backings, *nodes["beta"].more_disks
        with mounted(nodes, {first: "128M", second: "256M"}) as (alpha, beta):
            create(alpha, "large", size="160MiB")
            create(alpha, "small", size="64MiB")
            assert [backing_on(beta, name).parent for name in ("large", "small")] == [second, first]
            assert code_of(alpha, "create", "more", "64MiB") == "NO_PLACE"
            ctl(alpha, "delete", "small", "--confirm=small", "--purge")
            subprocess.run(["mount", "-oremount,ro", first], check=True)
            wait_disks(alpha, beta, "read-only", "ok")
            create(alpha)
            assert backing_on(beta).parent == second


@as_root
def test_a_node_that_missed_a_rebuild_and_a_deletion_gets_its_space_back():
    with own_mounts(), Nodes.make(3, cluster=("replace_after = 1",), lease_s=2) as nodes:
        sizes = {nodes["gamma"].backings: "128M"}
        with mounted(nodes, sizes) as (alpha, _beta, gamma):
            create(alpha, size="64MiB", nodes="alpha,gamma")
            gamma.kill()
            wait_listed(alpha, "db", lambda v: v["in_sync"] and "gamma" not in v["nodes"], 120)
            ctl(alpha, "delete", "db", "--confirm=db", "--background")
            gamma.start()
            wait_for(lambda: len(kept_by(alpha)) == 3, what="each node has put it away")
            ctl(alpha, "delete", "db", "--confirm=db", "--purge")
            create(alpha, "next", size="64MiB", nodes="alpha,gamma")


@as_root
def test_a_volume_that_takes_all_the_room_can_be_filled_and_backed_up(tmp_path):
    with own_mounts(), Nodes.make(2, lease_s=2) as nodes:
        sizes = {node.folder: "384M" for node in nodes}
        with mounted(nodes, sizes) as (alpha, _beta):
            size_bytes = min(each["room_bytes"] for each in cluster_of(alpha)["nodes"])
            create(alpha, size=str(size_bytes))
            fill(alpha, "db", size_bytes, os.urandom(1))
            ctl(alpha, "backup", "init", str(store := tmp_path / "store"), "--no-key")
            ctl(alpha, "backup", "create", "db", str(store))
            assert size_bytes >= 32 * MIB


def test_a_disk_is_emptied_onto_its_own_node_and_replaced():
    with Nodes.make(2, lease_s=2) as nodes:
        add_disks(nodes)
        alpha, beta = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        ctl(alpha, "snapshot", "create", "db", "then")
        old = str(backing_on(alpha).parent)
        error = error_of(beta, "disk", "drain", "alpha", old)
        assert error["code"] == "NO_PLACE" and listed(beta, "db")["in_sync"]
        assert not any(
            disk["drained"] for node in cluster_of(beta)["nodes"] for disk in node["disks"]
        )
        follow(nodes, error["next"])
        assert backing_on(alpha).parent == alpha.more_disks[0]
        assert backing_on(alpha).read_bytes().startswith(DATA) and beta.volume("db")["serving"]
        alpha.wait_volume(
            lambda v: v["snapshots"]["count"] > v["snapshots"]["lacking_here"], "", "db"
        )
        back = ("move", "db", "--from=alpha", "--to=alpha", f"--disk={old}")
        assert code_of(beta, *back) == "NO_PLACE"
        os.rename(old, alpha.folder / "replaced")
        os.mkdir(old)
        ctl(beta, "disk", "mark", "alpha", old)
        assert ctl(beta, *back)["changed"] and not ctl(beta, *back)["changed"]
        assert str(backing_on(alpha).parent) == old
        assert backing_on(alpha).read_bytes().startswith(DATA)


def test_a_verify_names_the_former_replica_that_has_a_block_which_a_move_has_lost():
    with Nodes.make(2, lease_s=2) as nodes:
        add_disks(nodes)
        alpha, beta = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        ctl(alpha, "verify", "db")
        with backing_on(alpha).open("r+b", buffering=0) as backing:
            backing.write(b"rot")
            os.fsync(backing.fileno())
        ctl(alpha, "move", "db", "--from=beta", "--to=beta", f"--disk={beta.more_disks[0]}")
        wait_for(lambda: kept_by(alpha, "db"), what="the former replica is listed")
        done = alpha.ctl("verify", "db", "--show")
        assert done.returncode == 10
        (advice,) = (line for line in done.stderr.splitlines() if "replctl undelete" in line)
        ctl(alpha, *advice.partition("replctl ")[2].replace("NAME", "old").split())
        assert backing_on(beta, "old").read_bytes().startswith(DATA)


def test_a_node_that_is_restored_to_its_former_disk_is_not_told_to_delete_the_volume(tmp_path):
    with Nodes.make(3, lease_s=2) as nodes:
        add_disks(nodes)
        alpha, beta, gamma = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        beta.stop()
        folders = beta.state_dir, beta.backings, *beta.more_disks
        for number, folder in enumerate(folders):
            shutil.copytree(folder, tmp_path / str(number))
        beta.start()
        wait_rebuilt(alpha, "alpha", "beta")
        (other,) = set(folders[1:]) - {backing_on(beta).parent}
        ctl(alpha, "move", "db", "--from=beta", "--to=beta", f"--disk={other}")
        beta.stop()
        for number, folder in enumerate(folders):
            shutil.rmtree(folder)
            shutil.copytree(tmp_path / str(number), folder)
        beta.start()

        def lags():
            problems = beta.status()["cluster"]["problems"]
            return [each for each in problems if each["code"] == "NODE_LAGS"]

        (problem,) = wait_for(lags, deadline_s=60)
        assert "replctl delete" not in problem["next"]
        follow(nodes, problem["next"])
        wait_rebuilt(alpha, "alpha", "gamma")
        assert backing_on(gamma).read_bytes().startswith(DATA)


def test_three_nodes_heal_from_a_lost_disk_and_empty_another_with_one_command():
    with Nodes.make(3, cluster=("replace_after = 1",), lease_s=2) as nodes:
        add_disks(nodes)
        alpha, beta, gamma = start(nodes)
        create(alpha)
        transfer(alpha, "db", DATA)
        boot_without_disk(beta, backing_on(beta).parent)
        wait_rebuilt(alpha, "alpha", "gamma")
        ctl(alpha, "disk", "drain", "gamma", str(backing_on(gamma).parent))
        assert backing_on(beta).parent == beta.more_disks[0]
        assert backing_on(beta).read_bytes().startswith(DATA)
