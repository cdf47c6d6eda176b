"""A server that has no pid file yet when its `stop` runs, so that this misses it."""

import contextlib
import shlex
import signal

import pytest

from tests.e2e.services.test_ended_service import end_servers, format_and_start, servers
from tests.e2e.services.test_surviving_service import promote_and_await_start
from tests.support.attached import attaching_pair, mount_point
from tests.support.daemon import wait_for
from tests.support.services import configure, wait_services

pytestmark = pytest.mark.slow
#: The server reads its rows, is ready once `slow` is gone, and writes them back at each SIGUSR1.
PROGRAM = """#!/bin/sh
here=$(dirname "$0")
case $2 in
    start)
        kill -0 "$(cat "$here/pid")" && exit
        setsid "$0" "$1" serve >/dev/null 2>&1 &
        until test -s "$here/{awaited}"; do sleep 0.1; done ;;
    serve)
        rows=$(cat "$1/rows" || echo first)
        trap 'echo "$rows" | tee "$1/rows"; touch "$here/saved"' USR1
        echo $$ >>"$here/pids"
        while test -e "$here/slow"; do sleep 0.1; done
        echo $$ >"$here/pid"
        while :; do sleep 0.2; done ;;
    stop) test ! -e "$here/pid" || {{ kill "$(cat "$here/pid")"; rm "$here/pid"; }} ;;
esac
"""
#: Its start waits for the server to be ready.
CLIENT = """#!/bin/sh
here=$(dirname "$0")
test "$1" = start || exit 0
touch "$here/waits"
until test -s "$here/pid"; do sleep 0.1; done
"""


@pytest.fixture(params=[True, False], ids=["start waits", "start returns early"])
def does_start_wait(request):
    return request.param


@pytest.fixture
def pair(does_start_wait):
    program = PROGRAM.format(awaited="pid" if does_start_wait else "pids")
    with attaching_pair() as pair:
        for node in pair.nodes:
            words = shlex.join([str(node.folder / "server"), str(mount_point(node))])
            client = shlex.quote(str(node.folder / "client"))
            configure(node, f"mount:{mount_point(node)}", f"command:{words}", f"command:{client}")
            (node.folder / "pids").touch()
            for name, text in (("server", program), ("client", CLIENT)):
                (node.folder / name).write_text(text)
                (node.folder / name).chmod(0o755)
        pair.start_in_sync()
        try:
            yield pair
        finally:
            for node in pair.nodes:
                with contextlib.suppress(AssertionError):
                    node.stop()
                end_servers(node)


def test_server_that_was_not_ready_does_not_overwrite_the_writes_of_the_peer(pair, does_start_wait):
    alpha, beta = pair.nodes
    (alpha.folder / "slow").touch()
    format_and_start(alpha)
    (survivor,) = wait_for(lambda: servers(alpha))
    if not does_start_wait:
        wait_for((alpha.folder / "waits").exists)
    alpha.ctl_ok("demote", "r0")
    (alpha.folder / "slow").unlink()
    wait_for((alpha.folder / "pid").exists)
    beta.promote("r0")
    wait_services(beta, "running")
    (mount_point(beta) / "rows").write_text("second")
    beta.ctl_ok("demote", "r0")
    promote_and_await_start(alpha)
    survivor.signal(signal.SIGUSR1)
    wait_for(lambda: (alpha.folder / "saved").exists() or not survivor.alive)
    wait_services(alpha, "running")
    assert (mount_point(alpha) / "rows").read_text() == "second"
