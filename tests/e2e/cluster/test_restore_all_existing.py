"""What `restore --all` does and says if the cluster has the volume already."""

import json
import shutil
from pathlib import Path

import pytest

from repl.cli.salvage import SALVAGED_EXIT_STATUS
from tests.e2e.cluster.test_backups_of_three import cluster
from tests.e2e.cluster.test_wastebasket import create
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, wait_for
from tests.support.listing import DEADLINE_S, ctl, wait_healthy, wait_listed

pytestmark = pytest.mark.slow

RESTORE_ALL = ("backup", "restore", "--all", "far")


@pytest.fixture
def sites(tmp_path):
    """Yield a node of the cluster that has `db`, and one of a blank cluster."""
    with cluster(tmp_path / "store", 2) as home, cluster(tmp_path / "store", 2) as far:
        create(home["alpha"])
        yield home["alpha"], far["alpha"]


def back_up(node):
    steps.write(node, (0, MIB), volume="db")
    return ctl(node, "backup", "create", "db", "far")["id"]


def notes_of(node, *words):
    return " ".join(ctl(node, *RESTORE_ALL, *words)["volumes"][0]["notes"])


def test_a_run_after_a_rehearsal_names_the_later_backup(sites):
    home, far = sites
    back_up(home)
    ctl(far, *RESTORE_ALL)
    later_id = back_up(home)
    ctl(home, "backup", "prune", "far", "--keep-last=1")
    assert later_id in notes_of(far, "--dry-run")
    assert later_id in notes_of(far)
    ctl(far, "backup", "restore", "far", later_id, "--volume=db", "--confirm=db")
    assert ctl(far, *RESTORE_ALL)["volumes"][0]["id"] == later_id
    own_id = back_up(far)
    notes = notes_of(far)
    assert later_id not in notes and own_id not in notes


def test_a_dry_run_promises_no_backup_to_a_volume_with_data(sites):
    home, far = sites
    first_id = back_up(home)
    back_up(home)
    create(far)
    ctl(far, "backup", "restore", "far", first_id, "--volume=db", "--confirm=db")
    assert "would get" not in far.ctl_ok(*RESTORE_ALL, "--dry-run")


def test_the_snapshots_of_an_erased_volume_stay(sites):
    home, far = sites
    back_up(home)
    create(far)
    steps.create(far, "before-restore-mine", "db")
    steps.restore_by_hand(far, "db", "earlier")
    steps.erase(far, "db")
    ctl(far, *RESTORE_ALL)
    assert set(steps.holders(far, "db")) == {"before-restore-mine", "restored-earlier"}


def errors_of(node, *words):
    """Return the code of each volume that is not restored, by its name."""
    reply = json.loads(node.ctl("--json", "backup", "restore", "--all", *words).stdout)
    return {each["volume"]: each["error"]["code"] for each in reply["volumes"] if each["error"]}


@pytest.mark.parametrize("is_later", [False, True])
def test_a_rehearsed_volume_does_not_pass_for_the_one_that_has_got_its_name(sites, is_later):
    home, far = sites
    create(home, "next")
    steps.write(home, (0, MIB), volume="next")
    ctl(home, "backup", "create", "next", "far")
    back_up(home)
    ctl(far, *RESTORE_ALL)
    ctl(far, "delete", "next", "--confirm=next")
    ctl(home, "rename", "db", "previous")
    ctl(home, "rename", "next", "db")
    wait_healthy(home, "db")
    if is_later:
        back_up(home)
    assert errors_of(far, "far", "--dry-run") == {"db": "VOLUME_EXISTS"}
    assert errors_of(far, "far") == {"db": "VOLUME_EXISTS"}


def test_a_volume_from_one_store_does_not_pass_for_its_namesake_in_another(sites, tmp_path):
    home, far = sites
    other = str(tmp_path / "other")
    ctl(home, "backup", "init", other, "--no-key")
    steps.write(home, (0, MIB), volume="db")
    ctl(home, "backup", "create", "db", other)
    ctl(home, "delete", "db", "--confirm=db")
    create(home)
    back_up(home)
    ctl(far, *RESTORE_ALL)
    assert errors_of(far, other) == {"db": "VOLUME_EXISTS"}


def test_a_run_names_the_settings_of_the_backup_that_has_replaced_the_rehearsed_one(sites):
    home, far = sites
    back_up(home)
    ctl(far, *RESTORE_ALL)
    ctl(home, "set", "db", "snapshots.daily=3")
    ctl(far, "backup", "restore", "far", back_up(home), "--volume=db", "--confirm=db")
    (volume,) = ctl(far, *RESTORE_ALL)["volumes"]
    assert any(each.startswith("snapshots") for each in volume["off"])


def test_a_pruned_backup_does_not_pass_for_one_of_a_later_namesake(sites):
    home, far = sites
    back_up(home)
    ctl(far, *RESTORE_ALL)
    back_up(home)
    ctl(home, "backup", "prune", "far", "--keep-last=1")
    ctl(home, "delete", "db", "--confirm=db")
    create(home)
    back_up(home)
    assert errors_of(far, "far") == {"db": "VOLUME_EXISTS"}


def test_a_rehearsed_volume_that_has_followed_another_one_is_not_restored(sites):
    home, far = sites
    back_up(home)
    ctl(far, *RESTORE_ALL)
    create(home, "other")
    ctl(home, "backup", "create", "other", "far")
    ctl(far, "backup", "follow", "far", "other", "db", "--confirm=db")
    as_standby = errors_of(far, "far", "--dry-run")
    ctl(far, "backup", "activate", "db")
    assert as_standby["db"] == errors_of(far, "far")["db"] == "VOLUME_EXISTS"


def test_a_rehearsed_volume_with_a_backup_from_another_store_is_not_restored(sites, tmp_path):
    home, far = sites
    back_up(home)
    ctl(far, *RESTORE_ALL)
    other = str(tmp_path / "other")
    ctl(home, "backup", "init", other, "--no-key")
    create(home, "other")
    ctl(home, "backup", "create", "other", other)
    ctl(far, "backup", "restore", other, "other@latest", "--volume=db", "--confirm=db")
    assert errors_of(far, "far") == {"db": "VOLUME_EXISTS"}


def test_a_salvage_onto_a_rehearsed_volume_does_not_pass_for_the_whole_backup(sites, tmp_path):
    home, far = sites
    back_up(home)
    ctl(far, *RESTORE_ALL)
    earlier = set((tmp_path / "store" / "chunks").rglob("*"))
    later_id = back_up(home)
    added = set((tmp_path / "store" / "chunks").rglob("*")) - earlier
    max(filter(Path.is_file, added), key=lambda each: each.stat().st_size).unlink()
    far.ctl("backup", "restore", "far", later_id, "--volume=db", "--confirm=db", "--salvage")
    assert far.ctl(*RESTORE_ALL).returncode == SALVAGED_EXIT_STATUS


def test_a_backup_that_is_restored_again_counts_as_the_last(sites, tmp_path):
    home, far = sites
    first_id = back_up(home)
    ctl(far, *RESTORE_ALL)
    for backup_id in (back_up(home), first_id):
        ctl(far, "backup", "restore", "far", backup_id, "--volume=db", "--confirm=db")
    shutil.rmtree(tmp_path / "store" / "restores")  # a read-only store has no such record
    assert ctl(far, *RESTORE_ALL)["volumes"][0]["id"] == first_id


def test_a_restore_onto_a_replica_without_the_rehearsals_bookmark_counts(tmp_path):
    other = str(tmp_path / "other")
    with cluster(tmp_path / "store") as nodes:
        alpha = nodes["alpha"]
        ctl(alpha, "backup", "init", other, "--no-key")
        for store in (other, "far"):
            create(alpha)
            ctl(alpha, "backup", "create", "db", store)
            ctl(alpha, "delete", "db", "--confirm=db")
        ctl(alpha, *RESTORE_ALL, "db")
        for name in steps.holders(alpha, "db"):
            ctl(alpha, "snapshot", "delete", "db", name, "--confirm=db")
        (free,) = {"beta", "gamma"} - set(wait_healthy(alpha, "db")["nodes"])
        ctl(alpha, "move", "db", "--from=alpha", f"--to={free}")
        ctl(alpha, "switch", "db", f"--to={free}")
        ctl(nodes[free], "backup", "restore", other, "latest", "--volume=db", "--confirm=db")
        unwritten = errors_of(nodes[free], "far", "db")
        steps.write(nodes[free], (0, MIB), volume="db")
        assert unwritten == errors_of(nodes[free], "far", "db") == {"db": "VOLUME_EXISTS"}


def test_a_run_tells_of_a_rollback_that_may_have_undone_the_restore(sites):
    home, far = sites
    back_up(home)
    ctl(far, *RESTORE_ALL)
    later_id = back_up(home)
    done = ctl(far, "backup", "restore", "far", later_id, "--volume=db", "--confirm=db")
    assert later_id not in notes_of(far)
    ctl(far, "snapshot", "rollback", "db", done["undo"], "--confirm=db")
    assert later_id in notes_of(far)
    ctl(far, "backup", "restore", "far", later_id, "--volume=db", "--confirm=db")
    steps.write(far, (0, MIB), volume="db")
    assert later_id not in notes_of(far)


@pytest.mark.parametrize("also", ["nothing", "a repeated restore", "a rollback"])
def test_a_replica_that_has_missed_a_restore_does_not_report_the_rehearsed_backup(tmp_path, also):
    other = str(tmp_path / "other")
    with cluster(tmp_path / "store", 2) as nodes:
        alpha, beta = nodes
        ctl(alpha, "backup", "init", other, "--no-key")
        for store in (other, "far"):
            create(alpha)
            steps.write(alpha, (0, MIB), volume="db")
            ctl(alpha, "backup", "create", "db", store)
            ctl(alpha, "delete", "db", "--confirm=db")
        first_id = ctl(alpha, *RESTORE_ALL, "db")["volumes"][0]["id"]
        wait_healthy(alpha, "db")
        if also == "a repeated restore":
            ctl(alpha, "backup", "restore", "far", first_id, "--volume=db", "--confirm=db")
        ctl(beta, "disconnect", "db")
        wait_listed(alpha, "db", lambda volume: not volume["in_sync"])
        done = ctl(alpha, "backup", "restore", other, "latest", "--volume=db", "--confirm=db")
        if also == "a rollback":
            steps.create(alpha, "later", "db")
            done = ctl(alpha, "snapshot", "rollback", "db", "later", "--confirm=db")
        ctl(beta, "connect", "db")
        wait_for(lambda: "beta" in steps.holders(beta, "db").get(done["undo"], ()), DEADLINE_S)
        assert errors_of(beta, "far", "db") == {"db": "VOLUME_EXISTS"}


def test_a_replica_that_was_built_after_a_rollback_tells_of_it(tmp_path):
    with cluster(tmp_path / "store") as nodes:
        alpha = nodes["alpha"]
        create(alpha)
        first_id = back_up(alpha)
        later_id = back_up(alpha)
        ctl(alpha, "delete", "db", "--confirm=db")
        ctl(alpha, *RESTORE_ALL, first_id)
        done = ctl(alpha, "backup", "restore", "far", later_id, "--volume=db", "--confirm=db")
        ctl(alpha, "snapshot", "rollback", "db", done["undo"], "--confirm=db")
        (free,) = {"beta", "gamma"} - set(wait_healthy(alpha, "db")["nodes"])
        ctl(alpha, "move", "db", "--from=alpha", f"--to={free}")
        assert f"{later_id} --volume db" in notes_of(nodes[free], "db")
