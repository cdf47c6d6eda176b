"""Free space is counted by the files that a node has, or is about to make."""

import asyncio
import os
from dataclasses import replace

import pytest

from repl.cluster.catalogue.model.entries import (
    Catalogue,
    Deletion,
    Horizon,
    NodeEntry,
    PlacedReplica,
    Retired,
    VolumeEntry,
)
from repl.cluster.catalogue.model.reports import ClusterView, DiskReport, NodeReport, ReplicaReport
from repl.cluster.catalogue.requests import orders
from repl.config.settings import load_config
from repl.node.supervisor.catalogue import disks
from repl.node.supervisor.catalogue.reporting import with_one_disk
from tests.support.daemon import MIB, VolumeSpec
from tests.support.nodes import ClusterNode

CAPACITY_BYTES = 432 * MIB
SIZE_BYTES = 300 * MIB
ON_ALPHA = PlacedReplica("alpha", 1, "/srv/db.00000001.img")
ON_BETA = PlacedReplica("beta", 2, "/srv/db.00000002.img")
ON_GAMMA = PlacedReplica("gamma", 3, "/srv/db.00000003.img")

PLACED = VolumeEntry(9, "db", SIZE_BYTES, (ON_ALPHA, ON_GAMMA))
RETIRED = replace(PLACED, replicas=(ON_ALPHA, ON_BETA), retired=(Retired(ON_GAMMA),))
NODES = [NodeEntry(name, f"{name}:7790") for name in ("alpha", "beta", "gamma")]
#: The catalogues in which gamma's replica is no longer wanted, or is not started.
FORMER = {
    "retired": [RETIRED],
    "deleted": [orders.tombstone(PLACED, Deletion())],
    "retired, then deleted": [orders.tombstone(RETIRED, Deletion())],
    "retired, then purged": [orders.tombstone(RETIRED, Deletion(is_purged=True))],
    "stray": [PLACED, Horizon(before_s=1, counter=1)],
}
each_former = pytest.mark.parametrize("entries", FORMER.values(), ids=FORMER)


def view_of(entries, *, replica_id=0, silent_s=0.0):
    """Return the view in which gamma reports the replica with this id, or none."""
    replicas = {"db": ReplicaReport("db", replica_id)} if replica_id else {}
    report = NodeReport(replicas=replicas, disks=(DiskReport("/srv", "ok", 1, CAPACITY_BYTES),))
    catalogue = Catalogue().merged([*NODES, *entries])
    return ClusterView(catalogue, {"gamma": report}, {"gamma": silent_s})


@each_former
def test_a_former_replica_that_its_node_has_put_away_takes_no_space(entries):
    assert view_of(entries).room_bytes("gamma") == CAPACITY_BYTES


@each_former
@pytest.mark.parametrize("silent_s", [0.0, 60.0], ids=["up", "down"])
def test_a_former_replica_counts_in_full_while_its_node_reports_it(entries, silent_s):
    view = view_of(entries, replica_id=ON_GAMMA.id, silent_s=silent_s)
    assert view.room_bytes("gamma") == CAPACITY_BYTES - SIZE_BYTES


@each_former
def test_a_later_volume_of_the_same_name_does_not_bring_a_former_replica_back(entries):
    successor = PlacedReplica("gamma", 4, "/srv/db.00000004.img")
    later = VolumeEntry(10, "db", MIB, (ON_ALPHA, successor), born_s=2)
    view = view_of([*entries, later], replica_id=successor.id)
    assert view.room_bytes("gamma") == CAPACITY_BYTES - MIB


def test_a_replica_counts_before_its_node_has_made_it():
    assert view_of([PLACED]).room_bytes("gamma") == CAPACITY_BYTES - SIZE_BYTES


@pytest.mark.parametrize(
    ("state", "replica_id", "subtracted_bytes"),
    [("retired, then purged", 0, SIZE_BYTES), ("deleted", ON_GAMMA.id, 0)],
)
def test_release_0_3_arrives_at_the_same_free_space(state, replica_id, subtracted_bytes):
    """It subtracts each retired replica, and no other replica of a deleted volume."""
    view = view_of(FORMER[state], replica_id=replica_id)
    report = with_one_disk(view, "gamma", view.reports["gamma"])
    assert report.capacity_bytes - subtracted_bytes == view.room_bytes("gamma")


@pytest.mark.parametrize("written_bytes", [0, 4 * MIB])
def test_a_volume_in_files_counts_with_its_full_size(tmp_path, monkeypatch, written_bytes):
    node = ClusterNode("alpha", tmp_path, volumes=(VolumeSpec("r0", 64 * MIB),))
    endpoints = [f"http://127.0.0.1:{port}" for port in (1, 2, 3)]  # nothing connects to them
    node.failover = ('engine = "etcd"', f"endpoints = {endpoints}")
    node.write_config()
    with node.backing().open("wb") as backing:
        backing.write(os.urandom(written_bytes))
        backing.truncate(64 * MIB)
    free_bytes = 1024 * MIB - node.backing().stat().st_blocks * 512
    filesystem = disks.Filesystem(tmp_path.stat().st_dev, free_bytes)
    monkeypatch.setattr(disks, "measure_filesystem", lambda *_paths: filesystem)
    node.state_dir.mkdir(exist_ok=True)
    (disk,) = asyncio.run(disks.Disks().measure(load_config(node.config_path), disks.Contents()))
    assert disk.capacity_bytes == (1024 - 64) * MIB
