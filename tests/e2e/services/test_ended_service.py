"""A server whose pid file is on the volume, so that its stop does not work without the mount."""

import contextlib
import shlex
import signal

import pytest

from repl.attach.host.processes import ProcessId
from tests.support.attached import attaching_pair, mount_point
from tests.support.daemon import wait_for
from tests.support.services import configure, wait_services

pytestmark = pytest.mark.slow
#: It behaves like pg_ctl. `pids` tells the test which processes there have been.
PROGRAM = """#!/bin/sh
here=$(dirname "$0")
# Both nodes see the same processes, so each needs its own file.
pid=$1/$REPL_NODE.pid
case $2 in
    start)
        cd "$1"
        if ! kill -0 "$(cat "$pid")"; then
            if test -e "$here/unmarked"; then
                sleep 600 >/dev/null 2>&1 &
                echo $! >>"$here/pids"
                unset REPL_SERVICE_ID
            fi
            sleep 600 >/dev/null 2>&1 &
            echo $! | tee "$pid" >>"$here/pids"
        fi
        test ! -e "$here/slow" ;;
    stop)
        test -e "$here/lenient" -a ! -e "$pid" && exit 0
        test ! -e "$here/slow" && kill "$(cat "$pid")" && rm "$pid" ;;
    monitor) kill -0 "$(cat "$pid")" ;;
esac
"""


def servers(node):
    listed = (node.folder / "pids").read_text().split()
    return [each for each in map(ProcessId.of, map(int, listed)) if each.alive]


def end_servers(node):
    for server in servers(node):
        server.signal(signal.SIGKILL)
    wait_for(lambda: not servers(node))


@pytest.fixture
def pair():
    with attaching_pair() as pair:
        for node in pair.nodes:
            words = shlex.join([str(node.folder / "server"), str(mount_point(node))])
            server = {"service": f"command:{words}", "monitor": True}
            configure(node, f"mount:{mount_point(node)}", server)
            (node.folder / "pids").touch()
            (node.folder / "server").write_text(PROGRAM)
            (node.folder / "server").chmod(0o755)
        pair.start_in_sync()
        try:
            yield pair
        finally:
            for node in pair.nodes:
                with contextlib.suppress(AssertionError):
                    node.stop()
                end_servers(node)


def format_and_start(node):
    node.ctl_ok("mount", "r0", str(mount_point(node)), "--promote", "--mkfs", "ext4")


def wait_for_refusal(node):
    wait_for(lambda: "newer data" in str(node.volume()["services"]["error"]))


def cut_off(node):
    wait_services(node, "running")
    node.ctl_ok("detach", "r0", "--force")
    wait_for_refusal(node)


def restart_and_expect_refusal(pair):
    pair.alpha.stop()
    pair.alpha.start()
    pair.wait_in_sync()
    pair.alpha.promote("r0")
    wait_for_refusal(pair.alpha)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_server_that_has_exited_starts_again_although_its_stop_fails(pair, is_restarted):
    alpha = pair.alpha
    format_and_start(alpha)
    cut_off(alpha)
    if is_restarted:
        restart_and_expect_refusal(pair)
    end_servers(alpha)
    wait_services(alpha, "running")


@pytest.mark.parametrize("does_stop_succeed", [False, True])
def test_server_that_lives_on_can_write_neither_to_the_volume_nor_beside_it(
    pair, does_stop_succeed
):
    alpha = pair.alpha
    if does_stop_succeed:
        (alpha.folder / "lenient").touch()
    format_and_start(alpha)
    cut_off(alpha)
    with pytest.raises(PermissionError):
        (mount_point(alpha) / "stray").touch()


def test_mount_point_is_not_left_immutable_by_a_server_that_has_ended_late(pair):
    alpha = pair.alpha
    (alpha.folder / "lenient").touch()
    format_and_start(alpha)
    cut_off(alpha)
    alpha.ctl_ok("demote", "r0")
    end_servers(alpha)
    alpha.stop()
    (mount_point(alpha) / "stray").touch()


def test_end_of_a_helper_is_not_taken_for_that_of_a_server_without_the_variable(pair):
    alpha = pair.alpha
    (alpha.folder / "unmarked").touch()
    format_and_start(alpha)
    cut_off(alpha)
    helper, _server = servers(alpha)
    helper.signal(signal.SIGKILL)
    wait_for(lambda: not helper.alive)
    restart_and_expect_refusal(pair)


def test_server_that_a_failed_first_start_has_left_gets_no_mount(pair):
    alpha = pair.alpha
    (alpha.folder / "slow").touch()
    format_and_start(alpha)
    wait_services(alpha, "failed")
    wait_for(lambda: alpha.ctl_ok("--json", "switch", "r0", "--to", "beta"))
    (alpha.folder / "slow").unlink()
    pair.beta.ctl_ok("demote", "r0")
    alpha.promote("r0")
    wait_for_refusal(alpha)
    assert not mount_point(alpha).is_mount()
