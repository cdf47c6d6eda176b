"""Services beside a node of release 0.5, which knows no group and no lineup."""

import os
import signal

import pytest

from tests.compat.test_rolling_upgrade import install
from tests.e2e.services import test_outdated_mount
from tests.support.attached import refusal
from tests.support.daemon import ROOT, wait_for
from tests.support.listing import code_of, ctl, listed, wait_all_up
from tests.support.nodes import Nodes
from tests.support.pair import is_in_sync
from tests.support.released import RELEASE_0_5, released_tree
from tests.support.services import wait_services

blank = test_outdated_mount.blank


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_neither_release_adds_a_volume_while_one_node_is_not_upgraded():
    with Nodes.make(3) as nodes:
        alpha, _beta, gamma = nodes
        install(gamma, released_tree(RELEASE_0_5))
        nodes.start()
        wait_all_up(nodes.all)
        for name in ("data", "wal"):
            ctl(alpha, "create", name, "8MiB", "--nodes", "alpha,beta")
        entry = f'start+={{ service = "mount:{nodes.folder}/wal", volume = "wal" }}'
        assert refusal(alpha, "set", "data", entry)["code"] == "PEER_TOO_OLD"
        assert gamma.ctl("set", "data", entry).returncode == 2
        assert listed(alpha, "data")["settings"] == {}


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_service_on_one_volume_moves_between_the_releases_after_each_change(blank):
    new, old = blank.alpha, blank.beta
    install(old, released_tree(RELEASE_0_5))
    blank.create(blank.app)
    first = f'{blank.app[:-1]} first"'
    primary, secondary = new, old
    for asked, entries in [
        (new, [blank.mount, blank.app]),
        (old, [first, blank.mount, blank.app]),
        (old, [blank.mount, first, blank.app]),
        (new, [blank.mount, blank.app]),
    ]:
        ctl(asked, "set", "r0", f"start=[{', '.join(entries)}]")
        ctl(asked, "switch", "r0")
        primary, secondary = secondary, primary
        wait_services(primary, "running")
    for leaving, other in [(new, old), (old, new)]:
        wait_for(lambda other=other: ctl(other, "failover", "status", "r0"), 90)
        leaving.stop()
        wait_services(other, "running")
        blank.nodes.start()


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_change_by_the_old_node_passes_on_a_node_that_was_down(blank):
    new, old = blank.alpha, blank.beta
    install(old, released_tree(RELEASE_0_5))
    blank.create(blank.app)
    new.stop()
    wait_services(old, "running")
    old.ctl("set", "r0", f"start=[{blank.mount}, {blank.app}]")
    blank.nodes.start(new)
    wait_for(lambda: ctl(old, "switch", "r0", "--to", "alpha"), 90)
    assert test_outdated_mount.outcome_on(new) == "running"


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("loss", ["wiped", "restored", "wiped before an upgrade"])
def test_an_outdated_list_of_the_old_node_does_not_pass_after_a_loss_of_etcd(blank, loss):
    new, old = blank.alpha, blank.beta
    install(old, released_tree(RELEASE_0_5))
    blank.create(blank.app)
    snapshot = blank.nodes.folder / "etcd.db"
    blank.nodes.voters.etcdctl("snapshot", "save", snapshot)
    blank.restart(old, has_etcd=False)
    blank.change(blank.mount, blank.app)
    wait_for(lambda: is_in_sync(new.volume()), 90)
    old.stop()
    test_outdated_mount.lose_and_overtake(blank, snapshot if loss == "restored" else None)
    old.stop()
    if loss == "wiped before an upgrade":
        old.root = ROOT
        blank.nodes.start(old)
        wait_for(lambda: listed(old, "r0"), 90)
        assert code_of(old, "set", "r0", "iops_limit=2000") == "NODE_LAGS"
        old.stop()
    blank.take_starts()
    blank.nodes.start(new)
    wait_for(lambda: len(new.volume()["services"]["entries"]) == 1, 90)
    wait_for(
        lambda: new.volume()["serving"] or ctl(new, "promote", "r0", "--peer-dead", "beta"), 90
    )
    assert test_outdated_mount.outcome_on(new) == "waiting"
    assert "bare" not in blank.take_starts()
    test_outdated_mount.follow_the_advice(blank, new)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("crashes", [False, True])
def test_an_upgraded_node_heeds_a_lost_list_of_a_node_without_etcd(blank, crashes):
    new, old = blank.alpha, blank.beta
    install(old, released_tree(RELEASE_0_5))
    blank.create(blank.app)
    blank.restart(old, has_etcd=False)
    blank.change(blank.mount, blank.app)
    wait_for(lambda: is_in_sync(new.volume()), 90)
    old.stop()
    test_outdated_mount.lose_and_overtake(blank)
    old.stop()
    old.root = ROOT
    blank.nodes.start(old)
    if crashes:
        wait_for(lambda: old.volume()["role"] == "secondary", 90)
        os.kill(old.process.pid, signal.SIGSTOP)
    try:
        blank.restart(new, has_etcd=False)
        wait_for(lambda: is_in_sync((new if crashes else old).volume()), 90)
    finally:
        if crashes:
            old.kill()
    new.stop()
    blank.take_starts()
    if crashes:
        blank.nodes.start(old)
    wait_for(
        lambda: old.volume()["serving"] or ctl(old, "promote", "r0", "--peer-dead", "alpha"), 90
    )
    assert (test_outdated_mount.outcome_on(old), blank.take_starts()) == ("waiting", [])
    test_outdated_mount.follow_the_advice(blank, old)
