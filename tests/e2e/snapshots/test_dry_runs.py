"""Dry runs of rollbacks and restores, on a pair without a catalogue."""

import pytest

from repl.api.commands import RestoreBegin, SnapshotRollback
from tests.e2e.snapshots.steps import SIZE_BYTES, connected, create, holders, read, run, write
from tests.support.daemon import MIB, VolumeSpec
from tests.support.listing import code_of, ctl
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_4, released_tree

pytestmark = pytest.mark.slow

ROLLBACK = ("snapshot", "rollback", "r0", "one")


def change_after_a_snapshot(node):
    write(node, (0, MIB))
    create(node, "one")
    return write(node, (0, 6 * MIB))


def test_a_dry_run_of_a_rollback_changes_nothing_on_either_node(served):
    content = change_after_a_snapshot(served.alpha)
    for node in served.nodes:
        preview = ctl(node, *ROLLBACK, "--dry-run")["preview"]
        assert [each["volume"] for each in preview["overwritten"]] == preview["unused"] == ["r0"]
        assert run(node, SnapshotRollback(name="one", dry_run=True))["preview"] == preview
    assert run(served.alpha, RestoreBegin(dry_run=True))["preview"]["overwritten"]
    assert read(served.alpha, "r0") == content and list(holders(served.alpha)) == ["one"]


def test_a_rollback_under_a_client_says_so_in_its_dry_run_and_its_confirmation(served):
    change_after_a_snapshot(served.alpha)
    with connected(served.alpha):
        assert code_of(served.beta, *ROLLBACK, "--dry-run") == "ROLLBACK_CLIENTS"
        error = ctl(served.beta, *ROLLBACK, exit_status=7)["error"]
    assert "r0 is in use on alpha" in error["why"]


@pytest.mark.parametrize("served", [('snapshot_size = "10MiB"',)], indirect=True)
def test_a_dry_run_refuses_a_rollback_whose_undo_would_not_fit(served):
    write(served.alpha, (0, 6 * MIB))
    change_after_a_snapshot(served.alpha)
    assert code_of(served.alpha, *ROLLBACK, "--dry-run") == "SNAPSHOT_FAILED"
    assert code_of(served.alpha, *ROLLBACK, "--confirm=r0") == "SNAPSHOT_FAILED"


@pytest.mark.parametrize("served", [('snapshot_size = "10MiB"',)], indirect=True)
def test_a_dry_run_names_the_clients_only_if_nothing_else_is_in_the_way(served):
    write(served.alpha, (0, 6 * MIB))
    change_after_a_snapshot(served.alpha)
    with connected(served.alpha):
        for node in served.nodes:
            assert code_of(node, *ROLLBACK, "--dry-run") == "SNAPSHOT_FAILED"


@pytest.mark.parametrize("served", [('snapshot_size = "10MiB"',)], indirect=True)
def test_a_restore_whose_undo_would_not_fit_leaves_no_snapshot(served, tmp_path):
    alpha, store = served.alpha, str(tmp_path / "store")
    ctl(alpha, "backup", "init", store, "--no-key")
    backup_id = ctl(alpha, "backup", "create", "r0", store)["id"]
    write(alpha, (0, 12 * MIB))
    restore = ("backup", "restore", store, backup_id, "--volume=r0", "--confirm=r0")
    assert code_of(alpha, *restore) == "SNAPSHOT_FAILED"
    assert not holders(alpha)


def test_an_older_primary_refuses_a_dry_run_and_still_runs_the_real_rollback():
    with Pair.make((VolumeSpec("r0", SIZE_BYTES),)) as pair:
        alpha, beta = pair.nodes
        alpha.root = released_tree(RELEASE_0_4)
        pair.start_in_sync(primary=alpha)
        content = change_after_a_snapshot(alpha)
        assert code_of(beta, *ROLLBACK, "--dry-run") == "PEER_TOO_OLD"
        assert code_of(beta, *ROLLBACK) == "NOT_CONFIRMED"
        assert read(alpha, "r0") == content and list(holders(alpha)) == ["one"]
        ctl(beta, *ROLLBACK, "--confirm=r0")
        assert read(alpha, "r0") == read(alpha, "r0@one")


def test_a_restore_deletes_the_snapshots_that_its_dry_run_names(served, tmp_path):
    alpha = served.alpha
    store = str(tmp_path / "store")
    write(alpha, (0, MIB))
    ctl(alpha, "backup", "init", store, "--no-key")
    ctl(alpha, "backup", "create", "r0", store)
    ctl(alpha, "backup", "follow", store, "r0", "r0", "--confirm=r0")
    (served_name,) = (name for name in holders(alpha) if name.startswith("restored-"))
    # The activation leaves the standby's snapshot over, because that has a reader.
    with connected(alpha, f"r0@{served_name}"):
        ctl(alpha, "backup", "activate", "r0")
    content = write(alpha, (0, MIB))
    backup_id = ctl(alpha, "backup", "create", "r0", store)["id"]
    before = set(holders(alpha))
    restore = ("backup", "restore", store, backup_id, "--volume=r0")
    with connected(alpha):
        assert code_of(alpha, *restore, "--dry-run") == "ROLLBACK_CLIENTS"
        assert "r0 is in use" in ctl(alpha, *restore, exit_status=7)["error"]["why"]
    named = {each["name"] for each in ctl(alpha, *restore, "--dry-run")["preview"]["snapshots"]}
    assert set(holders(alpha)) == before and read(alpha, "r0") == content
    ctl(alpha, *restore, "--confirm=r0")
    assert named and before - set(holders(alpha)) == named
