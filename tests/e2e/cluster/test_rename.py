"""`replctl rename` on real daemons: the data, snapshots and backups stay with the volume."""

import pytest

from tests.e2e.cluster.test_restore_all import cluster, fill, read
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, wait_for
from tests.support.listing import code_of, ctl, kept_by, listed, wait_all_up, wait_healthy


@pytest.fixture
def nodes(tmp_path):
    with cluster(tmp_path, {"url": tmp_path / "store"}) as (alpha, nodes):
        ctl(alpha, "backup", "init", "far", "--no-key")
        yield nodes
        for node in nodes:
            assert "Traceback" not in node.log_text()


def primary_of(nodes, name):
    return nodes[wait_healthy(nodes.all[0], name)["primary"]]


def snapshots_on(node, name):
    listing = ctl(node, "snapshot", "list", name)
    return [each["name"] for each in listing["snapshots"] if node.name in each["nodes"]]


def backups_in(node, store="far"):
    return {each["id"]: each["volume"] for each in ctl(node, "backup", "list", store)["backups"]}


def test_a_renamed_volume_keeps_its_data_snapshots_and_backups(nodes):
    alpha, beta, gamma = nodes
    content = fill(nodes, "db", "--nodes=alpha,beta")
    # If the secondary's answer is lost, the primary makes a second backup.
    first = max(backups_in(alpha))
    taken = ctl(gamma, "snapshot", "create", "db")["name"]
    before = listed(gamma, "db")

    reply = ctl(gamma, "rename", "db", "shop")

    assert (reply["entry"]["id"], reply["entry"]["primary"]) == (before["id"], before["primary"])
    assert list(listed(gamma)) == ["shop"]
    assert read(nodes, "shop") == content
    for node in (alpha, beta):
        assert steps.read(node, f"shop@{taken}") == content
        assert not list(node.state_dir.rglob("db[.@]*"))
    (everything,) = ctl(gamma, "snapshot", "list")["volumes"]
    assert (everything["volume"], len(everything["snapshots"])) == ("shop", 1)
    steps.write(primary_of(nodes, "shop"), (MIB, 4096), volume="shop")
    second = ctl(gamma, "backup", "create", "shop", "far")
    assert (second["base"], second["read_bytes"]) == (first, MIB)
    assert not ctl(gamma, "rename", "db", "shop")["changed"]


@pytest.mark.slow
def test_the_old_name_passes_to_a_new_volume_and_back(nodes):
    alpha = nodes["alpha"]
    content = fill(nodes, "db", "--nodes=alpha,beta")
    ctl(alpha, "snapshot", "create", "db", "mine")
    ctl(alpha, "rename", "db", "shop")
    other = fill(nodes, "db", "--nodes=alpha,beta")
    ctl(alpha, "snapshot", "create", "db", "other")
    assert (read(nodes, "shop"), read(nodes, "db")) == (content, other)
    assert code_of(alpha, "rename", "shop", "db") == "VOLUME_EXISTS"
    ctl(alpha, "delete", "db", "--purge", "--confirm", "db")
    ctl(alpha, "rename", "shop", "db")
    assert read(nodes, "db") == content
    for node in nodes.all[:2]:
        assert snapshots_on(node, "db") == ["mine"]
        assert steps.read(node, "db@mine") == content


@pytest.mark.slow
def test_a_new_cluster_restores_only_the_new_name(tmp_path):
    store = {"url": tmp_path / "store"}
    unnamed = str(tmp_path / "unnamed")
    with cluster(tmp_path, store) as (alpha, nodes):
        for each in ("far", unnamed):
            ctl(alpha, "backup", "init", each, "--no-key")
        content = fill(nodes, "db")
        ctl(alpha, "backup", "create", "db", unnamed)
        ctl(alpha, "rename", "db", "shop")
        assert list(backups_in(alpha, unnamed).values()) == ["shop"]
    with cluster(tmp_path, store) as (alpha, nodes):
        ctl(alpha, "backup", "restore", "--all", "far")
        assert list(listed(alpha)) == ["shop"]
        assert read(nodes, "shop") == content


@pytest.mark.slow
def test_a_volume_in_use_keeps_its_name_and_its_clients(nodes):
    alpha, beta, gamma = nodes
    content = fill(nodes, "db", "--nodes=alpha,beta")
    ctl(alpha, "snapshot", "create", "db", "then")
    for node, export in ((primary_of(nodes, "db"), "db"), (beta, "db@then")):
        with steps.connected(node, export) as handle:
            assert code_of(gamma, "rename", "db", "shop") == "VOLUME_IN_USE"
            assert handle.pread(8192, 0) == content[:8192]
    assert code_of(gamma, "rename", "db", "db") == "USAGE"
    assert code_of(gamma, "rename", "none", "shop") == "NO_SUCH_VOLUME"
    beta.kill()
    assert code_of(gamma, "rename", "db", "shop") == "NODE_UNREACHABLE"
    assert list(listed(gamma)) == ["db"]
    assert steps.read(alpha, "db") == content


@pytest.mark.slow
def test_services_must_be_stopped_and_start_again_under_the_new_name(nodes, tmp_path):
    alpha = nodes["alpha"]
    program = tmp_path / "program"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    ctl(alpha, "create", "db", "4MiB", f"start+=command:{program}")
    assert code_of(alpha, "rename", "db", "shop") == "VOLUME_IN_USE"
    ctl(alpha, "services", "stop", "db")
    ctl(alpha, "rename", "db", "shop")
    ctl(alpha, "wait", "shop", "--for", "services", "--timeout=30")


@pytest.mark.slow
def test_three_replicas_are_renamed(nodes):
    alpha = nodes["alpha"]
    content = fill(nodes, "db", "replicas=3")
    ctl(alpha, "snapshot", "create", "db", "then")
    entry = ctl(alpha, "rename", "db", "shop")["entry"]
    assert len(entry["replicas"]["in_sync"]) == 3
    assert read(nodes, "shop") == content
    wait_for(lambda: all(snapshots_on(node, "shop") == ["then"] for node in nodes))


@pytest.mark.slow
def test_a_rename_returns_while_failover_is_paused(nodes):
    alpha = nodes["alpha"]
    content = fill(nodes, "db", "--nodes=alpha,beta")
    ctl(alpha, "failover", "pause", "db")
    entry = ctl(alpha, "rename", "db", "shop")["entry"]
    if entry["primary"] is None:
        ctl(alpha, "promote", "shop")
    assert read(nodes, "shop") == content


@pytest.mark.slow
def test_a_node_that_was_down_puts_its_former_replica_away_under_the_new_name(nodes):
    alpha, beta, _gamma = nodes
    content = fill(nodes, "db", "--nodes=alpha,beta")
    beta.kill()
    wait_for(lambda: ctl(alpha, "move", "db", "--from=beta"), deadline_s=90)
    ctl(alpha, "rename", "db", "shop")
    other = fill(nodes, "db")
    beta.start()
    wait_all_up(nodes.all)
    (row,) = wait_for(lambda: kept_by(alpha), deadline_s=60)
    assert (row["name"], row["node"]) == ("shop", "beta")
    ctl(alpha, "undelete", "shop", "--id", row["copy_id"], "--as", "old", "--lose-data")
    assert [read(nodes, name) for name in ("shop", "old", "db")] == [content, content, other]
