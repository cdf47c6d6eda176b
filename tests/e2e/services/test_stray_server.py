"""A server that runs on a node without the mount, although no stop has failed there."""

import contextlib
import shlex
import signal
import subprocess

import pytest

from tests.e2e.services.test_ended_service import end_servers, format_and_start, servers
from tests.e2e.services.test_surviving_service import promote_and_await_start
from tests.support.attached import attaching_pair, mount_point
from tests.support.daemon import wait_for
from tests.support.services import configure, wait_services

pytestmark = pytest.mark.slow
#: The server reads its rows, is ready once `slow` is gone, and writes them back at each SIGUSR1.
#: With `foreign`, the test runs it, as the daemon of a container would.
PROGRAM = """#!/bin/sh
here=$(dirname "$0")
case $2 in
    start)
        kill -0 "$(cat "$here/pid")" && exit
        test -e "$here/foreign" && exit
        setsid "$0" "$1" serve >/dev/null 2>&1 & ;;
    serve)
        rows=$(cat "$1/rows" || echo first)
        trap 'echo "$rows" | tee "$1/rows"; touch "$here/saved"' USR1
        trap 'rm "$here/pid"; exit' TERM
        echo $$ >>"$here/pids"
        while test -e "$here/slow"; do sleep 0.1; done
        echo $$ >"$here/pid"
        while :; do sleep 0.1; done ;;
    stop) test -e "$here/deaf" -o ! -e "$here/pid" || kill "$(cat "$here/pid")" ;;
    monitor)
        touch "$1/probed"
        test -e "$here/lenient" || kill -0 "$(cat "$here/pid")" ;;
esac
"""


def words(node):
    return [str(node.folder / "server"), str(mount_point(node))]


@contextlib.contextmanager
def pair_with(**options):
    with attaching_pair() as pair:
        for node in pair.nodes:
            server = {"service": f"command:{shlex.join(words(node))}", **options}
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


def serve_by_hand(node, cwd="/"):
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    subprocess.run(["setsid", "--fork", *words(node), "serve"], cwd=cwd, check=True, **quiet)
    wait_for((node.folder / "pid").exists)
    return servers(node)[0]


def write_on_the_peer(pair):
    pair.beta.promote("r0")
    wait_services(pair.beta, "running")
    (mount_point(pair.beta) / "rows").write_text("second")
    wait_for((pair.beta.folder / "pid").exists)
    pair.beta.ctl_ok("demote", "r0")


def rows_after_a_save(node, stray):
    promote_and_await_start(node)
    stray.signal(signal.SIGUSR1)
    wait_for(lambda: (node.folder / "saved").exists() or not stray.alive)
    stray.signal(signal.SIGKILL)
    wait_for(lambda: wait_services(node, "running") and mount_point(node).is_mount(), 90)
    return (mount_point(node) / "rows").read_text()


def test_server_that_was_started_on_the_secondary_is_not_adopted():
    with pair_with(monitor=True) as pair:
        alpha, beta = pair.nodes
        stray = serve_by_hand(beta)
        format_and_start(alpha)
        wait_services(alpha, "running")
        (mount_point(alpha) / "rows").write_text("second")
        wait_for((alpha.folder / "pid").exists)
        alpha.ctl_ok("demote", "r0")
        assert rows_after_a_save(beta, stray) == "second"


def test_server_whose_pid_file_came_after_its_stop_is_not_adopted():
    with pair_with() as pair:
        alpha = pair.alpha
        (alpha.folder / "slow").touch()
        format_and_start(alpha)
        wait_services(alpha, "running")
        (stray,) = wait_for(lambda: servers(alpha))
        alpha.ctl_ok("services", "start", "r0")  # this sees it run
        alpha.ctl_ok("demote", "r0")
        (alpha.folder / "slow").unlink()
        wait_for((alpha.folder / "pid").exists)
        write_on_the_peer(pair)
        assert rows_after_a_save(alpha, stray) == "second"


@pytest.mark.parametrize("is_restarted", [False, True])
def test_server_of_another_daemon_gets_no_mount_while_its_monitor_finds_it(is_restarted):
    with pair_with(monitor=True) as pair:
        alpha = pair.alpha
        format_and_start(alpha)
        wait_for((alpha.folder / "pid").exists)
        alpha.ctl_ok("services", "stop", "r0")
        wait_for(lambda: not servers(alpha))
        (alpha.folder / "foreign").touch()
        alpha.ctl_ok("services", "start", "r0")
        (alpha.folder / "deaf").touch()
        stray = serve_by_hand(alpha)
        (alpha.folder / "foreign").unlink()
        alpha.ctl_ok("demote", "r0")
        if is_restarted:
            alpha.stop()
            alpha.start()
            pair.wait_in_sync()
        write_on_the_peer(pair)
        promote_and_await_start(alpha)
        assert stray.alive and not mount_point(alpha).is_mount()


def test_monitor_cannot_write_into_the_bare_mount_point():
    with pair_with(monitor=True) as pair:
        format_and_start(pair.alpha)
        wait_for((pair.alpha.folder / "pid").exists)
        pair.alpha.ctl_ok("switch", "r0")
        pair.beta.ctl_ok("services", "stop", "r0")
        mount_point(pair.beta).rmdir()
        mount_point(pair.beta).mkdir()


def test_monitor_that_never_fails_prevents_no_start():
    with pair_with(monitor=True) as pair:
        for node in pair.nodes:
            (node.folder / "lenient").touch()
        format_and_start(pair.alpha)
        wait_for((pair.alpha.folder / "pid").exists)
        pair.alpha.ctl_ok("switch", "r0")
        wait_services(pair.beta, "running")


def test_server_under_an_operators_mount_is_not_adopted():
    with pair_with(monitor=True) as pair:
        alpha = pair.alpha
        format_and_start(alpha)
        wait_for((alpha.folder / "pid").exists)
        alpha.ctl_ok("services", "stop", "r0")
        wait_for(lambda: not servers(alpha))
        stray = serve_by_hand(alpha, mount_point(alpha))
        alpha.ctl_ok("mount", "r0", str(mount_point(alpha)))
        alpha.ctl_ok("services", "start", "r0")
        assert not stray.alive
