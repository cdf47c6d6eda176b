"""The server of a group outlives a failover, because its pid file has gone with the mounts."""

import json

import pytest

from tests.e2e.services.test_groups import DEADLINE_S, mounts_on, service  # noqa: F401
from tests.support.daemon import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
PROGRAM = """#!/bin/sh
cd {directory}
case "$1" in
    start)   sleep 900 >/dev/null 2>&1 & echo $! | tee pid >/run/server ;;
    stop)    test ! -e pid || {{ kill "$(cat pid)"; rm pid; }} ;;
    monitor) true ;;
esac
"""


@pytest.fixture
def outlived(service, request):  # noqa: F811
    """The service runs on beta, and alpha's server still exists. It uses only one directory."""
    directory = getattr(request, "param", "/srv/db")
    service.alpha.ctl_ok("services", "stop", "data")
    for node in service.lab.nodes:
        (node.folder / "etc/repl/commands/app").write_text(PROGRAM.format(directory=directory))
    service.alpha.ctl_ok("services", "start", "data")
    service.wait_ready()
    # The stop races with the force-detach, and could still find the file.
    service.alpha.machine.call("rm", f"{directory}/pid")
    service.lab.isolate(service.alpha)
    service.commit_on(service.beta)
    service.lab.mend()
    wait_for(lambda: not mounts_on(service.alpha), DEADLINE_S, "alpha lets go")
    service.wait_ready()
    return service


def switch_to_alpha(group, name):
    """Return why the switch has failed, or ""."""
    reply = json.loads(group.beta.ctl("--json", "switch", name, "--to", "alpha").stdout)
    return reply["error"]["why"] if "error" in reply else ""


@pytest.mark.parametrize("outlived", ["/srv/db", "/srv/wal"], indirect=True)
def test_the_service_returns_to_a_node_only_when_its_server_has_ended(outlived):
    assert "newer data" in switch_to_alpha(outlived, "data")
    outlived.alpha.machine.call("sh", "-c", "kill $(cat /run/server)")
    wait_for(lambda: not switch_to_alpha(outlived, "data"), DEADLINE_S)
    outlived.commit_on(outlived.alpha)


def test_a_rename_does_not_make_the_node_forget_its_server(outlived):
    outlived.beta.ctl_ok("services", "stop", "data")
    outlived.beta.ctl_ok("rename", "data", "shop")
    wait_for(lambda: outlived.beta.ctl_ok("--json", "switch", "shop", "--to", "beta"), DEADLINE_S)
    outlived.beta.ctl_ok("wait", "shop", "--for", "in-sync")
    assert "newer data" in switch_to_alpha(outlived, "shop")
