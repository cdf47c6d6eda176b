"""A node that keeps losing its link, and one whose port is slow, among four machines."""

from __future__ import annotations

import contextlib
import subprocess
import time
from collections.abc import Iterator
from typing import Any

import pytest

from repl.cluster.catalogue.placement.dropouts import DROPOUTS_MIN, SAME_DROPOUT_S
from tests.support.daemon import wait_for
from tests.support.lab_cluster import ClusterLab, InstalledNode
from tests.support.listing import (
    DEADLINE_S,
    ctl,
    is_healthy,
    judge_cluster,
    listed,
    wait_listed,
)
from tests.support.probes import no_network_faults
from tests.support.shaped_lab import flooding

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

#: The nodes of r0, in the order of their roles. Delta has no voter, so etcd is not disturbed.
SECONDARY = "alpha,delta"
SECONDARY_OF_THREE = "alpha,delta,beta"
FOLLOWER = "alpha,beta,delta"
#: Three absences add up to `replace_after`, and none reaches it alone.
AWAY_S = 9
REPLACE_AFTER_S = 24


@contextlib.contextmanager
def cluster(nodes: str, replace_after: str = f"{REPLACE_AFTER_S}s") -> Iterator[ClusterLab]:
    if no_network_faults():
        pytest.skip("this machine cannot drop or shape packets in a namespace")
    with ClusterLab.make(lease_s=2, cluster={"replace_after": replace_after}) as lab:
        replicas = f"replicas={len(nodes.split(','))}"
        ctl(lab.alpha, "create", "r0", "16MiB", replicas, "--nodes", nodes)
        wait_ok(lab)
        yield lab


def wait_ok(lab: ClusterLab) -> dict[str, Any]:
    return wait_listed(lab.alpha, "r0", lambda v: is_healthy(v) and v["level"] == "ok", DEADLINE_S)


def wait_named(lab: ClusterLab, words: str) -> dict[str, Any]:
    """Wait until a node without a replica lists the volume as in sync, and degraded for this."""

    def is_named(volume: dict[str, Any]) -> bool:
        return volume["in_sync"] and volume["level"] == "degraded" and words in volume["why"]

    return wait_listed(lab.node("gamma"), "r0", is_named, DEADLINE_S)


def take_step(lab: ClusterLab, volume: dict[str, Any], verb: str) -> None:
    (step,) = [s for s in volume["next_steps"] if s["command"].startswith(f"replctl {verb} ")]
    ctl(lab.node(step["node"]), *step["command"].split()[1:])


def has_delta(primary: InstalledNode) -> bool:
    status = primary.volume("r0")
    if status["replicas"]:
        return "delta" in status["replicas"]["in_sync"]
    return status["peers"][0]["in_sync"]


@contextlib.contextmanager
def without_link(lab: ClusterLab) -> Iterator[None]:
    lab.isolate("delta")
    yield
    lab.mend()


@contextlib.contextmanager
def without_power(lab: ClusterLab) -> Iterator[None]:
    lab.power_off("delta")
    yield
    lab.boot("delta")


@contextlib.contextmanager
def rebooting(lab: ClusterLab) -> Iterator[None]:
    lab.node("delta").stop()
    with without_power(lab):
        yield


@contextlib.contextmanager
def rebooting_as_primary(lab: ClusterLab) -> Iterator[None]:
    wait_ok(lab)
    ctl(lab.alpha, "switch", "r0", "--to", "delta")
    wait_ok(lab)
    with rebooting(lab):
        yield


@contextlib.contextmanager
def disconnected(lab: ClusterLab) -> Iterator[None]:
    ctl(lab.node("delta"), "disconnect", "r0")
    yield
    ctl(lab.node("delta"), "connect", "r0")


def repeat(
    lab: ClusterLab, absence: Any, away_s: float = AWAY_S, count: int = DROPOUTS_MIN
) -> None:
    """Take delta away often enough, and at long enough intervals, to make a series."""
    next_s = 0.0
    for _ in range(count):
        wait_for(lambda: has_delta(lab.alpha), DEADLINE_S, "delta is in sync")
        time.sleep(max(0.0, next_s - time.monotonic()))
        with absence(lab):
            wait_for(lambda: not has_delta(lab.alpha), DEADLINE_S, "delta is lost")
            next_s = time.monotonic() + SAME_DROPOUT_S + 3
            time.sleep(away_s)


def is_move_due(primary: InstalledNode) -> bool:
    dropouts = primary.volume("r0")["dropouts"]
    has_added_up = any(each["unusable_s"] >= REPLACE_AFTER_S for each in dropouts)
    return has_added_up or bool(primary.events("MOVE_STARTED"))


def set_port(lab: ClusterLab, mbit_per_s: int) -> None:
    """Limit what the switch sends to delta."""
    bucket = ("tbf", "rate", f"{mbit_per_s}mbit", "burst", "16kb", "latency", "100ms")
    command = lab.switch.inside("tc", "qdisc", "replace", "dev", "delta0", "root", *bucket)
    subprocess.run(command, check=True)


def test_short_dropouts_keep_the_volume_degraded_until_the_advised_step() -> None:
    with cluster(SECONDARY, replace_after="1h") as lab, lab.writing():
        repeat(lab, without_link, away_s=2)
        volume = wait_named(lab, "delta keeps dropping out")
        assert lab.alpha.ctl("status", "--check").returncode == 10
        take_step(lab, volume, "connect")
        assert "delta" in wait_ok(lab)["nodes"]


def test_a_follower_that_keeps_crashing_is_named_until_its_node_is_resumed() -> None:
    with cluster(FOLLOWER, replace_after="1h") as lab:
        repeat(lab, without_power, away_s=2)
        wait_named(lab, "delta keeps dropping out")
        ctl(lab.beta, "node", "drain", "delta")
        ctl(lab.beta, "node", "resume", "delta")
        wait_ok(lab)


@pytest.mark.parametrize("nodes", [SECONDARY, SECONDARY_OF_THREE])
def test_dropouts_add_up_until_the_replica_moves(nodes: str) -> None:
    with cluster(nodes) as lab:
        with lab.writing():
            repeat(lab, without_link)
            # On a busy machine etcd answers late, and that time does not count.
            for _ in range(5):
                wait_for(lambda: has_delta(lab.alpha) or is_move_due(lab.alpha), DEADLINE_S)
                if not is_move_due(lab.alpha):
                    repeat(lab, without_link, count=1)
            wait_listed(lab.alpha, "r0", lambda v: "delta" not in v["nodes"], DEADLINE_S)
        assert [each["leaving"] for each in lab.alpha.events("MOVE_STARTED")] == ["delta"]
        judge_cluster(lab.nodes, {"r0": lab.ledger})


def test_a_move_without_a_spare_node_says_so_and_begins_when_there_is_one() -> None:
    with cluster(SECONDARY, replace_after="10s") as lab:
        for spare in ("beta", "gamma"):
            ctl(lab.alpha, "node", "drain", spare)
        repeat(lab, without_link)
        wait_named(lab, "gamma: it is drained")
        ctl(lab.alpha, "node", "resume", "gamma")
        wait_listed(lab.alpha, "r0", lambda v: "delta" not in v["nodes"], DEADLINE_S)


def test_a_primary_that_keeps_losing_all_its_links_is_named() -> None:
    @contextlib.contextmanager
    def without_links(lab: ClusterLab) -> Iterator[None]:
        for node in ("beta", "delta"):
            lab.cut("alpha", node, replication_only=True)
        yield
        lab.mend()

    with cluster(SECONDARY) as lab:
        ctl(lab.alpha, "create", "r1", "16MiB", "--nodes", "alpha,beta")
        repeat(lab, without_links)
        take_step(lab, wait_named(lab, "alpha keeps losing delta"), "connect")
        assert "delta" in wait_ok(lab)["nodes"]


@pytest.mark.parametrize("nodes", [SECONDARY, FOLLOWER])
@pytest.mark.parametrize("absence", [rebooting, rebooting_as_primary, disconnected])
def test_planned_absences_are_no_dropouts(nodes: str, absence: Any) -> None:
    with cluster(nodes, replace_after="1h") as lab:
        repeat(lab, absence)
        wait_ok(lab)
        assert not any(node.events("REPLICA_UNSTABLE") for node in lab.nodes)


@pytest.mark.parametrize("nodes", [SECONDARY, SECONDARY_OF_THREE, FOLLOWER])
@pytest.mark.parametrize("verb", ["move", "disconnect"])
def test_a_slow_port_is_named_and_each_step_frees_the_clients(nodes: str, verb: str) -> None:
    with cluster(nodes) as lab:
        set_port(lab, 10)
        with flooding([lab.alpha.uri("r0")], depth=8):
            take_step(lab, wait_named(lab, "delta or the link to it"), verb)
            wait_for(lambda: not lab.alpha.volume("r0")["slow_replicas"], DEADLINE_S)
        if verb == "disconnect":
            assert not has_delta(lab.alpha)
            set_port(lab, 10_000)
            ctl(lab.node("delta"), "connect", "r0")
        wait_ok(lab)
        assert ("delta" in listed(lab.alpha, "r0")["nodes"]) == (verb == "disconnect")


def test_a_slow_port_is_named_when_small_writes_queue_in_the_client() -> None:
    with cluster(SECONDARY) as lab:
        set_port(lab, 10)
        with flooding([lab.alpha.uri("r0")], request_bytes=4096, depth=2000):
            wait_named(lab, "delta or the link to it")
