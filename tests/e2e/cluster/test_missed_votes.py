"""A node that was off while votes moved, with real daemons and real voters."""

import shlex
import subprocess
from functools import partial

import pytest

from repl.cluster.setup import bundle, files, join, plan
from tests.e2e.cluster.test_votes import five, join_voters, move
from tests.e2e.cluster.trial import NAMES
from tests.support.daemon import wait_for

__all__ = ["five"]
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def usable_voters(five, node):
    return sorted(each["name"] for each in five.status(node)["voters"] if each["usable"])


def level(five, node):
    return five.status(node)["health"]["level"]


def wait_well(five, node, voters):
    """Wait until the node uses these voters, and its status is OK."""

    def is_well():
        assert usable_voters(five, node) == sorted(voters), five.status(node)["voters"]
        assert level(five, node) == "ok", five.status(node)["findings"]
        return True

    wait_for(is_well, what=f"{node} uses {voters}")


def switch_off_after_first_use(five, node):
    """Run the node's daemon until it has used the first voters. Stop it, and keep its voter."""
    five.start(node, "daemon")
    wait_well(five, node, NAMES)
    five.stop_daemon(node)


def advised_join(five, node):
    """Wait until the status advises a join first, and return that command's arguments."""

    def advice():
        findings = five.status(node)["findings"]
        (step,) = (each["next"] for each in findings if each["code"] == "CATALOGUE_UNAVAILABLE")
        assert "systemctl" not in step, step
        return step.partition("replctl cluster ")[2]

    command = wait_for(advice, what="the status advises a join")
    return shlex.split(command.replace("DIR", str(five.directory)))


@pytest.fixture
def joined(five):
    """Five machines whose voters run, and whose daemons do not. No node has a volume."""
    join_voters(five)
    for fragment in five.folder.glob("*/etc/repl/conf.d/r0.toml"):
        fragment.unlink()
    return five


def test_node_finds_the_voters_after_it_has_missed_two_moves(joined):
    switch_off_after_first_use(joined, "beta")
    joined.kill("beta")
    move(joined, "gamma", "beta")
    move(joined, "delta", "witness")
    joined.start("beta", "daemon")
    wait_well(joined, "beta", ["alpha", "gamma", "delta"])


def test_node_finds_the_voters_on_other_nodes_if_none_of_its_own_answers(joined):
    joined.start("gamma", "daemon")
    joined.start("beta", "daemon")
    copy = joined.folder / "beta/var/lib/repl/catalogue.json"
    wait_for(lambda: copy.exists() and '"gamma"' in copy.read_text(), what="beta knows gamma")
    joined.stop_daemon("gamma")
    wait_well(joined, "beta", NAMES)
    joined.stop_daemon("beta")
    joined.kill("beta")
    move(joined, "gamma", "beta")
    move(joined, "delta", "witness")
    joined.kill("alpha")
    joined.start("beta", "daemon")
    wait_well(joined, "beta", ["gamma", "delta"])


def test_node_without_etcd_is_not_ok(joined):
    switch_off_after_first_use(joined, "gamma")
    joined.kill("beta")
    joined.kill("witness")
    joined.start("gamma", "daemon")
    wait_for(lambda: joined.status("gamma")["uptime_s"] > 1)
    assert level(joined, "gamma") == "degraded"
    joined.start("beta", "voter")
    wait_well(joined, "gamma", ["alpha", "beta"])


def test_advised_join_helps_a_node_that_cannot_recognise_its_etcd(joined):
    """This daemon has never seen its etcd, like one that has just been upgraded from 0.4."""
    joined.kill("beta")
    move(joined, "gamma", "beta")
    move(joined, "delta", "witness")
    joined.start("beta", "daemon")
    arguments = advised_join(joined, "beta")
    socket = joined.client("beta").socket_path
    asked = ["replctl", "--socket", socket, "failover", "status"]
    assert "cluster join" in subprocess.run(asked, capture_output=True, text=True).stdout

    joined.run(*arguments, "--root", joined.folder / "beta")
    joined.stop_daemon("beta")  # under systemd, the join restarts it
    joined.start("beta", "daemon")
    wait_well(joined, "beta", ["alpha", "gamma", "delta"])


def test_join_restarts_a_daemon_that_has_missed_even_one_move(joined):
    def would_restart():
        packed = bundle.unpack((joined.directory / "beta.tgz").read_bytes())
        made = plan.make_plan(packed, joined.folder / "beta", partial(join._ask_moved, packed))
        return made.units[files.DAEMON_UNIT]

    assert not would_restart()
    move(joined, "gamma", "witness")
    assert would_restart()
