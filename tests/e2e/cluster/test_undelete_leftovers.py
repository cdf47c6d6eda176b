"""The copies that an undelete has not used stay for as long as the new volume may need them."""

import random
import time

import pytest

from tests.e2e.cluster.test_commands import DATA, start, transfer
from tests.e2e.cluster.test_wastebasket import LATE, create, delete, look_at, wait_down
from tests.e2e.snapshots import steps
from tests.support.daemon import wait_for
from tests.support.listing import ctl, kept_by, wait_healthy, wait_listed
from tests.support.nodes import Nodes

pytestmark = pytest.mark.slow

KEEP_S = 12
SAVED = random.Random(1).randbytes(len(DATA))


@pytest.fixture
def nodes():
    with Nodes.make(3, cluster=(f"keep_deleted = {KEEP_S}",), lease_s=2) as nodes:
        alpha, _beta, _gamma = start(nodes)
        create(alpha)
        transfer(alpha, "db", SAVED)
        yield nodes


def let_the_time_run_out():
    time.sleep(2 * KEEP_S + 2)  # a node looks only now and then


def copy_that_stays(node):
    wait_for(lambda: all(each["why"] for each in kept_by(node)), what="each copy stays or is gone")
    (copy,) = kept_by(node)
    return copy


def damage_a_snapshot_on_alpha(nodes):
    alpha = nodes["alpha"]
    ctl(alpha, "snapshot", "create", "db", "then")
    wait_for(lambda: steps.holders(alpha, "db") == {"then": steps.BOTH})
    transfer(alpha, "db", LATE)
    steps.spoil(alpha, SAVED)


def undelete_while_beta_has_the_only_snapshot(nodes):
    """Leave beta down, with its copy in its wastebasket."""
    alpha, beta, gamma = nodes
    ctl(alpha, "snapshot", "create", "db", "then")
    wait_for(lambda: steps.holders(alpha, "db") == {"then": steps.BOTH})
    transfer(alpha, "db", LATE)
    delete(gamma)
    beta.kill()
    for path in alpha.state_dir.rglob("*.delta"):
        path.unlink()
    wait_down(gamma, "beta")
    ctl(gamma, "undelete", "db", "--background")


def test_a_snapshot_outlasts_an_undelete_that_its_node_has_missed(nodes):
    _alpha, beta, gamma = nodes
    undelete_while_beta_has_the_only_snapshot(nodes)
    beta.start()
    look_at(gamma, copy_that_stays(gamma))
    assert steps.read(beta, "old@then").startswith(SAVED)


def test_no_copy_expires_on_a_node_that_cannot_learn_of_an_undelete(nodes):
    beta = nodes["beta"]
    undelete_while_beta_has_the_only_snapshot(nodes)
    nodes.voters.kill()
    beta.start()
    let_the_time_run_out()
    assert not beta.events("KEPT_ERASED")


def test_an_undelete_prefers_the_copy_whose_snapshots_were_not_listed_as_damaged(nodes):
    alpha, _beta, gamma = nodes
    damage_a_snapshot_on_alpha(nodes)
    assert alpha.ctl("verify", "db").returncode
    delete(gamma)
    assert ctl(gamma, "undelete", "db")["entry"]["primary"] == "beta"


def test_a_copy_stays_if_a_snapshot_of_the_undeleted_volume_turns_out_damaged(nodes):
    _alpha, beta, gamma = nodes
    damage_a_snapshot_on_alpha(nodes)
    delete(gamma)
    ctl(gamma, "undelete", "db", "--from=alpha")
    look_at(gamma, copy_that_stays(gamma))
    assert steps.read(beta, "old@then").startswith(SAVED)


def test_a_retired_copy_stays_if_the_rebuild_finds_a_snapshot_damaged(nodes):
    alpha, beta, gamma = nodes
    damage_a_snapshot_on_alpha(nodes)
    beta.kill()
    wait_down(gamma, "beta")
    ctl(alpha, "move", "db", "--from=beta", "--to=gamma", "--background")
    wait_listed(alpha, "db", lambda v: v["in_sync"] and "beta" not in v["nodes"])
    wait_for(lambda: alpha.events("SNAPSHOT_DAMAGED"))
    beta.start()
    let_the_time_run_out()
    look_at(gamma, copy_that_stays(gamma))
    assert steps.read(beta, "old@then").startswith(SAVED)


def test_a_copy_stays_if_the_undeleted_volume_loses_its_replicas(nodes):
    alpha, beta, gamma = nodes
    delete(gamma)
    ctl(gamma, "node", "drain", "beta")
    assert "beta" not in ctl(gamma, "undelete", "db", "--from=alpha")["entry"]["nodes"]
    alpha.wipe()
    gamma.wipe()
    let_the_time_run_out()
    assert not beta.events("KEPT_ERASED")


def test_a_copy_expires_beside_a_healthy_undeleted_volume(nodes):
    alpha, _beta, gamma = nodes
    for name in ("then", "unwanted"):
        ctl(alpha, "snapshot", "create", "db", name)
    delete(gamma)
    ctl(gamma, "undelete", "db")
    ctl(gamma, "snapshot", "delete", "db", "unwanted")
    wait_healthy(gamma, "db")
    wait_for(lambda: not kept_by(gamma), what="it has expired")
