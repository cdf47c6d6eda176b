"""A move's leaving node is forced without etcd, and the armed newcomer takes over too."""

import signal

import pytest

from tests.e2e.advice import commands_of
from tests.e2e.cluster.test_commands import DATA, transfer
from tests.e2e.cluster.test_interrupted_operations import VOLUME, create_pair
from tests.e2e.cluster.test_promotion_after_move import wait_for_unique_writes
from tests.support import halting, stepping
from tests.support.daemon import wait_for
from tests.support.listing import DEADLINE_S, ctl, wait_all_up, wait_healthy, wait_listed
from tests.support.nodes import Nodes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

OF_LEAVING = DATA.upper()
OF_NEWCOMER = DATA[::-1]


@pytest.fixture
def nodes():
    with Nodes.make(3, lease_s=2.0) as made:
        for node in made:
            halting.let_halt(node)
        made.start()
        wait_all_up(made.all)
        yield made


def force_leaving_node(nodes):
    """Return the staying node, which is dead, the leaving one, and the newcomer, which hangs."""
    staying, leaving = create_pair(nodes)
    newcomer = nodes["gamma"]
    stepping.arm(staying.folder, 1)
    ctl(leaving, "move", VOLUME, f"--from={leaving.name}", "--to=gamma", "--background")
    wait_for(lambda: stepping.halted_at(staying.folder), DEADLINE_S, "the worker halts")
    stepping.disarm(staying.folder)
    nodes.voters.kill()
    leaving.kill()
    staying.thaw()
    wait_for(lambda: newcomer.events("FAILOVER_ARMED"), 30, "the newcomer is armed")
    staying.kill()
    newcomer.freeze()
    leaving.start()
    leaving.wait_open()
    ctl(leaving, "promote", VOLUME, "--peer-dead", staying.name)
    transfer(leaving, VOLUME, OF_LEAVING)
    return staying, leaving, newcomer


def take_over(newcomer):
    newcomer.thaw()
    newcomer.wait_primary()
    transfer(newcomer, VOLUME, OF_NEWCOMER)


def serve_beside_old_pair(nodes):
    """Let both sides serve during the move. Return the advised commands."""
    staying, leaving, newcomer = force_leaving_node(nodes)
    leaving.signal_worker(signal.SIGSTOP)  # or it would enter its promotion in etcd
    nodes.voters.start()
    wait_listed(leaving, VOLUME, lambda it: it["level"] != "unknown" and it["primary"])
    take_over(newcomer)
    leaving.thaw()
    newcomer.freeze()  # or it could end the move amid the old pair's switch
    staying.start()
    wait_listed(staying, VOLUME, lambda it: it["primary"] == staying.name)
    newcomer.thaw()
    listed = wait_listed(staying, VOLUME, lambda it: "each serve it" in it["why"])
    return [step for step in listed["next_steps"] if step["command"]]


def take(nodes, *steps):
    for step in steps:
        for command in commands_of(step):
            ctl(nodes[step["node"]], *command)


def resolve_for(nodes, kept):
    """Restart the staying replica if `list` says so, and resolve the split-brain."""

    def has_met():
        return "replctl splitbrain" in kept.volume()["next"]

    listed = wait_listed(kept, VOLUME, lambda it: "as its peer" in it["why"] or has_met())
    if not has_met():
        take(nodes, listed["next_steps"][0])
    wait_for(has_met, what="both sides meet")
    ctl(kept, "splitbrain", "resolve", VOLUME, f"--keep={kept.name}", f"--confirm={VOLUME}")


def data_when_healthy(nodes):
    primary = wait_healthy(nodes["gamma"], VOLUME, DEADLINE_S)["primary"]
    return transfer(nodes[primary], VOLUME)


def test_the_advice_keeps_the_data_of_the_old_pair(nodes):
    take(nodes, serve_beside_old_pair(nodes)[0])
    assert data_when_healthy(nodes) == OF_LEAVING
    assert wait_for_unique_writes(nodes["gamma"])["node"] == "gamma"


def test_the_advice_keeps_the_data_of_the_newcomer(nodes):
    newcomer = nodes["gamma"]
    _keep_old, stop_staying, stop_leaving, start, _list = serve_beside_old_pair(nodes)
    take(nodes, stop_staying, stop_leaving)
    wait_listed(newcomer, VOLUME, lambda it: not it["move"])
    take(nodes, start)
    resolve_for(nodes, newcomer)
    assert data_when_healthy(nodes) == OF_NEWCOMER
    assert wait_for_unique_writes(newcomer)["node"] == stop_leaving["node"]


def test_the_advice_joins_both_sides_after_the_newcomer_has_ended_the_move(nodes):
    staying, leaving, newcomer = force_leaving_node(nodes)
    staying.start()
    leaving.wait_volume(lambda it: it["peers"][0]["in_sync"], "is in sync")
    staying.freeze()
    leaving.freeze()
    nodes.voters.start()
    take_over(newcomer)
    wait_listed(newcomer, VOLUME, lambda it: not it["move"])
    staying.thaw()
    leaving.thaw()
    resolve_for(nodes, newcomer)
    assert data_when_healthy(nodes) == OF_NEWCOMER
