"""A service that has failed to stop remembers data which the peer has changed since."""

import contextlib
import shlex
import subprocess

import pytest

from tests.support.attached import attaching_pair, mount_point
from tests.support.daemon import wait_for
from tests.support.services import configure, outcome, wait_services

pytestmark = pytest.mark.slow
#: A server that reads its rows at its start. `memory` stands for its process.
PROGRAM = """#!/bin/sh
cd "$(dirname "$0")"
case $2 in
    start)  test -e memory || { touch "$1/rows" && cp "$1/rows" memory; } ;;
    stop)   test ! -e stuck && rm -f memory ;;
    monitor) test ! -e hung ;;
    commit) echo "$3" >>memory && cp memory "$1/rows" && sync -f "$1/rows" ;;
esac
"""


def words(node):
    return [str(node.folder / "server"), str(mount_point(node))]


def commit(node, row):
    """Add a row, and return all that the volume then has."""
    wait_services(node, "running")
    subprocess.run([*words(node), "commit", row], check=True)
    return (mount_point(node) / "rows").read_text().split()


def promote_and_await_start(node):
    def has_decided():
        services = node.volume()["services"]
        is_refused = services["error"] and "services start" in services["error"]["next"]
        return services["state"] == "running" or is_refused

    node.promote("r0")
    wait_for(has_decided)


@contextlib.contextmanager
def serving_pair():
    with attaching_pair() as pair:
        alpha = pair.alpha
        for node in pair.nodes:
            server = {"service": f"command:{shlex.join(words(node))}", "monitor": True}
            configure(node, f"mount:{mount_point(node)}", server)
            (node.folder / "server").write_text(PROGRAM)
            (node.folder / "server").chmod(0o755)
        pair.start_in_sync()
        alpha.ctl_ok("mount", "r0", str(mount_point(alpha)), "--promote", "--mkfs", "ext4")
        commit(alpha, "first")
        try:
            yield pair
        finally:
            (alpha.folder / "stuck").unlink(missing_ok=True)
            for node in pair.nodes:
                node.stop()


@pytest.fixture
def pair():
    """alpha's server has not stopped, and beta's has added a row since."""
    with serving_pair() as pair:
        alpha, beta = pair.nodes
        (alpha.folder / "stuck").touch()
        alpha.ctl("demote", "r0", "--drop-clients")
        wait_services(alpha, "failed")
        beta.promote("r0")
        commit(beta, "second")
        yield pair


def test_no_switch_goes_to_a_node_on_which_a_service_has_not_stopped(pair):
    assert outcome(pair.beta, "switch", "r0") == "SERVICE_UNAVAILABLE"
    assert commit(pair.beta, "third") == ["first", "second", "third"]


@pytest.mark.parametrize("is_restarted", [False, True])
def test_new_primary_mounts_nothing_until_the_service_has_stopped(pair, is_restarted):
    alpha, beta = pair.nodes
    if is_restarted:
        alpha.stop()
        alpha.start()
        pair.wait_in_sync()
    beta.ctl_ok("demote", "r0")
    promote_and_await_start(alpha)
    assert not mount_point(alpha).is_mount()
    (alpha.folder / "stuck").unlink()
    assert commit(alpha, "third") == ["first", "second", "third"]


def test_operator_starts_a_service_that_was_ended_by_hand_although_its_stop_fails(pair):
    alpha, beta = pair.nodes
    beta.ctl_ok("demote", "r0")
    promote_and_await_start(alpha)
    (alpha.folder / "memory").unlink()
    alpha.ctl_ok("services", "start", "r0")
    assert commit(alpha, "third") == ["first", "second", "third"]


@pytest.mark.parametrize("is_restarted", [False, True])
def test_hung_service_that_was_handed_over_is_stopped_before_its_next_start(is_restarted):
    with serving_pair() as pair:
        alpha, beta = pair.nodes
        for trouble in ("stuck", "hung"):
            (alpha.folder / trouble).touch()
        wait_services(alpha, "failed")
        wait_for(lambda: not mount_point(alpha).is_mount(), 90)
        beta.ctl_ok("switch", "r0", "--to", "beta")
        commit(beta, "second")
        for trouble in ("stuck", "hung"):
            (alpha.folder / trouble).unlink()
        if is_restarted:
            alpha.stop()
            alpha.start()
            pair.wait_in_sync()
        wait_for(lambda: beta.ctl_ok("--json", "switch", "r0", "--to", "alpha"))
        assert commit(alpha, "third") == ["first", "second", "third"]
