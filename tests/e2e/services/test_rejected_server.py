"""The server of an entry that was taken out again keeps running."""

from collections.abc import Iterator

import pytest

from tests.support.daemon import wait_for
from tests.support.lab_cluster import ClusterLab, InstalledNode

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
APP = "command:/etc/repl/commands/app"
#: The start fails while /run/broken exists, before the stop can find the server.
PROGRAM = """#!/bin/sh
case "$1" in
    start) sleep 900 >/dev/null 2>&1 & echo $! >/run/server; test ! -e /run/broken ;;
    stop)  test -e /run/broken || kill "$(cat /run/server)" || true ;;
esac
"""


@pytest.fixture
def lab() -> Iterator[ClusterLab]:
    keys = {"commands": "/etc/repl/commands"}
    with ClusterLab.make(node_count=3, lease_s=5, cluster=keys) as lab:
        for node in lab.nodes:
            program = node.folder / "etc/repl/commands/app"
            program.parent.mkdir()
            program.write_text(PROGRAM)
            program.chmod(0o755)
        yield lab


@pytest.fixture
def alpha(lab) -> InstalledNode:
    """`data` is mounted here. The server of a rejected entry still runs."""
    alpha = lab.nodes[0]
    create = ("create", "--mkfs", "ext4", "--nodes", "alpha,beta")
    alpha.ctl_ok(*create, "data", "32MiB", "--mount", "/srv/db")
    alpha.ctl_ok(*create, "next", "32MiB")
    for volume in ("data", "next"):
        alpha.ctl_ok("switch", volume, "--to", "alpha")
    alpha.machine.call("touch", "/run/broken")
    assert "did not start" in alpha.ctl("set", "data", f"start+={APP}").stderr
    return alpha


def give_directory(node):
    return node.ctl("set", "next", "start=mount:/srv/db")


def end_server(node):
    node.machine.call("sh", "-c", "kill $(cat /run/server)")


def test_a_later_stop_leaves_the_directory_protected(alpha):
    alpha.ctl_ok("services", "stop", "data")
    assert alpha.machine.call("touch", "/srv/db/row").returncode != 0


def test_the_directory_is_taken_only_when_the_server_of_a_deleted_volume_has_ended(alpha):
    alpha.ctl_ok("delete", "data", "--confirm", "data")
    assert "services of data" in give_directory(alpha).stderr
    end_server(alpha)
    wait_for(lambda: give_directory(alpha).returncode == 0, 10)
