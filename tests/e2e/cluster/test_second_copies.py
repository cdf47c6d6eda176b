"""A copy that comes out of the wastebasket keeps its data and its snapshots."""

import time

import pytest

from tests.e2e.cluster.test_backups_of_three import cluster
from tests.e2e.cluster.test_wastebasket import create, delete
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, wait_for
from tests.support.listing import code_of, ctl, kept_by, wait_healthy

pytestmark = pytest.mark.slow


@pytest.fixture
def nodes(tmp_path):
    with cluster(tmp_path / "store") as running:
        create(running["alpha"])
        yield running


def retire_on_beta(alpha, name):
    """Return the command that makes the volume `old` of the copy that a move leaves."""
    ctl(alpha, "move", name, "--from=beta", "--to=gamma")
    (copy,) = wait_for(lambda: kept_by(alpha, name))
    return "undelete", name, f"--id={copy['copy_id']}", "--as=old", "--lose-data"


def test_a_second_copy_of_a_standby_is_not_updated(nodes):
    alpha, beta, _gamma = nodes
    create(alpha, "standby")
    first = steps.write(alpha, (0, MIB), volume="db")
    ctl(alpha, "backup", "create", "db", "far")
    ctl(alpha, "backup", "follow", "far", "db", "standby")
    undelete = retire_on_beta(alpha, "standby")
    steps.write(alpha, (0, MIB), volume="db")
    ctl(alpha, "backup", "create", "db", "far")
    ctl(alpha, *undelete)
    assert code_of(beta, "backup", "activate", "old") == "NOT_STANDBY"
    assert steps.read(beta, "old") == first


def test_a_second_copy_has_no_schedule_of_snapshots(nodes):
    alpha = nodes["alpha"]
    ctl(alpha, "set", "db", "snapshots.hourly=1")
    reply = ctl(alpha, *retire_on_beta(alpha, "db"))
    assert "snapshots" not in reply["entry"]["settings"]


def test_the_schedule_of_an_undeleted_volume_deletes_no_earlier_snapshot_at_once(nodes):
    alpha = nodes["alpha"]
    ctl(alpha, "set", "db", "snapshots.minutely=1")
    wait_for(lambda: steps.holders(alpha, "db"))
    delete(alpha)
    time.sleep(61 - time.time() % 60)  # the next snapshot is then due
    began = time.strftime("minutely-%Y%m%d-%H%M", time.gmtime())
    primary = nodes[ctl(alpha, "undelete", "db")["entry"]["primary"]]
    wait_healthy(alpha, "db")
    # The schedule prunes after each snapshot, so only the second shows that it has.
    for period in ("hourly", "daily"):
        ctl(alpha, "set", "db", f"snapshots.{period}=9", "--confirm=db")
        wait_for(lambda period=period: period in " ".join(steps.holders(primary, "db")))
    assert any("minutely" < name < began for name in steps.holders(primary, "db"))
