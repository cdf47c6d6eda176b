"""Three nodes of an earlier release upgrade one at a time, while their volumes stay in use."""

import shutil
from pathlib import Path

import pytest

import repl
from tests.e2e.holder.scene import BLOCKS, DEADLINE_S, DeviceWriter, attaching_nodes
from tests.e2e.snapshots import steps
from tests.support.attached import BY_FUSE
from tests.support.daemon import ROOT, wait_for
from tests.support.ledger import Ledger
from tests.support.ledger_client import RestingClient
from tests.support.listing import cluster_of, ctl, judge_cluster, listed, wait_all_up, wait_healthy
from tests.support.released import RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, released_tree

#: Gamma is the holder of r0, without a replica. An NBD client follows the primary of db.
VOLUMES = {"r0": "alpha,beta", "db": "beta,gamma"}
VERSIONS = {RELEASE_0_3: "0.3.0", RELEASE_0_4: "0.4.0", RELEASE_0_5: "0.5.0"}


def install(node, tree):
    """Replace the node's code under its running processes, as a package manager does."""
    node.root, unpacked = node.folder / "code", node.folder / "unpacked"
    node.root.mkdir(exist_ok=True)
    for library in tree.glob("*.so"):
        shutil.copy(library, node.root)
    for package in ("nbdserver", "repl"):
        shutil.copytree(tree / package, unpacked)
        # The old code cannot be deleted in place, because running processes add bytecode to it.
        if (installed := node.root / package).exists():
            installed.rename(node.folder / f"former-{package}")
        unpacked.rename(installed)


def upgrade(node):
    if listed(node, "db")["primary"] == node.name:
        ctl(node, "switch", "db", "--drop-clients")  # a drain drops no NBD client
    ctl(node, "node", "drain", node.name)
    install(node, ROOT)
    assert node.stop() == 0
    node.start()
    wait_all_up([node])
    ctl(node, "node", "resume", node.name)


def wait_settled(nodes):
    wait_all_up(nodes.all)
    for name, replicas in VOLUMES.items():
        for each in replicas.split(","):
            wait_healthy(nodes[each], name)
            nodes[each].wait_volume(lambda v: not v["failover"]["blockers"], "is ready", name)


def primary_of(nodes, name):
    return nodes[listed(nodes["beta"], name)["primary"]]


def next_backup(nodes):
    """Wait until the schedule has published a further backup. Return its id."""

    def published():
        return {event["id"] for node in nodes for event in node.events("BACKUP_PUBLISHED")}

    known = published()
    return max(wait_for(lambda: published() - known, 2 * DEADLINE_S, "a scheduled backup"))


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("order", ["alpha-beta-gamma", "gamma-beta-alpha"])
@pytest.mark.parametrize("release", VERSIONS)
def test_writers_snapshots_backups_and_a_holder_outlast_a_rolling_upgrade(release, order):
    with attaching_nodes(3) as nodes:
        alpha, beta, gamma = nodes
        url, key = f"{nodes.folder}/store", f"{nodes.folder}/key"
        for node in nodes:
            install(node, released_tree(release))
            store = f'[stores.nas]\nurl = "{url}"\nkey_file = "{key}"\n'
            node.write_config(node.config_text() + store)
        ctl(alpha, "backup", "init", url, "--key-file", key)
        nodes.start()
        wait_all_up(nodes.all)
        for name, replicas in VOLUMES.items():
            ctl(alpha, "create", name, "8MiB", "--nodes", replicas)
            ctl(alpha, "set", name, "snapshot_size=256MiB")
        ctl(alpha, "set", "db", "backup.store=nas", "backup.every=10s")
        wait_settled(nodes)
        device = gamma.ctl_ok("attach", "r0", *BY_FUSE).strip()
        ledger, uris = Ledger(2048, seed=3, block_bytes=4096), [beta.uri("db"), gamma.uri("db")]
        versions = {node.name: VERSIONS[release] for node in nodes}
        snapshots = {}
        backups = []

        def work(stage):
            assert {n["name"]: n["version"] for n in cluster_of(beta)["nodes"]} == versions
            holder.wait_acknowledged(BLOCKS)
            client.wait_acknowledged(50)
            for name in VOLUMES:
                ctl(alpha, "snapshot", "create", name, stage)
                snapshots[name, stage] = steps.read(primary_of(nodes, name), f"{name}@{stage}")
            backups.append(next_backup(nodes))

        with (
            DeviceWriter(device, 1) as holder,
            RestingClient(ledger, uris, seed=3, depth=2, flush_every=8, reconnect=True) as client,
        ):
            work("before")
            for name in order.split("-"):
                upgrade(nodes[name])
                versions[name] = repl.__version__
                wait_settled(nodes)
                work(f"after-{name}")
        assert holder.error is None and not client.error_replies
        assert beta.volume()["holder"] == {"node": "gamma", "number": 1}
        holder.ledger.judge_file(Path(device))
        ctl(gamma, "detach", "r0")

        assert len(set(map(bytes, snapshots.values()))) == len(snapshots)
        for (name, stage), content in snapshots.items():
            for each in VOLUMES[name].split(","):
                assert steps.read(nodes[each], f"{name}@{stage}") == content, (name, stage, each)
        next_backup(nodes)  # it may have been cut before the last write
        backups.append(next_backup(nodes))
        ctl(alpha, "set", "db", "backup=")
        ctl(alpha, "backup", "upgrade", "nas")
        for backup in backups:
            ctl(alpha, "backup", "restore", "nas", backup, str(nodes.folder / backup))
        ledger.judge_file(nodes.folder / backups[-1])
        judge_cluster(nodes.all, {"r0": holder.ledger, "db": ledger})
