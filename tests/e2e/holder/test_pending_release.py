"""The daemon completes a `detach` that the volume's primary was not there for."""

import json
from pathlib import Path

import pytest

from repl.api.client import Client
from repl.api.commands import Acquire, Release
from tests.e2e.holder.scene import DEADLINE_S, attaching_nodes
from tests.e2e.holder.test_catalogue import create
from tests.e2e.holder.test_migration import attach, crash, holders
from tests.e2e.proxmox.scene import opened, write_to
from tests.support.attached import frozen, refusal
from tests.support.daemon import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def cluster():
    with attaching_nodes(3) as nodes:
        primary, _secondary = create(nodes)
        primary.ctl_ok("failover", "pause", "r0")
        yield primary, nodes["gamma"]


@pytest.fixture
def primary(cluster):
    return cluster[0]


@pytest.fixture
def gamma(cluster):
    """The node without a replica. It must end each test with nothing pending."""
    node = cluster[1]
    yield node
    wait_for(lambda: not pending_on(node), DEADLINE_S, "no release is pending")
    node.ctl("detach", "r0")


def pending_on(node):
    return node.status()["pending_releases"]


def promote(node):
    wait_for(lambda: node.ctl("promote", "r0").returncode == 0, DEADLINE_S, "a primary")


def wait_released(primary):
    wait_for(lambda: holders(primary) == [], DEADLINE_S, "the hold has ended")


def test_the_release_of_a_frozen_device_is_shown_and_outlasts_a_restart(primary, gamma):
    attach(gamma)
    volume = primary.volume()
    primary.ctl_ok("demote", "r0")
    wait_for(lambda: frozen(gamma), DEADLINE_S, "the device is frozen")
    assert refusal(gamma, "detach", "r0")["code"] == "ATTACH_FROZEN"
    gamma.kill()
    gamma.start()
    (shown,) = pending_on(gamma)
    assert shown["volume_id"] == volume["volume_id"]
    assert shown["number"] == volume["holder"]["number"]
    assert "RELEASE_PENDING" in [each["code"] for each in gamma.status()["findings"]]
    promote(primary)
    wait_released(primary)


@pytest.mark.parametrize("command", [("detach", "r0"), ("detach-all",)])
def test_a_detach_while_the_own_daemon_is_dead_ends_the_hold_later(primary, gamma, command):
    attach(gamma)
    gamma.kill()
    gamma.ctl_ok(*command)
    assert holders(primary) == ["gamma"]
    gamma.start()
    wait_released(primary)


def test_a_hold_that_a_crash_has_left_ends_when_there_is_a_primary(primary, gamma):
    attach(gamma)
    crash(gamma)
    primary.ctl_ok("demote", "r0")
    assert json.loads(gamma.ctl_ok("--json", "detach", "r0"))["pending"]["code"] == "NOT_PRIMARY"
    promote(primary)
    wait_released(primary)


def test_an_open_device_works_until_it_is_closed(primary, gamma):
    with opened(Path(attach(gamma))) as user:
        assert not json.loads(gamma.ctl_ok("--json", "detach", "r0", "--deferred"))["detached"]
        gamma.kill()
        gamma.start()
        wait_for(lambda: "in use" in pending_on(gamma)[0]["why"], DEADLINE_S, "the daemon looks")
        write_to(user, b"still works")
    wait_released(primary)


def test_a_plain_detach_of_an_open_device_has_no_lasting_effect(gamma):
    with opened(Path(attach(gamma))):
        assert refusal(gamma, "detach", "r0")["code"] == "DEVICE_IN_USE"
        assert not pending_on(gamma)


@pytest.mark.parametrize("activation", ["attach", "acquire"])
def test_an_activation_cancels_the_release(gamma, activation):
    with opened(Path(attach(gamma))):
        gamma.ctl_ok("detach", "r0", "--deferred")
        if activation == "attach":
            attach(gamma)
        else:
            Client(str(gamma.control)).run(Acquire(node="gamma"), "r0")
        assert not pending_on(gamma)


def test_a_release_for_another_volume_of_that_name_ends_no_hold(primary, gamma):
    attach(gamma)
    Client(str(gamma.control)).run(Release(node="gamma", volume_id="1".zfill(16)), "r0")
    assert holders(primary) == ["gamma"]
