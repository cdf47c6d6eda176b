"""The commands on a volume with three replicas, and its services, on one shared cluster."""

import itertools

import pytest

from tests.support.daemon import MIB, wait_for
from tests.support.ledger import Ledger
from tests.support.ledger_client import LedgerClient
from tests.support.listing import DEADLINE_S, code_of, ctl, error_of
from tests.support.three_replicas import (
    create_three,
    judge_three,
    running_nodes,
    wait_serving,
    wait_three,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

#: The service logs its calls, and fails to start on a node for which a file `fail-NODE` exists.
SERVICE = """#!/bin/sh
echo "$1 $REPL_NODE" >>"$0.$REPL_VOLUME.log"
[ "$1" != start ] || [ ! -e "$(dirname "$0")/fail-$REPL_NODE" ]
"""
ON_THREE = "--nodes=alpha,beta,gamma"


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("programs")
    (folder / "app").write_text(SERVICE)
    (folder / "app").chmod(0o755)
    return folder


@pytest.fixture(scope="module")
def cluster(programs):
    with running_nodes(4, cluster=(f'commands = "{programs}"',), lease_s=2.0) as nodes:
        yield nodes


@pytest.fixture
def three(cluster):
    """The nodes with the replicas. Each test leaves no volume behind."""
    yield cluster.all[:3]
    cluster.start()
    for volume in ctl(cluster["delta"], "list")["volumes"]:
        name = volume["name"]
        ctl(cluster["delta"], "delete", name, "--confirm", name)


def names(roles):
    return [node.name for node in roles]


def calls(programs, volume):
    return (programs / f"app.{volume}.log").read_text().splitlines()


def wait_running(node, volume):
    ctl(node, "wait", volume, "--for", "services", "--timeout", str(DEADLINE_S))


def test_a_switch_reaches_each_node_from_each_node_under_a_writer(cluster, three):
    roles = create_three(three, "round", ON_THREE)
    ledger = Ledger(256, seed=1)
    uris = [node.uri("round") for node in three]
    with LedgerClient(ledger, uris, depth=4, flush_every=8, reconnect=True) as writer:
        for caller in ("primary", "secondary", "follower", "outsider"):
            node = cluster["delta"] if caller == "outsider" else getattr(roles, caller)
            target = roles.follower
            writer.wait_acknowledged(20)
            result = ctl(node, "switch", "round", "--to", target.name, "--drop-clients")
            assert (result["primary"], result["switched"]) == (target.name, True)
            roles = wait_three(three, "round")
            assert roles.primary is target
        secondary = roles.secondary
        assert ctl(roles.follower, "switch", "round", "--drop-clients")["primary"] == secondary.name
        writer.wait_acknowledged(20)
    judge_three(three, "round", ledger)


def test_a_refused_switch_to_the_follower_changes_no_role(three):
    roles = create_three(three, "held", ON_THREE)
    with LedgerClient(Ledger(64, seed=2), roles.primary.uri("held"), depth=1) as writer:
        writer.wait_acknowledged(1)
        generation = roles.primary.volume("held")["generation"]["id"]
        error = error_of(roles.secondary, "switch", "held", "--to", roles.follower.name)
        assert error["code"] == "DEMOTE_CLIENTS"
        assert f"--to {roles.follower.name}" in error["next"]
        assert roles.primary.volume("held")["generation"]["id"] == generation
    assert code_of(roles.primary, "switch", "held", "--to", "delta") == "NO_SUCH_PEER"


def test_services_that_fail_on_the_follower_restore_all_three_roles(three, programs):
    roles = create_three(three, "back", ON_THREE, f"start+=command:{programs / 'app'}")
    wait_running(roles.primary, "back")
    (failure := programs / f"fail-{roles.follower.name}").touch()
    try:
        error = error_of(roles.follower, "switch", "back", "--to", roles.follower.name)
    finally:
        failure.unlink()
    assert error["code"] == "SWITCH_FAILED"
    assert names(wait_three(three, "back")) == names(roles)
    assert calls(programs, "back")[-1] == f"start {roles.primary.name}"

    ctl(roles.secondary, "services", "start", "back")
    assert roles.follower.volume("back")["services"]["error"] is None
    ctl(roles.secondary, "switch", "back", "--to", roles.follower.name)
    assert calls(programs, "back")[-1] == f"start {roles.follower.name}"


def test_services_follow_two_failovers_to_the_former_follower(three, programs):
    first, second, third = create_three(three, "app", ON_THREE, f"start+=command:{programs}/app")
    wait_running(first, "app")
    first.kill()
    wait_running(second, "app")

    def could_take_over(volume):
        return third.name in volume["replicas"]["members"] and volume["failover"]["armed"]

    third.wait_volume(could_take_over, "is the secondary", "app", DEADLINE_S)
    second.kill()
    wait_running(third, "app")
    assert calls(programs, "app") == [f"start {node.name}" for node in (first, second, third)]

    for node in (first, second):
        node.start()
    assert judge_three(three, "app").primary is third
    stops = {f"stop {first.name}", f"stop {second.name}"}
    wait_for(lambda: set(calls(programs, "app")[3:]) == stops, DEADLINE_S, "the leftovers stop")


def test_a_clean_stop_of_each_node_keeps_the_services_on_one(three, programs):
    roles = create_three(three, "boot", ON_THREE, f"start+=command:{programs}/app")
    for role in ("follower", "secondary", "primary"):
        node = getattr(roles, role)
        assert node.stop() == 0
        wait_running(wait_serving(three, "boot"), "boot")
        node.start()
        roles = wait_three(three, "boot")
        assert roles.follower is node
    verbs = [call.split()[0] for call in calls(programs, "boot")]
    assert all(one != other for one, other in itertools.pairwise(verbs)), verbs


def test_the_follower_passes_commands_on_to_the_primary(three):
    primary, _secondary, follower = create_three(three, "relay", ON_THREE)
    ctl(follower, "snapshot", "create", "relay", "one")
    ctl(follower, "snapshot", "rollback", "relay", "one", "--confirm", "relay")
    ctl(follower, "snapshot", "delete", "relay", "one")
    assert "one" not in [s["name"] for s in ctl(primary, "snapshot", "list", "relay")["snapshots"]]
    ctl(follower, "volume", "grow", "relay", "8MiB")
    assert [node.volume("relay")["size_bytes"] for node in three] == [8 * MIB] * 3
    ctl(follower, "failover", "pause", "relay")
    assert primary.volume("relay")["failover"]["paused"]
    ctl(follower, "failover", "resume", "relay")
    judge_three(three, "relay")
    assert ctl(follower, "failover", "status", "relay")["ready"]


def test_in_sync_waits_for_the_paused_resync_of_the_follower(cluster, three):
    primary, secondary, follower = create_three(three, "slow", ON_THREE)
    assert code_of(primary, "disconnect", "slow", follower.name) == "USAGE"
    ctl(follower, "disconnect", "slow")
    ledger = Ledger(256, seed=3)
    with LedgerClient(ledger, primary.uri("slow"), depth=4) as writer:
        writer.wait_acknowledged(50, DEADLINE_S)
    assert code_of(primary, "wait", "slow", "--for", "connected", "--timeout", "0.3") == "TIMED_OUT"
    ctl(primary, "resync", "slow", "pause")
    ctl(follower, "connect", "slow")
    ctl(primary, "wait", "slow", "--for", "connected", "--timeout", str(DEADLINE_S))
    for node in (primary, secondary, follower, cluster["delta"]):
        assert code_of(node, "wait", "slow", "--for", "in-sync", "--timeout", "0.3") == "TIMED_OUT"
    ctl(primary, "resync", "slow", "resume")
    for node in (primary, secondary, follower, cluster["delta"]):
        ctl(node, "wait", "slow", "--for", "in-sync", "--timeout", str(DEADLINE_S))
    judge_three(three, "slow", ledger)


def test_a_full_resync_repairs_the_follower(three):
    primary, _secondary, follower = create_three(three, "full", ON_THREE)
    with next(follower.backings.glob("full.*")).open("r+b") as backing:
        backing.write(b"damage")
    ctl(follower, "resync", "full", "--full", "--from", primary.name)
    assert judge_three(three, "full").follower is follower


def test_the_follower_is_promoted_only_if_both_members_are_named_dead(three):
    primary, secondary, follower = create_three(three, "last", ON_THREE)
    assert (
        code_of(follower, "splitbrain", "resolve", "last", "--keep", secondary.name) == "NOT_SPLIT"
    )
    primary.freeze()
    secondary.kill()
    primary.kill()
    follower.wait_volume(lambda v: v["export"]["primary"] is None, "has no primary", "last")
    assert code_of(follower, "switch", "last") == "NOT_PRIMARY"
    error_of(follower, "promote", "last", "--peer-dead", primary.name)
    ctl(follower, "promote", "last", "--peer-dead", f"{primary.name},{secondary.name}")
    for node in (primary, secondary):
        node.start()
    assert judge_three(three, "last").primary is follower


def test_a_preferred_follower_leaves_the_role_to_a_member(three):
    roles = create_three(three, "fond", ON_THREE)
    ctl(roles.primary, "set", "fond", f"prefer={roles.follower.name}")
    ctl(roles.primary, "demote", "fond")
    assert wait_three(three, "fond").primary is roles.secondary
