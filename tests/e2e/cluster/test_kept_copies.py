"""Several kept copies of one volume on real daemons: which comes back, and which a purge erases."""

import re

import pytest

from repl.api.client import Client
from repl.api.cluster_commands import ClusterDelete
from repl.messages.errors import ReplError
from tests.e2e.cluster.test_commands import DATA, start, transfer
from tests.e2e.cluster.test_wastebasket import LATE, create, delete, states, wait_down
from tests.support.daemon import wait_for
from tests.support.listing import code_of, ctl, error_of, follow, kept_by, listed, wait_healthy
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_4, released_tree


def move_and_write(nodes):
    """Leave DATA in a retired replica on beta, and LATE on alpha and gamma."""
    alpha, _beta, gamma = start(nodes)
    create(alpha)
    transfer(alpha, "db", DATA)
    ctl(alpha, "move", "db", "--from=beta", "--to=gamma")
    transfer(alpha, "db", LATE)
    wait_for(lambda: states(gamma))


def stop_and_delete(nodes):
    for name in ("gamma", "alpha"):
        ctl(nodes[name], "volume", "stop", "db")
    delete(nodes["alpha"])


def test_a_volume_that_was_stopped_and_deleted_comes_back_with_the_writes_after_its_move():
    with Nodes.make(3, lease_s=2) as nodes:
        move_and_write(nodes)
        stop_and_delete(nodes)
        back = ctl(nodes["beta"], "undelete", "db", "--lose-data")["entry"]
        assert transfer(nodes[back["primary"]], "db") == LATE


@pytest.mark.slow
def test_a_purge_with_the_listed_id_erases_only_that_copy():
    with Nodes.make(3, lease_s=2) as nodes:
        move_and_write(nodes)
        alpha, beta, _gamma = nodes
        (shown,) = re.findall(r"\b[0-9a-f]{16}\b", alpha.ctl_ok("list", "--deleted"))
        delete(alpha, "db", "--purge", f"--id={shown}")
        assert listed(alpha, "db") and transfer(alpha, "db") == LATE
        assert not kept_by(alpha) and not list(beta.backings.glob("db.*"))


@pytest.mark.slow
def test_a_purge_with_the_id_of_a_live_volume_is_refused():
    with Nodes.make(3, lease_s=2) as nodes:
        move_and_write(nodes)
        alpha = nodes["alpha"]
        (row,) = kept_by(alpha)
        words = ("delete", "db", "--purge", f"--id={row['id']}", "--confirm=db")
        assert code_of(alpha, *words) == "VOLUME_IS_LIVE"
        with pytest.raises(ReplError) as refusal:
            Client(str(alpha.control)).run(ClusterDelete(name="db", id=row["id"], purge=True))
        assert refusal.value.code == "VOLUME_IS_LIVE"
        assert transfer(alpha, "db") == LATE


@pytest.mark.slow
def test_a_newer_copy_that_was_passed_over_outlives_its_time():
    with Nodes.make(3, lease_s=2) as nodes:
        move_and_write(nodes)
        stop_and_delete(nodes)
        alpha, beta, gamma = nodes
        ctl(beta, "undelete", "db", "--from=beta", "--lose-data")
        wait_healthy(beta, "db")
        create(alpha, "other", nodes="alpha,gamma")
        delete(alpha, "other")
        for node in (alpha, gamma):
            node.cluster = ("keep_deleted = 1",)
            node.write_config()
            node.stop()  # after a reload, the copies would stay for a day
            node.start()
        wait_for(lambda: not kept_by(beta, "other"), what="a later deletion has expired")
        advice = kept_by(beta, "db")[0]["next"].replace("NAME", "saved").partition(";")[0]
        assert transfer(nodes[follow(nodes, advice)["entry"]["primary"]], "saved") == LATE


@pytest.mark.slow
def test_the_advice_beside_a_dead_node_leads_to_the_newest_copy_that_is_left():
    with Nodes.make(3, lease_s=2) as nodes:
        move_and_write(nodes)
        stop_and_delete(nodes)
        alpha, beta, gamma = nodes
        alpha.kill()
        wait_down(beta, "alpha")
        refusal = error_of(beta, "undelete", "db", "--lose-data")
        assert refusal["code"] == "KEPT_AMBIGUOUS"
        follow(nodes, refusal["next"])
        assert transfer(gamma, "db") == LATE


@pytest.mark.slow
def test_a_node_of_release_0_4_erases_one_copy_and_purges_as_the_primary():
    with Nodes.make(3, lease_s=2) as nodes:
        for name in ("alpha", "beta"):
            nodes[name].root = released_tree(RELEASE_0_4)
        move_and_write(nodes)
        gamma = nodes["gamma"]
        delete(gamma, "db", "--purge", f"--id={kept_by(gamma)[0]['copy_id']}")
        assert listed(gamma, "db") and not kept_by(gamma)
        delete(gamma, "db", "--purge")
        assert not listed(gamma) and not kept_by(gamma)
