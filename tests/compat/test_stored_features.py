"""Three replicas, a rename and two holders, as release 0.5 stores them, work under today's code."""

import pytest

from tests.compat import archives
from tests.compat.stored_cluster import content_of, nodes_with_store
from tests.compat.stored_features import OWNER, archive_of
from tests.e2e.snapshots import steps
from tests.support.daemon import wait_for
from tests.support.listing import ctl, kept_by, listed, wait_all_up
from tests.support.released import RELEASE_0_5
from tests.support.three_replicas import judge_three, wait_serving

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster():
    """The running nodes, and the archive's facts."""
    with nodes_with_store() as nodes:
        facts = archives.install(archive_of(RELEASE_0_5), nodes)
        nodes.start()
        wait_all_up(nodes.all)
        yield nodes, facts


def test_three_replicas_have_their_data_and_their_snapshot(cluster):
    nodes, _facts = cluster
    roles = judge_three(nodes, "three")
    assert steps.read(roles.primary, "three") == content_of("today")
    for node in roles:
        assert steps.read(node, "three@monday") == content_of("monday")


def test_a_volume_keeps_its_owner(cluster):
    nodes, _facts = cluster
    assert listed(nodes["alpha"], "three")["owner"] == OWNER


def test_a_renamed_volume_has_its_data_and_its_snapshot(cluster):
    nodes, _facts = cluster
    primary = wait_serving(nodes, "renamed")
    assert steps.read(primary, "renamed") == content_of("monday")
    assert steps.read(primary, "renamed@monday") == content_of("monday")


def test_a_backup_from_before_a_rename_belongs_to_the_new_name(cluster, tmp_path):
    nodes, facts = cluster
    rows = ctl(nodes["alpha"], "backup", "list", "nas")["backups"]
    assert [row["volume"] for row in rows if row["id"] == facts["backup"]] == ["renamed"]
    ctl(nodes["alpha"], "backup", "restore", "nas", facts["backup"], str(tmp_path / "image"))
    assert (tmp_path / "image").read_bytes() == content_of("monday")


def test_both_holders_keep_their_holds(cluster):
    nodes, _facts = cluster
    status = wait_serving(nodes, "migrating").volume("migrating")
    assert {status["holder"]["node"], status["second_holder"]["node"]} == {"beta", "gamma"}


def test_a_deleted_volume_comes_back_with_three_replicas(cluster):
    nodes, _facts = cluster
    wait_for(lambda: len(kept_by(nodes["alpha"], "gone")) == 3, what="its copies are listed")
    ctl(nodes["alpha"], "undelete", "gone")
    assert steps.read(judge_three(nodes, "gone").primary, "gone") == content_of("today")
