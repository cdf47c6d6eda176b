"""The copies that an undelete has not used stay for as long as the new volume may need them."""

import contextlib
import os
import random
import time

import pytest

from repl.api.client import Client
from repl.api.cluster_commands import MakeRoom
from tests.e2e.cluster.test_commands import DATA, start, transfer
from tests.e2e.cluster.test_wastebasket import (
    LATE,
    create,
    delete,
    fill,
    look_at,
    small_nodes,  # noqa: F401
    states,
    wait_down,
)
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, wait_for
from tests.support.listing import cluster_of, ctl, kept_by, wait_healthy, wait_listed
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_5, released_tree
from tests.support.small_disk import loop_device_on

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
    """Wait for the one copy whose advice is to look at it, and not to wait."""

    def decided():
        copies = kept_by(node)
        return all("undelete" in each["next"] for each in copies) and copies

    (copy,) = wait_for(decided, what="each copy stays or is gone")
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


@pytest.fixture
def patient_nodes():
    """Three nodes whose copies expire only after a day."""
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, _beta, _gamma = start(nodes)
        create(alpha)
        transfer(alpha, "db", SAVED)
        yield nodes


def has_found_damage(node):
    return node.volume("db")["snapshots"]["damaged"]


def run_short_of_space(node):
    """Ask for space as a worker does, and return whether the node has erased a copy."""
    request = MakeRoom(path=str(node.backings), free_bytes=1 << 50, volume="other")
    Client(str(node.control)).run(request)
    return bool(node.events("KEPT_YIELDED"))


def test_the_last_copy_of_an_undeleted_volume_is_not_erased_to_free_space(patient_nodes):
    alpha, beta, gamma = patient_nodes
    delete(gamma)
    ctl(gamma, "node", "drain", "beta")
    ctl(gamma, "undelete", "db", "--from=alpha")
    alpha.wipe()
    gamma.wipe()
    assert not run_short_of_space(beta)


def test_a_node_that_has_missed_an_undelete_frees_no_space_without_etcd(patient_nodes):
    beta = patient_nodes["beta"]
    undelete_while_beta_has_the_only_snapshot(patient_nodes)
    patient_nodes.voters.kill()
    beta.start()
    wait_for(lambda: [each for each in kept_by(beta) if each["node"] == "beta"])
    time.sleep(3)  # its first look at the wastebasket
    assert not run_short_of_space(beta)


def test_a_deleted_volume_frees_its_space_without_etcd(patient_nodes):
    _alpha, beta, gamma = patient_nodes
    delete(gamma)
    patient_nodes.voters.kill()
    assert run_short_of_space(beta)


def test_a_postponed_expiry_is_listed_with_its_reason(nodes):
    alpha, _beta, gamma = nodes
    delete(gamma)
    ctl(gamma, "node", "drain", "beta")
    ctl(gamma, "undelete", "db", "--from=alpha")
    alpha.kill()
    wait_for(lambda: all(each["why"] for each in kept_by(gamma)), what="it has a reason")
    assert [each["until_s"] for each in kept_by(gamma)] == [None]


@pytest.mark.parametrize("setting", ["preallocate=false", "preallocate=true"])
def test_the_second_replica_takes_the_space_of_the_other_copy(small_nodes, setting):  # noqa: F811
    alpha, beta = small_nodes
    create(alpha, "db", setting, size="56MiB")
    fill(alpha, "db", 56 * MIB)
    ctl(alpha, "snapshot", "create", "db", "then")
    delete(alpha)
    ctl(alpha, "undelete", "db", "--from=alpha")
    wait_healthy(alpha, "db")
    assert not beta.events("DISK_FULL") + beta.events("SPACE_NOT_RESERVED")


def test_the_only_good_copy_of_a_snapshot_is_not_erased_for_the_second_replica(
    small_nodes,  # noqa: F811
):
    alpha, beta = small_nodes
    create(alpha, size="56MiB")
    fill(alpha, "db", 56 * MIB)
    transfer(alpha, "db", SAVED)
    damage_a_snapshot_on_alpha(small_nodes)
    delete(alpha)
    ctl(alpha, "undelete", "db", "--from=alpha")
    wait_for(lambda: has_found_damage(alpha))
    assert not run_short_of_space(beta)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_the_device_with_the_only_good_copy_of_a_snapshot_is_not_used_again(tmp_path):
    with contextlib.ExitStack() as stack:
        backings = []
        for node in ("alpha", "beta"):
            (tmp_path / node).write_bytes(bytes(8 * MIB))
            device = stack.enter_context(loop_device_on(tmp_path / node))
            backings.append(f"--backing={node}={device}")
        nodes = stack.enter_context(Nodes.make(3, lease_s=2))
        alpha, beta, _gamma = start(nodes)
        create(alpha, "db", *backings)
        ctl(alpha, "switch", "db", "--to=alpha")
        transfer(alpha, "db", SAVED)
        damage_a_snapshot_on_alpha(nodes)
        delete(alpha)
        ctl(alpha, "undelete", "db", "--from=alpha")
        wait_for(lambda: has_found_damage(alpha))
        assert kept_by(alpha)
        copy = copy_that_stays(alpha)
        ctl(alpha, "move", "db", "--from=beta", "--to=gamma", "--background")
        wait_listed(alpha, "db", lambda v: v["in_sync"] and "beta" not in v["nodes"])
        look_at(alpha, copy)
        assert steps.read(beta, "old@then").startswith(SAVED)


def test_a_snapshot_on_an_incomplete_copy_outlasts_an_undelete(patient_nodes):
    alpha, beta, gamma = patient_nodes
    ctl(alpha, "snapshot", "create", "db", "then")
    wait_for(lambda: steps.holders(alpha, "db") == {"then": steps.BOTH})
    fill(alpha, "db", 8 * MIB)
    ctl(alpha, "set", "db", "resync_rate_limit=1M")
    ctl(beta, "resync", "db", "--full", "--from=alpha", "--confirm=db")
    wait_for(lambda: beta.volume("db")["disk_state"] == "inconsistent")
    delete(gamma)
    assert states(gamma)["beta"] == ("deleted", "incomplete")
    for path in alpha.state_dir.rglob("*.delta"):
        path.unlink()
    ctl(
        gamma,
        "undelete",
        "db",
    )
    assert not run_short_of_space(beta)


def test_the_other_copies_of_three_replicas_expire_beside_a_healthy_volume(nodes):
    alpha, _beta, gamma = nodes
    ctl(alpha, "set", "db", "replicas=3")
    ctl(alpha, "snapshot", "create", "db", "then")
    wait_healthy(gamma, "db")
    delete(gamma)
    ctl(gamma, "undelete", "db")
    wait_for(lambda: not kept_by(gamma), what="they have expired")
    assert len(wait_healthy(gamma, "db")["nodes"]) == 3


def test_a_primary_of_release_0_5_verifies_its_replica_for_the_second(small_nodes):  # noqa: F811
    alpha, beta = small_nodes
    alpha.stop()
    alpha.root = released_tree(RELEASE_0_5)
    alpha.start()
    wait_for(lambda: all(each["up"] for each in cluster_of(beta)["nodes"]))
    create(beta, size="56MiB")
    fill(small_nodes[wait_healthy(beta, "db")["primary"]], "db", 56 * MIB)
    delete(beta)
    ctl(beta, "undelete", "db", "--from=alpha")
    wait_healthy(beta, "db")
    assert alpha.volume("db")["verify"]["run"]["state"] == "finished"


def test_without_digests_the_only_good_copy_of_a_snapshot_is_not_erased(small_nodes):  # noqa: F811
    alpha, beta = small_nodes
    create(alpha, "db", "digests=false", size="56MiB")
    fill(alpha, "db", 56 * MIB)
    transfer(alpha, "db", SAVED)
    damage_a_snapshot_on_alpha(small_nodes)
    delete(alpha)
    ctl(alpha, "undelete", "db", "--from=alpha")
    wait_for(lambda: has_found_damage(alpha))
    assert not run_short_of_space(beta)


def test_without_digests_the_second_replica_takes_the_space_of_the_other_copy(small_nodes):  # noqa: F811
    alpha, _beta = small_nodes
    create(alpha, "db", "digests=false", size="56MiB")
    fill(alpha, "db", 56 * MIB)
    ctl(alpha, "snapshot", "create", "db", "then")
    delete(alpha)
    ctl(alpha, "undelete", "db", "--from=alpha")
    wait_healthy(alpha, "db")


def test_a_verify_from_before_the_deletion_does_not_hold_up_the_second_replica(small_nodes):  # noqa: F811
    alpha, _beta = small_nodes
    create(alpha, size="56MiB")
    fill(alpha, "db", 56 * MIB)
    ctl(alpha, "verify", "db", "--rate=1M", "--background")
    delete(alpha)
    ctl(alpha, "undelete", "db", "--from=alpha")
    wait_healthy(alpha, "db")


def test_a_purge_names_the_copy_from_before_an_undelete_that_it_leaves(patient_nodes):
    alpha, _beta, gamma = patient_nodes
    damage_a_snapshot_on_alpha(patient_nodes)
    delete(gamma)
    ctl(gamma, "undelete", "db", "--from=alpha")
    (note,) = ctl(gamma, "delete", "db", "--purge", "--confirm=db")["notes"]
    assert "stays on beta" in note
    (copy,) = ctl(alpha, *note.partition("replctl ")[2].split())["deleted"]

    ctl(gamma, "delete", "db", "--purge", f"--id={copy['copy_id']}", "--confirm=db")
    assert not kept_by(gamma)
