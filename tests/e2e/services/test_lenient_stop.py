"""A server whose stop succeeds without its pid file, which is gone with the mount."""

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
#: The server reads its rows at its start, and writes them back at each SIGUSR1.
PROGRAM = """#!/bin/sh
here=$(dirname "$0")
pid=$1/$REPL_NODE.pid
case $2 in
    start)
        kill -0 "$(cat "$pid")" && exit
        {launcher} "$0" "$1" serve >/dev/null 2>&1 &
        until test -s "$pid"; do sleep 0.1; done ;;
    serve)
        rows=$(cat "$1/rows" || echo first)
        cd {directory}
        trap 'echo "$rows" | tee "$1/rows"; touch "$here/saved"' USR1
        echo $$ | tee -a "$here/pids" >"$pid"
        while :; do sleep 0.2; done ;;
    stop) test ! -e "$pid" || {{ kill "$(cat "$pid")" && rm "$pid"; }} ;;
esac
"""
SERVERS = {
    "without the variable": {"launcher": "env -u REPL_SERVICE_ID", "directory": '"$1"'},
    "without an open file": {"launcher": "", "directory": "/"},
    "without either": {"launcher": "env -u REPL_SERVICE_ID setsid", "directory": "/"},
}


@pytest.fixture(params=SERVERS)
def pair(request):
    with attaching_pair() as pair:
        for node in pair.nodes:
            words = shlex.join([str(node.folder / "server"), str(mount_point(node))])
            configure(node, f"mount:{mount_point(node)}", f"command:{words}")
            (node.folder / "pids").touch()
            (node.folder / "server").write_text(PROGRAM.format(**SERVERS[request.param]))
            (node.folder / "server").chmod(0o755)
        pair.start_in_sync()
        try:
            yield pair
        finally:
            for node in pair.nodes:
                with contextlib.suppress(AssertionError):
                    node.stop()
                end_servers(node)


def test_server_that_lives_on_does_not_overwrite_the_writes_of_the_peer(pair):
    alpha, beta = pair.nodes
    format_and_start(alpha)
    wait_services(alpha, "running")
    (survivor,) = servers(alpha)
    # The stop races with the force-detach, and could still find the file.
    (mount_point(alpha) / "alpha.pid").unlink()
    alpha.ctl_ok("detach", "r0", "--force")
    wait_for(lambda: "SERVICE_STOPPED" in alpha.ctl_ok("events", "r0"))
    wait_for(lambda: alpha.ctl_ok("--json", "demote", "r0", "--drop-clients"))
    beta.promote("r0")
    wait_services(beta, "running")
    (mount_point(beta) / "rows").write_text("second")
    beta.ctl_ok("demote", "r0")
    promote_and_await_start(alpha)
    survivor.signal(signal.SIGUSR1)
    wait_for((alpha.folder / "saved").exists)
    end_servers(alpha)
    wait_services(alpha, "running")
    assert (mount_point(alpha) / "rows").read_text() == "second"
