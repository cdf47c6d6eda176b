"""A `keep` that `replctl set` weakens waits for a day."""

import contextlib

import pytest

from repl.backup.store.directory import Directory
from repl.backup.store.store import Store
from tests.e2e.snapshots.test_scheduled_backups import children, ids, is_done
from tests.support.daemon import wait_for
from tests.support.listing import code_of, ctl, error_of, listed, wait_all_up, wait_healthy
from tests.support.nodes import Nodes
from tests.support.released import RELEASE_0_4, released_tree

pytestmark = pytest.mark.slow

OLD = "backup.keep={ last = 14 }"
WEAK = "backup.keep={ weekly = 4 }"


@contextlib.contextmanager
def three_backups(folder, count, outdated=()):
    """Yield a cluster whose volume db on alpha and beta has the rule `OLD`, and its store."""
    store = Store.init(Directory(folder / "store"), None)
    with Nodes.make(count, cluster=("[stores.far]", f'url = "{store.location}"')) as nodes:
        for name in outdated:
            nodes[name].root = released_tree(RELEASE_0_4)
        nodes.start()
        wait_all_up(nodes.all)
        alpha = nodes["alpha"]
        schedule = "backup.store=far", "backup.every=366d", OLD
        ctl(alpha, "create", "db", "4MiB", "--nodes=alpha,beta", *schedule)
        wait_healthy(alpha, "db")
        shown(alpha, is_done)
        for _ in range(2):
            ctl(alpha, "backup", "create", "db", "far")
        yield nodes, store


def shown(node, condition):
    volume = node.wait_volume(lambda v: v["backup"] and condition(v["backup"]), "shows it", "db")
    return volume["backup"]


def expiring(found):
    return [each for group in found.get("expiring", ()) for each in group["ids"]]


def wait_idle(nodes):
    wait_for(lambda: not any(map(children, nodes)))


def test_the_backups_are_named_and_outlast_moves_until_the_old_rule_is_back(tmp_path):
    with three_backups(tmp_path, 4) as (nodes, store):
        alpha, _beta, gamma, _delta = nodes
        before = sorted(ids(store))
        notes = " ".join(ctl(gamma, "set", "db", WEAK)["notes"])
        named = expiring(shown(alpha, lambda found: expiring(found) or len(ids(store)) < 3))
        wait_idle(nodes)
        assert sorted(ids(store)) == before
        assert named == before[:2] and all(each in notes for each in named)

        ctl(gamma, "move", "db", "--from=alpha", "--to=gamma")
        ctl(gamma, "move", "db", "--from=beta", "--to=delta")
        assert expiring(shown(gamma, expiring)) == named
        wait_idle(nodes)
        assert sorted(ids(store)) == before

        ctl(gamma, "set", "db", OLD)
        shown(gamma, lambda found: not expiring(found))
        lost = ctl(gamma, "set", "db", WEAK, "--dry-run")["preview"]["backups"]
        # The newest is named too in the week in which the next period begins.
        assert [each["id"] for each in lost[:2]] == named
        assert all(each["deleted_at_s"] for each in lost)
        assert ctl(gamma, "backup", "prune", "far", "--keep-weekly=4")["deleted"] == named


def test_a_shorter_period_names_the_backups_and_they_outlast_it(tmp_path):
    with three_backups(tmp_path, 2) as (nodes, store):
        alpha = nodes["alpha"]
        before = set(ids(store))
        ctl(alpha, "set", "db", "backup.keep={ last = 3 }")
        lost = ctl(alpha, "set", "db", "backup.every=1s", "--dry-run")["preview"]["backups"]
        assert {each["id"] for each in lost} == before

        ctl(alpha, "set", "db", "backup.every=1s")
        shown(alpha, lambda found: any("every_s" in each for each in found.get("expiring", ())))
        wait_for(lambda: len(set(ids(store)) - before) >= 3)
        ctl(alpha, "set", "db", "backup.every=366d", "backup.keep={ last = 3 }")
        shown(alpha, lambda found: not expiring(found))
        wait_idle(nodes)
        assert before <= set(ids(store))


def test_beside_a_node_of_0_4_a_change_that_would_delete_backups_is_refused(tmp_path):
    with three_backups(tmp_path, 2, outdated=["beta"]) as (nodes, store):
        alpha = nodes["alpha"]
        assert code_of(alpha, "set", "db", WEAK, "--confirm=db") == "BACKUPS_AT_STAKE"
        assert listed(alpha, "db")["settings"]["backup"]["keep"] == {"last": 14}
        ctl(alpha, "set", "db", "backup.keep={ last = 5 }")

        (tmp_path / "store").rename(tmp_path / "away")
        assert code_of(alpha, "set", "db", "backup.keep={ last = 4 }") == "BACKUPS_AT_STAKE"
        (tmp_path / "away").rename(tmp_path / "store")
        assert len(ids(store)) == 3


def test_the_backups_are_named_although_a_node_is_down(tmp_path):
    with three_backups(tmp_path, 3) as (nodes, store):
        nodes["beta"].kill()
        error = error_of(nodes["alpha"], "set", "db", WEAK)
        assert error["code"] == "NODE_LAGS"
        assert all(each in error["why"] for each in sorted(ids(store))[:2])
