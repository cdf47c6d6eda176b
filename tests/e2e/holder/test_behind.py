"""A node whose replica is behind still goes by the primary's holds, not by its replica's."""

import os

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


def test_the_status_names_the_present_holders(scene):
    primary, behind, gamma = scene
    attach(gamma)
    attach(primary, "--beside", "gamma")
    status = Client(str(behind.control)).volume("r0")
    assert [each["node"] for each in holders_of(status)] == ["gamma", primary.name]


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
    behind.ctl_ok("disconnect", "r0")
    try:
        assert refusal(behind, "attach", "r0", *TAKE_OVER)
    finally:
        behind.ctl_ok("connect", "r0")
        wait_for(lambda: is_connected(behind.peer_of()), DEADLINE_S, "the resync continues")
    assert holders(primary) == [behind.name, "gamma"]
