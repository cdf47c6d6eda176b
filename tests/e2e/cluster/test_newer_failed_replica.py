"""A failed replica returns with newer writes, after an older one was forced to serve."""

import contextlib
import itertools

import pytest

from tests.e2e.advice import commands_of
from tests.e2e.snapshots import steps
from tests.support import libnbd
from tests.support.daemon import MIB
from tests.support.failing_disk import FailingDisk
from tests.support.listing import DEADLINE_S, ctl, wait_all_up, wait_healthy, wait_listed
from tests.support.nodes import Nodes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

KEEP_SERVING = "to keep the data that beta serves"


@pytest.fixture
def disk(tmp_path):
    with FailingDisk.make(tmp_path) as made:
        yield made


@pytest.fixture(params=[2, 3], ids=["pair", "three"])
def nodes(request, disk):
    with Nodes.make(request.param, lease_s=2.0) as made:
        made["alpha"].disk_folder = disk.mount / "alpha"
        made["alpha"].write_config()
        made.start()
        wait_all_up(made.all)
        yield made


def diverge(nodes, disk):
    """Return the data of alpha, whose sync has failed, and that of beta, which serves."""
    alpha, beta, *_ = nodes
    names = ",".join(node.name for node in nodes)
    ctl(alpha, "create", "r0", "4MiB", f"replicas={len(nodes.all)}", f"--nodes={names}")
    wait_healthy(alpha, "r0")
    for node in reversed(nodes.all[1:]):
        node.stop()
    of_alpha = steps.write(alpha, (0, 4096))
    disk.fail("sync")
    with contextlib.suppress(libnbd.load().Error), steps.connected(alpha) as handle:
        handle.pwrite(of_alpha[:4096], 0)
        handle.flush()
    alpha.wait_volume(lambda it: it["disk_state"] == "failed", "has failed")
    alpha.stop()
    disk.heal()
    nodes.start(*nodes.all[1:])
    beta.wait_open()
    ctl(beta, "promote", "r0", "--lose-data", "r0")
    of_beta = steps.write(beta, (MIB, 4096))
    for node in nodes.all[2:]:
        node.wait_volume(lambda it: it["peers"][0]["in_sync"], "is in sync")
    alpha.start()
    for node in nodes:
        node.wait_volume(lambda it: KEEP_SERVING in it["next"], "knows that beta serves")
    return of_alpha, of_beta


def way(node, words):
    """Wait until the node's advice has a choice with these words. Return its steps."""
    advice = node.wait_volume(lambda it: words in it["next"], f"advises {words}")["next_steps"]
    first, *rest = itertools.dropwhile(lambda step: words not in step["words"], advice)
    return [first, *itertools.takewhile(lambda step: "to keep" not in step["words"], rest)]


def take(nodes, chosen):
    for step in chosen:
        for command in commands_of(step):
            if "resume" in command:
                wait_healthy(nodes["alpha"], "r0", DEADLINE_S)
            needs_name = command[0] in ("volume", "resync") and "--confirm" not in command
            ctl(nodes[step["node"]], *command, *(["--confirm=r0"] if needs_name else []))


def data_when_healthy(nodes):
    primary = wait_healthy(nodes["alpha"], "r0", DEADLINE_S)["primary"]
    return steps.read(nodes[primary], "r0")


def test_the_advice_keeps_the_data_that_is_served(nodes, disk):
    _of_alpha, of_beta = diverge(nodes, disk)
    take(nodes, way(nodes["alpha"], KEEP_SERVING))
    assert data_when_healthy(nodes) == of_beta


def test_the_advice_keeps_the_newer_data_without_a_second_primary(nodes, disk):
    alpha = nodes["alpha"]
    of_alpha, _of_beta = diverge(nodes, disk)
    take(nodes, way(alpha, "to keep the data of alpha"))
    assert [node.name for node in nodes if node.volume()["role"] == "primary"] == ["alpha"]
    take(nodes, way(alpha, "to keep alpha"))
    assert data_when_healthy(nodes) == of_alpha
    wait_listed(alpha, "r0", lambda it: it["level"] == "ok")
