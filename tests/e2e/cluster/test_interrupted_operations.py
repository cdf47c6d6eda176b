"""A node is killed at a step of a planned operation, and the volume serves again with no command.

These are a few cases of the simulator's sweep (`tests/sim/sweep/`), on real daemons.
"""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.judging import assert_no_error_reached
from tests.support import halting, stepping
from tests.support.daemon import MIB, wait_for
from tests.support.lab import BLOCK_BYTES
from tests.support.ledger import Ledger
from tests.support.ledger_client import RestingClient, judge_over_nbd
from tests.support.listing import DEADLINE_S, ctl, wait_all_up, wait_healthy
from tests.support.nodes import Nodes
from tests.support.three_replicas import (
    assert_backings_equal,
    create_three,
    judge_three,
    wait_serving,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

VOLUME = "r0"
SIZE_BYTES = 4 * MIB


@pytest.fixture
def nodes():
    with Nodes.make(3, lease_s=1.0) as made:
        for node in made:
            halting.let_halt(node)
        made.start()
        wait_all_up(made.all)
        yield made


@pytest.fixture
def ledger():
    return Ledger(SIZE_BYTES // BLOCK_BYTES, seed=5)


def create_pair(nodes):
    """Create the volume on alpha and beta. Return its primary and its secondary."""
    ctl(nodes["alpha"], "create", VOLUME, str(SIZE_BYTES), "--nodes=alpha,beta")
    wait_healthy(nodes["alpha"], VOLUME)
    primary = wait_serving(nodes, VOLUME)
    secondary = nodes["beta" if primary.name == "alpha" else "alpha"]
    for node in (primary, secondary):
        node.wait_volume(lambda v: not v["failover"]["blockers"], "could fail over", VOLUME)
    return primary, secondary


@contextlib.contextmanager
def killing(nodes, victim, step, ledger):
    """Around a command: kill the victim at this step. Another node must serve with every write."""
    uris = [node.uri(VOLUME) for node in nodes]
    with RestingClient(ledger, uris, reconnect=True, flush_every=25) as client:
        client.wait_acknowledged(50)
        stepping.arm(victim.folder, step)
        yield
        wait_for(lambda: stepping.halted_at(victim.folder), DEADLINE_S, "the worker halts")
        stepping.disarm(victim.folder)
        victim.kill()
        heir = wait_serving(nodes, VOLUME)
        client.wait_acknowledged(50)
    assert_no_error_reached(client)
    judge_over_nbd(ledger, heir.uri(VOLUME))
    victim.start()


@pytest.mark.parametrize("step", [1, 2, 3])
def test_the_primary_dies_while_the_secondary_is_drained(nodes, ledger, step):
    primary, secondary, follower = create_three(nodes, VOLUME, size=str(SIZE_BYTES))
    with killing(nodes, primary, step, ledger):
        ctl(follower, "node", "drain", secondary.name, "--background")
    ctl(follower, "node", "resume", secondary.name)
    judge_three(nodes, VOLUME, ledger)


@pytest.mark.parametrize("step", [1, 2, 3])
def test_the_primary_dies_in_the_swap_of_a_move(nodes, ledger, step):
    primary, secondary = create_pair(nodes)
    with killing(nodes, primary, step, ledger):
        ctl(secondary, "move", VOLUME, f"--from={secondary.name}", "--to=gamma", "--background")
    wait_healthy(primary, VOLUME, DEADLINE_S)
    judge_over_nbd(ledger, wait_serving(nodes, VOLUME).uri(VOLUME))
    assert_backings_equal(nodes, VOLUME, count=2)


def test_the_advice_works_if_etcd_and_the_leaving_node_are_lost_in_a_swap(nodes, ledger):
    primary, secondary = create_pair(nodes)
    stepping.arm(primary.folder, 1)
    ctl(secondary, "move", VOLUME, f"--from={secondary.name}", "--to=gamma", "--background")
    wait_for(lambda: stepping.halted_at(primary.folder), DEADLINE_S, "the worker halts")
    stepping.disarm(primary.folder)
    secondary.kill()
    nodes.voters.kill(0, 1, 2)
    primary.thaw()
    command = ["promote", VOLUME, "--peer-dead", secondary.name]
    primary.wait_volume(lambda v: " ".join(command) in v["next"], "advises a command", VOLUME)
    primary.ctl_ok(*command)
    uris = [primary.uri(VOLUME)]
    with RestingClient(ledger, uris, reconnect=True, flush_every=25) as client:
        client.wait_acknowledged(50)
    assert_no_error_reached(client)


def test_a_forced_promotion_of_the_leaving_node_warns_of_the_newcomer(nodes):
    primary, secondary = create_pair(nodes)
    stepping.arm(primary.folder, 1)
    ctl(secondary, "move", VOLUME, f"--from={secondary.name}", "--to=gamma", "--background")
    wait_for(lambda: stepping.halted_at(primary.folder), DEADLINE_S, "the worker halts")
    nodes.voters.kill(0, 1, 2)
    primary.kill()
    nodes["gamma"].kill()
    result = secondary.ctl("promote", VOLUME, "--peer-dead", primary.name, deadline_s=DEADLINE_S)
    assert "moving to gamma" in " ".join(result.stderr.split())


@pytest.mark.parametrize("step", [1, 2])
def test_the_new_primary_dies_in_a_switch(nodes, ledger, step):
    primary, secondary = create_pair(nodes)
    with ThreadPoolExecutor(1) as pool, killing(nodes, secondary, step, ledger):
        pool.submit(primary.ctl, "switch", VOLUME, "--drop-clients", deadline_s=DEADLINE_S)
    wait_healthy(primary, VOLUME, DEADLINE_S)
    assert_backings_equal(nodes, VOLUME, count=2)


def test_a_move_continues_after_the_new_primary_has_died_in_its_switch(nodes):
    primary, secondary = create_pair(nodes)
    stepping.arm(secondary.folder, 1)
    ctl(primary, "move", VOLUME, f"--from={primary.name}", "--to=gamma", "--background")
    wait_for(lambda: stepping.halted_at(secondary.folder), DEADLINE_S, "the worker halts")
    stepping.disarm(secondary.folder)
    secondary.kill()
    wait_for(lambda: primary.events("SWITCH_FAILED"), DEADLINE_S, "the switch fails")
    assert wait_serving(nodes, VOLUME) is primary
    secondary.start()
    assert set(wait_healthy(primary, VOLUME)["nodes"]) == {secondary.name, "gamma"}
