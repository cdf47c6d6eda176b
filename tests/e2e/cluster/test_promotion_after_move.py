"""An operator promotes the node that a move has replaced, before etcd has learnt the outcome."""

import pytest

from tests.e2e.advice import commands_of
from tests.e2e.cluster.test_commands import DATA, start, transfer
from tests.e2e.cluster.test_wastebasket import create
from tests.support.daemon import wait_for
from tests.support.listing import DEADLINE_S, code_of, ctl, kept_by, wait_healthy, wait_listed
from tests.support.nodes import Nodes

pytestmark = pytest.mark.slow

SWAPPED = DATA.upper()
LATER = DATA[::-1]


def move_without_etcd(nodes):
    """Move the replica on beta to gamma. The entry keeps the move, because etcd is down."""
    alpha, _beta, gamma = nodes
    ctl(alpha, "resync", "db", "pause")
    ctl(alpha, "move", "db", "--from=beta", "--to=gamma", "--background")
    wait_for(lambda: gamma.status()["volumes"])
    gamma.wait_volume(lambda it: it["disk_state"] == "inconsistent", "is a target", "db")
    nodes.voters.kill()
    ctl(alpha, "resync", "db", "resume")
    alpha.wait_volume(lambda it: it["move"]["state"] == "done", "has swapped", "db")


def promote_old_replica(nodes, *, writes=True):
    """Leave only beta running, as a forced primary that lacks a write of the new pair."""
    alpha, beta, gamma = nodes
    create(alpha)
    transfer(alpha, "db", DATA)
    move_without_etcd(nodes)
    transfer(alpha, "db", SWAPPED)
    alpha.kill()
    gamma.kill()
    nodes.voters.start()
    ctl(beta, "promote", "db", "--lose-data=db")
    if writes:
        transfer(beta, "db", LATER)


def wait_advice(alpha):
    """Return the words of each command that alpha advises once it has found the promotion."""
    wait_for(lambda: alpha.status()["volumes"])
    barred = alpha.wait_volume(lambda it: "--cancel" in it["next"], "advises", "db")
    return [each for step in barred["next_steps"] for each in commands_of(step)]


def give_up_old_replica(nodes):
    """Kill the promoted beta, start the new pair, and follow the advice that keeps the pair."""
    alpha, beta, gamma = nodes
    wait_listed(beta, "db", lambda it: it["primary"] == "beta")
    beta.kill()
    nodes.start(alpha, gamma)
    *_, promote = wait_advice(alpha)
    ctl(alpha, *promote)
    return wait_healthy(alpha, "db", DEADLINE_S)


def wait_for_unique_writes(node):
    """Return the one row of `list --deleted` that is kept for its acknowledged writes."""
    (kept,) = wait_for(lambda: [it for it in kept_by(node) if "acknowledged" in it["why"]])
    return kept


def test_the_new_pair_does_not_serve_beside_it_and_its_advice_keeps_the_promoted_data():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        promote_old_replica(nodes)

        nodes.start()
        cancel, rebuild, _promote = wait_advice(alpha)
        assert code_of(alpha, "promote", "db") == "SPLIT_BRAIN"
        assert code_of(gamma, "promote", "db")

        # beta is told of its retirement only if it is connected when the swap is confirmed.
        advice = beta.volume("db")["next"]
        assert "--from alpha" in advice or "on alpha:  replctl status db" in advice

        ctl(alpha, *cancel)
        ctl(alpha, *rebuild)
        assert wait_healthy(beta, "db", DEADLINE_S)["primary"] == "beta"
        assert transfer(beta, "db") == LATER
        # Only the former pair has the write that it acknowledged after the swap.
        wait_for(lambda: {each["node"] for each in kept_by(beta, "db")} == {"alpha", "gamma"})
        assert all(each["why"] for each in kept_by(beta, "db"))


def test_the_advice_for_a_lost_promoted_node_ends_the_move_with_the_data_of_the_new_pair():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, _beta, _gamma = start(nodes)
        promote_old_replica(nodes)

        volume = give_up_old_replica(nodes)
        assert (volume["primary"], volume["nodes"]) == ("alpha", ["alpha", "gamma"])
        assert transfer(alpha, "db") == SWAPPED


def test_a_promoted_node_that_was_given_up_returns_with_its_writes_in_the_wastebasket():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, _gamma = start(nodes)
        promote_old_replica(nodes)
        give_up_old_replica(nodes)

        nodes.start(beta)
        kept = wait_for_unique_writes(alpha)
        assert kept["node"] == "beta" and not beta.status()["volumes"]
        ctl(alpha, "undelete", "db", "--id", kept["id"], "--as=saved", "--lose-data")
        wait_healthy(alpha, "saved", DEADLINE_S)
        assert transfer(beta, "saved") == LATER
        assert transfer(alpha, "db") == SWAPPED


def serve_on_both_sides(nodes, rival):
    """Start the new pair without etcd, with `rival` as primary. Return the advice of `list`."""
    alpha, _beta, gamma = nodes
    nodes.voters.kill()
    nodes.start(alpha, gamma)
    wait_for(lambda: alpha.status()["volumes"])
    alpha.wait_volume(lambda it: it["serving"], "serves without etcd", "db")
    if rival is not alpha:
        alpha.wait_volume(lambda it: it["peers"][0]["in_sync"], "is in sync", "db")
        ctl(alpha, "demote", "db")
        ctl(rival, "promote", "db")
    nodes.voters.start()
    return wait_listed(alpha, "db", lambda it: "each serve it" in it["why"])["next"]


def follow(advice, kept, node):
    """Run the commands that the advice gives for keeping the data of `kept`."""
    commands = advice.partition(f"of {kept.name}, on {node.name}:  ")[2].partition("   ")[0]
    assert commands, advice
    for command in commands.split(" && "):
        ctl(node, *command.split()[1:])


@pytest.mark.parametrize("rival_name", ["alpha", "gamma"])
def test_the_advice_for_two_primaries_keeps_the_promoted_data(rival_name):
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        rival = {"alpha": alpha, "gamma": gamma}[rival_name]
        promote_old_replica(nodes)

        follow(serve_on_both_sides(nodes, rival), kept=beta, node=rival)

        assert wait_healthy(beta, "db", DEADLINE_S)["primary"] == "beta"
        assert transfer(beta, "db") == LATER
        wait_for(lambda: {each["node"] for each in kept_by(beta, "db")} == {"alpha", "gamma"})
        assert all(each["why"] for each in kept_by(beta, "db"))


@pytest.mark.parametrize("rival_name", ["alpha", "gamma"])
def test_the_advice_for_two_primaries_keeps_the_data_of_the_new_pair(rival_name):
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, gamma = start(nodes)
        rival = {"alpha": alpha, "gamma": gamma}[rival_name]
        promote_old_replica(nodes)

        follow(serve_on_both_sides(nodes, rival), kept=rival, node=beta)

        assert wait_healthy(alpha, "db", DEADLINE_S)["nodes"] == ["alpha", "gamma"]
        assert transfer(rival, "db") == SWAPPED
        assert wait_for_unique_writes(alpha)["node"] == "beta"


def reconnect_without_newcomer(nodes):
    """Start only alpha, end the move, and restart the volume there, as the manual says."""
    alpha, _beta, _gamma = nodes
    nodes.start(alpha)
    ctl(alpha, "move", "db", "--cancel")
    wait_listed(alpha, "db", lambda it: not it["move"])
    ctl(alpha, "volume", "stop", "db")
    ctl(alpha, "volume", "start", "db")


def test_without_the_newcomer_the_old_pair_resolves_a_split_brain():
    with Nodes.make(3, lease_s=2) as nodes:
        _alpha, beta, _gamma = start(nodes)
        promote_old_replica(nodes)
        reconnect_without_newcomer(nodes)
        beta.wait_volume(lambda it: it["peers"][0]["split_brain"], "has diverged", "db")

        ctl(beta, "splitbrain", "resolve", "db", "--keep=beta", "--confirm=db")

        assert wait_healthy(beta, "db", DEADLINE_S)["primary"] == "beta"
        assert transfer(beta, "db") == LATER


def test_a_promoted_node_without_writes_gives_way_to_the_staying_node():
    with Nodes.make(3, lease_s=2) as nodes:
        alpha, beta, _gamma = start(nodes)
        promote_old_replica(nodes, writes=False)
        reconnect_without_newcomer(nodes)
        alpha.wait_volume(lambda it: it["peers"][0]["resync"], "resyncs beta", "db")
        wait_listed(beta, "db", lambda it: "--peer-dead gamma" in it["next"])
        alpha.wait_volume(lambda it: "--peer-dead gamma" in it["next"], "asks for gamma", "db")

        ctl(alpha, "promote", "db", "--peer-dead=gamma")

        assert wait_healthy(alpha, "db", DEADLINE_S)["primary"] == "alpha"
        assert transfer(alpha, "db") == SWAPPED
