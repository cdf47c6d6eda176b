"""The findings of checked reads on real daemons, and what follows if their advice is taken."""

import os
import shlex

import pytest

from repl.core.fitness.corruption import HEALED_BLOCKS_MAX
from tests.e2e.snapshots.steps import connected
from tests.e2e.verify.test_damage import (
    BLOCK,
    DATA,
    block_at,
    block_of,
    read,
    start_covered,
    start_without_peer,
    wait_covered,
)
from tests.e2e.verify.test_verify import UNSAMPLED, damage, verify
from tests.support.daemon import MIB
from tests.support.listing import DEADLINE_S, ctl, wait_healthy
from tests.support.three_replicas import backings_of, create_three, running_nodes, wait_serving

pytestmark = pytest.mark.slow

CONTENT = DATA[: 4 * MIB]


def causes(volume):
    return {each["cause"]: each for each in volume["findings"]}


def wait_finding(node, cause, name="r0"):
    volume = node.wait_volume(lambda v: cause in causes(v), f"has {cause}", name, DEADLINE_S)
    return causes(volume)[cause]


def wait_no_finding(node, cause):
    node.wait_volume(lambda v: cause not in causes(v), f"has no {cause}", deadline_s=DEADLINE_S)


def run_last_step(node, finding):
    _replctl, *words = shlex.split(finding["next_steps"][-1]["command"])
    return node.ctl(*words, deadline_s=DEADLINE_S)


def fill(client, node):
    """Write `CONTENT`, and give it its digests."""
    client.pwrite(CONTENT, 0)
    client.flush()
    ctl(node, "verify", "db")


def corrupt_disk(nodes, node):
    with backings_of(nodes, "db")[node.name].open("r+b", buffering=0) as backing:
        os.pwrite(backing.fileno(), bytes(HEALED_BLOCKS_MAX * BLOCK), MIB)
        os.fsync(backing.fileno())


def test_the_status_counts_the_checked_bytes_and_the_heals(small_pair):
    start_covered(small_pair)
    damage(small_pair.alpha, UNSAMPLED)
    assert read(small_pair.alpha, UNSAMPLED) == block_at(UNSAMPLED)
    found = small_pair.alpha.wait_volume(lambda v: v["read_check"]["healed_blocks"], "has healed")
    assert found["read_check"] == {
        "mode": "heal",
        "read_bytes": BLOCK,
        "checked_bytes": BLOCK,
        "checked_share": 1,
        "healed_blocks": 1,
        "unhealed_blocks": 0,
        "agreed_blocks": 0,
    }


def test_the_finding_of_an_unhealed_block_ends_when_the_peer_returns(small_pair):
    alpha, beta = small_pair.nodes
    start_covered(small_pair)
    beta.stop()
    alpha.wait_alone()
    damage(alpha, UNSAMPLED)
    read(alpha, UNSAMPLED)
    assert wait_finding(alpha, "unhealed")["level"] == "critical"
    beta.start()
    wait_no_finding(alpha, "unhealed")
    assert block_of(alpha, UNSAMPLED) == block_at(UNSAMPLED)


def test_the_advice_for_a_lost_peer_lists_the_block(small_pair):
    alpha, beta = small_pair.nodes
    start_covered(small_pair)
    beta.stop()
    alpha.wait_alone()
    damage(alpha, UNSAMPLED)
    read(alpha, UNSAMPLED)
    assert run_last_step(alpha, wait_finding(alpha, "unhealed")).returncode == 10
    wait_finding(alpha, "damaged")
    wait_no_finding(alpha, "unhealed")


def test_the_advice_for_a_volume_without_a_peer_lists_the_block(small_pair):
    node = small_pair.alpha
    start_without_peer(node)
    verify(node)
    wait_covered(node)
    damage(node, UNSAMPLED)
    read(node, UNSAMPLED)
    assert run_last_step(node, wait_finding(node, "unhealed")).returncode == 10
    wait_finding(node, "data-lost")
    wait_no_finding(node, "unhealed")


def test_the_advice_for_replicas_that_agree_lists_the_block(small_pair):
    alpha = small_pair.alpha
    start_covered(small_pair)
    for node in small_pair.nodes:
        damage(node, UNSAMPLED)
    read(alpha, UNSAMPLED)
    assert run_last_step(alpha, wait_finding(alpha, "checksum-mismatch")).returncode == 10
    wait_finding(alpha, "data-lost")
    wait_no_finding(alpha, "checksum-mismatch")


@pytest.mark.timeout(600)
def test_a_corrupting_disk_hands_over_once_when_no_client_prevents_it():
    with running_nodes() as cluster:
        nodes = cluster.all
        ctl(nodes[0], "create", "db", "4MiB", "--nodes=alpha,beta", "prefer=alpha")
        wait_healthy(nodes[0], "db")
        bad = wait_serving(nodes[:2], "db")
        (good,) = (each for each in nodes[:2] if each is not bad)
        with connected(bad, "db") as client:
            fill(client, bad)
            corrupt_disk(nodes, bad)
            assert client.pread(len(CONTENT), 0) == CONTENT
            assert bad.name in wait_finding(good, "disk-corrupts", "db")["sentence"]
            bad.wait_volume(lambda v: v["fitness"]["leaves_disk"], "would switch", "db")
            assert client.pread(len(CONTENT), 0) == CONTENT
        good.wait_volume(lambda v: v["serving"], "has taken over", "db", DEADLINE_S)

        def is_ready(volume):
            return volume["failover"]["armed"] and not volume["failover"]["blockers"]

        bad.wait_volume(is_ready, "could take over", "db", DEADLINE_S)
        good.kill()
        bad.wait_volume(lambda v: v["serving"], "has taken over", "db", DEADLINE_S)
        good.start()
        fitness = bad.wait_volume(is_ready, "has its peer back", "db", DEADLINE_S)["fitness"]
        assert (fitness["corrupting_nodes"], fitness["leaves_disk"]) == ([bad.name], False)
        assert len(bad.events("SWITCH_STARTED")) == 1
        assert not bad.events("GAVE_WAY")


@pytest.mark.timeout(600)
def test_the_services_of_three_replicas_follow_the_switch_from_a_corrupting_disk(tmp_path):
    program = tmp_path / "program"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    with running_nodes(cluster=(f'commands = "{tmp_path}"',)) as cluster:
        bad, secondary, _follower = create_three(cluster.all, "db", f"start=command:{program}")
        with connected(bad, "db") as client:
            fill(client, bad)
            corrupt_disk(cluster.all, bad)
            assert client.pread(len(CONTENT), 0) == CONTENT

        def runs_services(volume):
            return volume["serving"] and volume["services"]["state"] == "running"

        secondary.wait_volume(runs_services, "runs the services", "db", DEADLINE_S)
