"""A node whose replica is behind still goes by the primary's holds, not by its replica's."""

import contextlib
import json
import os
import signal

import pytest

from repl.api.client import Client
from repl.api.commands import Acquire
from repl.api.status import holders_of, is_connected, is_in_sync
from tests.e2e.holder.scene import DEADLINE_S, attaching_nodes
from tests.e2e.holder.test_catalogue import TAKE_OVER, create
from tests.e2e.holder.test_migration import attach, holders
from tests.support.attached import refusal
from tests.support.daemon import MIB, wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def scene():
    """Yield the primary, a secondary in a resync that outlasts the tests, and a third node."""
    with attaching_nodes(3) as nodes:
        primary, behind = create(nodes)
        primary.ctl_ok("set", "r0", "resync_rate_limit=64K")
        behind.stop()
        with open(attach(primary, "--hold"), "r+b", buffering=0) as device:
            device.write(os.urandom(32 * MIB))
            os.fsync(device.fileno())
        behind.start()
        wait_for(lambda: is_connected(behind.peer_of()), DEADLINE_S, "the resync begins")
        primary.ctl_ok("detach", "r0")
        yield primary, behind, nodes["gamma"]
        assert not is_in_sync(behind.volume())


@pytest.fixture(autouse=True)
def _without_devices(scene):
    yield
    for node in scene:
        node.ctl("detach", "r0")


def acquire(node, **options):
    Client(str(node.control)).run(Acquire(node=node.name, **options), "r0")


@contextlib.contextmanager
def disconnected(node):
    node.ctl_ok("disconnect", "r0")
    try:
        yield
    finally:
        node.ctl_ok("connect", "r0")
        wait_for(lambda: is_connected(node.peer_of()), DEADLINE_S, "the resync continues")


def test_the_status_names_the_present_holders(scene):
    primary, behind, gamma = scene
    attach(gamma)
    attach(primary, "--beside", "gamma")
    status = Client(str(behind.control)).volume("r0")
    assert [each["node"] for each in holders_of(status)] == ["gamma", primary.name]


@pytest.mark.parametrize("words", [(), ("r0",)], ids=["all", "one"])
def test_replctl_status_names_the_present_holder(scene, words):
    _primary, behind, gamma = scene
    attach(gamma)
    # The exit status reports the resync.
    (volume,) = json.loads(behind.ctl("--json", "status", *words).stdout)["volumes"]
    assert [each["node"] for each in holders_of(volume)] == ["gamma"]


def test_a_forced_detach_beside_a_disconnected_replica_ends_its_hold(scene):
    primary, behind, _gamma = scene
    attach(behind)
    with disconnected(behind):
        behind.ctl_ok("detach", "r0", "--force")
    assert holders(primary) == []


def test_a_forced_detach_that_cannot_reach_the_primary_warns_of_its_hold(scene):
    primary, behind, _gamma = scene
    attach(behind)
    with disconnected(behind):
        primary.process.send_signal(signal.SIGSTOP)
        try:
            result = json.loads(behind.ctl_ok("--json", "detach", "r0", "--force"))
        finally:
            primary.process.send_signal(signal.SIGCONT)
    assert result["warnings"]


def test_a_detach_that_reaches_the_primary_does_not_warn(scene):
    primary, behind, _gamma = scene
    attach(behind)
    assert json.loads(behind.ctl_ok("--json", "detach", "r0"))["warnings"] == []
    assert holders(primary) == []


def test_a_program_attaches_with_the_hold_that_it_has_acquired(scene):
    primary, behind, _gamma = scene
    acquire(behind)
    attach(behind, "--keep-hold")
    behind.ctl_ok("detach", "r0")
    assert holders(primary) == []


def test_a_takeover_ends_the_hold_of_the_other_node(scene):
    primary, behind, gamma = scene
    attach(behind)
    attach(gamma, "--beside", behind.name)
    attach(behind, *TAKE_OVER)
    assert holders(primary) == [behind.name]


def test_a_takeover_that_cannot_reach_the_primary_does_not_succeed(scene):
    primary, behind, gamma = scene
    attach(behind)
    attach(gamma, "--beside", behind.name)
    with disconnected(behind):
        assert refusal(behind, "attach", "r0", *TAKE_OVER)
    assert holders(primary) == [behind.name, "gamma"]
