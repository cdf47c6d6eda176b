"""The kept copies of a standby whose nodes run release 0.5."""

import pytest

from tests.e2e.cluster.test_lost_disks import while_down
from tests.e2e.cluster.test_second_copies import retire_on_beta
from tests.e2e.cluster.test_wastebasket import create, wait_down
from tests.support.daemon import wait_for
from tests.support.listing import code_of, ctl, kept_by, wait_all_up, wait_healthy, wait_listed
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_5, released_tree

pytestmark = pytest.mark.slow


@pytest.fixture
def nodes(tmp_path):
    """Yield a cluster in which only gamma is upgraded, with the volume `db` and its `standby`."""
    store = ("[stores.far]", f'url = "{tmp_path / "store"}"')
    with Nodes.make(3, lease_s=2, cluster=store) as made:
        alpha, beta, _gamma = made
        alpha.root = beta.root = released_tree(RELEASE_0_5)
        made.start()
        wait_all_up(made.all)
        ctl(alpha, "backup", "init", "far", "--no-key")
        create(alpha)
        create(alpha, "standby")
        ctl(alpha, "backup", "create", "db", "far")
        ctl(alpha, "backup", "follow", "far", "db", "standby")
        yield made


def delete_and_undelete(alpha, name):
    """Bring a volume back with its primary on alpha."""
    ctl(alpha, "delete", name, f"--confirm={name}")
    ctl(alpha, "undelete", name, "--from=alpha")
    wait_healthy(alpha, name)


def test_a_second_copy_is_refused_only_if_its_node_would_update_it(nodes):
    alpha, _beta, gamma = nodes
    assert code_of(gamma, *retire_on_beta(alpha, "standby")) == "PEER_TOO_OLD"
    ctl(gamma, *retire_on_beta(alpha, "db"))


def test_an_undelete_hides_no_activation(nodes):
    alpha, _beta, gamma = nodes
    of_standby, of_db = (retire_on_beta(alpha, name) for name in ("standby", "db"))
    ctl(alpha, "backup", "activate", "standby")
    for name in ("standby", "db"):
        delete_and_undelete(alpha, name)
    assert code_of(gamma, *of_standby) == "PEER_TOO_OLD"
    ctl(gamma, *of_db)


def test_a_second_copy_is_refused_while_no_node_tells_whether_it_is_of_a_standby(nodes):
    alpha, _beta, gamma = nodes
    undelete = retire_on_beta(alpha, "standby")
    gamma.ctl_ok("volume", "stop", "standby")
    alpha.stop()
    assert code_of(gamma, *undelete) == "PEER_TOO_OLD"


def test_an_upgrade_of_the_other_nodes_hides_no_activation(nodes):
    alpha, _beta, gamma = nodes
    undelete = retire_on_beta(alpha, "standby")
    ctl(alpha, "backup", "activate", "standby")
    alpha.stop()
    alpha.root = gamma.root
    alpha.start()
    wait_all_up(nodes.all)
    wait_healthy(gamma, "standby")
    assert code_of(gamma, *undelete) == "PEER_TOO_OLD"


@pytest.mark.parametrize("is_undeleted", [False, True])
def test_the_restore_of_a_lost_standby_does_not_hide_what_it_was(nodes, is_undeleted):
    alpha, beta, gamma = nodes
    undelete = retire_on_beta(alpha, "standby")
    beta.stop()
    wait_down(gamma, "beta")
    gamma.ctl("node", "remove", "beta", "--timeout=1")  # the rebuild of db need not end
    if is_undeleted:
        delete_and_undelete(alpha, "standby")
    with while_down(nodes, "alpha", "gamma") as lost:
        for node in lost:
            for path in node.backings.glob("standby*.img"):
                path.unlink()
    wait_listed(gamma, "standby", lambda volume: volume.get("recovery"))
    restore = ("backup", "restore", "far", "db@latest", "--volume=standby", "--if-lost")
    # Release 0.5 leaves no trace of a restore in the entry.
    wait_for(lambda: ctl(alpha if is_undeleted else gamma, *restore))
    wait_healthy(gamma, "standby")
    beta.start()
    ctl(gamma, "node", "resume", "beta")
    wait_all_up(nodes.all)
    wait_for(lambda: "beta" in (each["node"] for each in kept_by(gamma, "standby")))
    assert code_of(gamma, *undelete) == "PEER_TOO_OLD"
