"""A volume with three replicas is deleted or loses two, and an operator follows the advice."""

import contextlib
import re

import pytest

from tests.e2e.cluster.test_lost_disks import (
    erase_backings,
    erase_backings_and_metadata,
    run_first_step,
    wait_advice,
)
from tests.e2e.snapshots import steps
from tests.support import libnbd
from tests.support.daemon import MIB, wait_for
from tests.support.failing_disk import FailingDisk
from tests.support.listing import DEADLINE_S, code_of, ctl, kept_by, wait_all_up, wait_listed
from tests.support.nodes import Nodes
from tests.support.three_replicas import (
    create_three,
    judge_three,
    running_nodes,
    wait_serving,
    wait_three,
)

pytestmark = pytest.mark.slow

NODES = "--nodes=alpha,beta,gamma"


def write(node):
    return steps.write(node, (4096, MIB), volume="db")


def kill_at_once(*nodes):
    for node in nodes:
        node.freeze()
    for node in nodes:
        node.kill()


def assert_three_replicas_have(nodes, content):
    assert steps.read(judge_three(nodes, "db").primary, "db") == content


def wait_kept(node, count):
    def kept():
        rows = kept_by(node, "db")
        assert len(rows) == count, rows
        return {each["node"]: each["data"] for each in rows}

    return wait_for(kept, DEADLINE_S, "the replicas are in the wastebaskets")


def test_an_undeleted_volume_has_its_data_on_three_replicas_again():
    with running_nodes() as nodes:
        primary, _secondary, follower = create_three(nodes, "db")
        content = write(primary)
        ctl(follower, "delete", "db", "--confirm", "db")
        assert set(wait_kept(follower, 3).values()) == {"current"}
        ctl(primary, "undelete", "db", "--from", follower.name)
        assert_three_replicas_have(nodes, content)


def test_the_follower_of_two_dead_nodes_is_promoted_and_gets_two_new_replicas():
    with running_nodes(5) as nodes:
        primary, secondary, follower = create_three(nodes, "db", NODES)
        content = write(primary)
        dead = sorted([primary.name, secondary.name])
        kill_at_once(primary, secondary)
        advice = wait_advice(follower, f"promote db --peer-dead {','.join(dead)}")
        assert follower.volume("db")["recovery"]["steps"][0]["node"] == follower.name
        run_first_step(nodes, advice)
        for name in dead:
            ctl(follower, "node", "remove", name)
        assert_three_replicas_have(nodes, content)


@pytest.mark.parametrize("lose", [erase_backings, erase_backings_and_metadata])
def test_the_follower_of_two_empty_disks_is_promoted_and_fills_them(lose):
    with running_nodes(cluster=('replace_after = "1s"',)) as nodes:
        primary, secondary, follower = create_three(nodes, "db")
        content = write(primary)
        kill_at_once(primary, secondary)
        lose(primary)
        lose(secondary)
        nodes.start()
        wait_listed(follower, "db", lambda it: any(step["loses"] for step in it["next_steps"]))
        run_first_step(nodes, wait_advice(follower, "promote db --peer-dead"))
        assert_three_replicas_have(nodes, content)


def test_the_follower_of_a_dead_node_and_a_blank_disk_is_promoted():
    with running_nodes(4) as nodes:
        primary, secondary, follower = create_three(nodes, "db", NODES)
        content = write(primary)
        kill_at_once(primary, secondary)
        primary.wipe()
        nodes.start(primary)
        wait_listed(follower, "db", lambda it: f"bring back {secondary.name}" in it["next"])
        run_first_step(nodes, wait_advice(follower, "promote db --peer-dead"))
        ctl(follower, "node", "remove", secondary.name)
        assert_three_replicas_have(nodes, content)


def test_the_last_replica_beside_two_failed_disks_serves_every_flushed_write(tmp_path):
    with FailingDisk.make(tmp_path) as disk, Nodes.make(5, lease_s=1.0) as nodes:
        for name in ("alpha", "beta"):
            nodes[name].disk_folder = disk.mount / name
            nodes[name].write_config()
        nodes.start()
        wait_all_up(nodes.all)
        primary, _secondary, follower = create_three(nodes, "db", NODES)
        content = write(primary)
        disk.fail("write")
        with contextlib.suppress(libnbd.load().Error), steps.connected(primary, "db") as handle:
            handle.pwrite(content[:4096], 0)
        run_first_step(nodes, wait_advice(follower, "promote db"))
        wait_listed(follower, "db", lambda it: not {"alpha", "beta"} & set(it["nodes"]), DEADLINE_S)
        assert_three_replicas_have(nodes, content)


def test_a_secondary_that_is_left_alone_needs_no_command():
    with running_nodes() as nodes:
        primary, secondary, follower = create_three(nodes, "db")
        content = write(primary)
        kill_at_once(primary, follower)
        primary.wipe()
        follower.wipe()
        assert wait_serving(nodes, "db") is secondary
        nodes.start()
        assert_three_replicas_have(nodes, content)


def test_a_dropped_follower_is_not_forced_beside_a_member_that_has_later_writes():
    with running_nodes() as nodes:
        primary, secondary, follower = create_three(nodes, "db")
        follower.kill()
        content = write(primary)
        ctl(primary, "failover", "pause", "db")
        primary.kill()
        nodes.start(follower)
        follower.wait_open("db")
        dead = ",".join(sorted([primary.name, secondary.name]))
        assert code_of(follower, "promote", "db", "--peer-dead", dead) == "OTHER_REPLICA_HAS_DATA"
        wait_listed(follower, "db", lambda it: it["next"].startswith(f"on {secondary.name}:"))
        advice = secondary.volume("db")["next"]
        ctl(secondary, *re.search(r"replctl (promote db --peer-dead [\w,]+)", advice)[1].split())
        assert wait_serving(nodes, "db") is secondary
        ctl(secondary, "failover", "resume", "db")
        nodes.start(primary)
        assert_three_replicas_have(nodes, content)


def test_a_split_brain_ends_when_both_losing_replicas_are_discarded():
    with running_nodes() as nodes:
        primary, secondary, follower = create_three(nodes, "db")
        follower.kill()
        write(primary)
        kill_at_once(primary, secondary)
        nodes.start(follower)
        follower.wait_open("db")
        ctl(follower, "promote", "db", "--lose-data", "db")
        content = write(follower)
        nodes.start()
        for loser in (primary, secondary):
            loser.wait_open("db")
        advice = wait_listed(follower, "db", lambda it: "split-brain" in it["why"])["next"]
        assert advice == f"on {follower.name}:  replctl status db"
        assert "--discard" in follower.volume("db")["next"]
        for loser in (primary, secondary):
            ctl(loser, "volume", "adopt", "db", "--discard", "--lose-data", "--confirm", "db")
        assert wait_three(nodes, "db").primary is follower
        assert_three_replicas_have(nodes, content)
