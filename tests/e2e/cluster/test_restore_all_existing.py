"""What `restore --all` does and says if the cluster has the volume already."""

import pytest

from tests.e2e.cluster.test_backups_of_three import cluster
from tests.e2e.cluster.test_wastebasket import create
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB
from tests.support.listing import ctl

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
