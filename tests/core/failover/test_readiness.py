"""The reasons why a failover would not work now."""

from dataclasses import replace
from pathlib import Path

import pytest

from repl.api.status import read_volume
from repl.health.finding import Level
from repl.health.health import judge_volume
from repl.messages.wording.reasons import reason
from tests.sim.failover import blockers
from tests.sim.script import Script


def shown(node):
    found = node.core.status()["failover"]["blockers"]
    assert all(blocker["why"] and blocker["next"] for blocker in found)
    return {f"{blocker['node']} {blocker['code']}" for blocker in found}


@pytest.mark.parametrize(
    ("lines", "node", "expected"),
    [
        ("", "alpha", ""),
        ("", "beta", ""),
        ("etcd down beta", "alpha", "beta ARBITER_UNREACHABLE"),
        ("etcd silent beta; run 5s", "beta", "beta ARBITER_UNREACHABLE"),
        ("etcd garbage beta", "alpha", "beta RECORD_MISSING, beta NOT_ARMED"),
        ("beta pause", "alpha", "alpha PAUSED"),
        ("beta pause; run 1s; alpha resume", "beta", ""),
        ("crash beta", "alpha", "alpha PEER_NOT_IN_SYNC"),
        ("beta demote; alpha demote", "beta", "alpha DEMOTED, beta DEMOTED"),
        ("cut", "beta", "beta PEER_NOT_IN_SYNC, beta RECORD_FOREIGN, beta NOT_PROMOTABLE"),
        ("hold alpha syncs; cut", "beta", "beta PEER_NOT_IN_SYNC, beta PEER_HAS_CLAIM"),
        (
            "manual beta; stop beta; start beta",
            "alpha",
            "alpha PEER_WITHOUT_ARBITER, alpha NOT_ARMED",
        ),
    ],
)
def test_status_names_each_blocker_and_its_node(ready, lines, node, expected):
    ready.play(*lines.split(";"), "run 5s")
    assert shown(ready.world.nodes[node]) == set(filter(None, expected.split(", ")))


@pytest.mark.parametrize(
    ("lines", "level", "advice"),
    [
        ("cut", Level.DEGRADED, ""),
        ("cut; run 5s; etcd down beta", Level.DEGRADED, ""),
        ("crash alpha", Level.DEGRADED, ""),
        (
            "etcd down beta; crash alpha",
            Level.CRITICAL,
            str(reason("start-majority", engine="etcd").advice),
        ),
        ("beta pause; run 1s; crash alpha", Level.CRITICAL, "replctl failover resume r0"),
    ],
)
def test_a_blocked_takeover_is_critical_unless_the_peer_has_continued(ready, lines, level, advice):
    ready.play(*lines.split(";"), "run 9s")
    status = ready.world.beta.core.status()
    assert judge_volume(read_volume(status | {"worker_pid": 1})).level is level
    assert advice in status["next"].partition("--peer-dead")[0]


@pytest.mark.parametrize(("dead", "survivor"), [("alpha", "beta"), ("beta", "alpha")])
def test_a_refused_claim_is_explained_although_reads_work(ready, dead, survivor):
    node = ready.world.nodes[survivor]
    ready.play(f"etcd read-only {survivor}", f"crash {dead}", "run 9s")
    for _ in range(40):
        ready.play("run 0.013s")
        assert "compact it" in node.core.status()["next"]
    ready.play(f"etcd up {survivor}", "run 1s")
    assert node.core.status()["serving"] and f"{survivor} ARBITER_UNREACHABLE" not in shown(node)


def test_a_resync_target_is_named_as_behind_and_is_told_to_wait(ready):
    ready.play("crash beta", "alpha write 0 32k v1", "expect ack v1", "hold alpha reads")
    ready.play("start beta", "expect beta phase target", "run 1s")
    for node in ready.world.nodes.values():
        found = {each["code"]: each for each in node.core.status()["failover"]["blockers"]}
        assert found["PEER_NOT_IN_SYNC"]["why"].startswith("beta ")
        assert "--lose-data" not in found["NOT_PROMOTABLE"]["next"]


def test_nodes_with_different_arbiters_do_not_arm(script):
    script.play("engine alpha beta")
    beta = script.world.beta
    beta.configured = replace(beta.configured, arbiter_id="another")
    script.play("start alpha beta", "run 10s", "expect not alpha role primary")
    for node in script.world.nodes.values():
        assert {"PEER_WITHOUT_ARBITER", "NOT_ARMED"} <= set(blockers(node))


@pytest.mark.parametrize("has_own_generation", [False, True])
def test_a_cloned_cluster_with_the_same_record_is_noticed(ready, has_own_generation):
    # The same seed gives the same node, volume and generation ids.
    clone = Script(Path("clone"))
    clone.play("engine alpha beta", "start alpha beta", "expect ready")
    clone.world.dice.ids.seed("a clone draws its own random numbers")
    if has_own_generation:
        clone.play("stop beta", "run 3s", "start beta", "expect ready")
    clone.world.register.values = ready.world.register.values
    clone.play("kill alpha beta", "start alpha beta")
    for _ in range(50):
        for cluster in (ready, clone):
            cluster.play("run 0.5s")
    (noticed,) = [each for each in (ready, clone) if "RECORD_SHARED" in blockers(each.world.beta)]
    assert {"alpha RECORD_SHARED", "alpha NOT_ARMED"} <= shown(noticed.world.alpha)
    noticed.play("alpha write 0 4k v1", "expect ack v1")


def test_resume_works_when_the_primary_died_before_it_updated_the_record(ready):
    ready.play("beta pause", "run 3s", "crash beta", "run 5s", "etcd down alpha", "start beta")
    ready.play("run 10s", "crash alpha", "run 5s", "beta resume", "run 5s")
    ready.play("expect beta role primary")
