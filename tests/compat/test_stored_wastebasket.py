"""The wastebaskets and the disk marks that release 0.4 has left go on under today's code."""

import json

import pytest

from repl.config import disk_marks
from repl.node.supervisor.wastebasket import files
from tests.compat import archives
from tests.compat.stored_cluster import content_of
from tests.compat.stored_recovery import archive_of, restored
from tests.e2e.snapshots import steps
from tests.support.daemon import wait_for
from tests.support.listing import (
    cluster_of,
    code_of,
    ctl,
    kept_by,
    listed,
    wait_all_up,
    wait_healthy,
)
from tests.support.nodes import NAMES
from tests.support.released import RELEASE_0_4

#: The fields of `list --deleted` that depend neither on the clock nor on the test's folder.
LASTING_FIELDS = ("name", "node", "id", "cause", "size_bytes", "snapshots", "since_s")


@pytest.fixture(scope="module")
def extracted(tmp_path_factory):
    folder = tmp_path_factory.mktemp("recovery")
    return folder, archives.extract(archive_of(RELEASE_0_4), folder)


@pytest.fixture(scope="module")
def cluster():
    """The running nodes, and the rows of `list --deleted`: the release's, and today's first."""
    with restored(RELEASE_0_4) as (nodes, facts):
        nodes.start()
        wait_all_up(nodes.all)
        alpha = nodes["alpha"]
        wait_for(lambda: len(kept_by(alpha)) == len(facts["kept"]), what="all are listed")
        yield nodes, facts["kept"], kept_by(alpha)


def lasting(rows):
    return sorted([row[field] for field in LASTING_FIELDS] for row in rows)


def read_served(nodes, name, snapshot=""):
    primary = nodes[wait_healthy(nodes["alpha"], name)["primary"]]
    return steps.read(primary, f"{name}@{snapshot}" if snapshot else name)


def test_each_kept_replica_opens_with_its_metadata_and_its_snapshots(extracted):
    folder, facts = extracted
    found = {}
    for node in NAMES[:3]:
        for item in files.read_all(str(folder / node / "state"), {}).values():
            assert item.record.size_bytes == item.kept.size_bytes
            found[item.kept.name, node] = len(item.snapshots)
    assert found == {(row["name"], row["node"]): row["snapshots"] for row in facts["kept"]}
    assert found["gone", "alpha"] == 1


@pytest.mark.parametrize("node", NAMES[:3])
def test_a_marked_disk_is_known_and_told_from_another(extracted, tmp_path, node):
    folder, facts = extracted
    disk = folder / node / "backings"
    known = (folder / node / "state/disks.json").read_text()
    known = known.replace(facts["places"][0], str(folder))
    (tmp_path / "disks.json").write_text(known)
    assert disk_marks.check(str(tmp_path), node, str(disk))[0] == disk_marks.OK

    mark_id = json.loads((disk / disk_marks.MARK_NAME).read_text())["id"]
    (tmp_path / "disks.json").write_text(known.replace(mark_id, "0" * len(mark_id)))
    assert disk_marks.check(str(tmp_path), node, str(disk))[0] == disk_marks.FOREIGN


@pytest.mark.slow
def test_the_kept_replicas_are_listed_as_the_release_has_listed_them(cluster):
    _nodes, rows_then, rows_today = cluster
    assert lasting(rows_today) == lasting(rows_then)


@pytest.mark.slow
def test_the_marked_disks_take_replicas(cluster):
    nodes, _rows_then, _rows_today = cluster
    listed_nodes = cluster_of(nodes["alpha"])["nodes"]
    assert [disk["state"] for node in listed_nodes for disk in node["disks"]] == ["ok"] * 3


@pytest.mark.slow
def test_a_deleted_volume_comes_back_with_its_snapshot_and_its_setting(cluster):
    nodes, _rows_then, _rows_today = cluster
    ctl(nodes["gamma"], "undelete", "gone")
    assert read_served(nodes, "gone") == content_of("today")
    assert read_served(nodes, "gone", "monday") == content_of("monday")
    assert "snapshot_size" in listed(nodes["alpha"], "gone")["settings"]


@pytest.mark.slow
def test_the_replica_that_has_missed_writes_is_passed_over(cluster):
    nodes, _rows_then, _rows_today = cluster
    assert code_of(nodes["beta"], "undelete", "behind", "--from=beta") == "KEPT_NOT_CURRENT"
    ctl(nodes["beta"], "undelete", "behind")
    assert read_served(nodes, "behind") == content_of("today")


@pytest.mark.slow
def test_a_replica_comes_back_although_no_primary_has_answered_at_its_deletion(cluster):
    nodes, _rows_then, _rows_today = cluster
    ctl(nodes["beta"], "undelete", "unasked", "--from=gamma", "--lose-data")
    assert read_served(nodes, "unasked") == content_of("today")


@pytest.mark.slow
def test_a_replica_that_has_moved_away_comes_back_beside_its_volume(cluster):
    nodes, _rows_then, _rows_today = cluster
    ctl(nodes["beta"], "undelete", "moved", "--as=former", "--from=beta", "--lose-data")
    assert read_served(nodes, "former") == content_of("monday")
    assert read_served(nodes, "moved") == content_of("today")
