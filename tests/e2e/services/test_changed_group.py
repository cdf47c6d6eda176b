"""A volume joins or leaves a group at a bad moment."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.e2e.services.test_groups import APP, DEADLINE_S, WAL, mounts_on, service  # noqa: F401
from tests.support.daemon import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
SERVER = """#!/bin/sh
case "$1" in
    start) test -e /run/server || { sleep 900 >>/srv/wal/log 2>&1 & echo $! >/run/server; } ;;
    stop)  test ! -e /run/fails || exit 1
           test ! -e /run/server || { kill "$(cat /run/server)"; rm /run/server; } ;;
esac
"""
HOOK = """#!/bin/sh
touch /run/waits
while test ! -e /run/go; do sleep 0.1; done
"""


def install(group, name, text):
    for node in group.lab.nodes:
        program = node.folder / "etc/repl/commands" / name
        program.write_text(text)
        program.chmod(0o755)


def test_a_volume_leaves_only_when_its_server_has_stopped(service):  # noqa: F811
    alpha = service.alpha
    alpha.ctl_ok("services", "stop", "data")
    install(service, "app", SERVER)
    alpha.ctl_ok("services", "start", "data")
    alpha.machine.call("touch", "/run/fails")
    assert "has not stopped" in alpha.ctl("set", "data", "start-=mount:/srv/wal").stderr
    alpha.machine.call("rm", "/run/fails")

    def runs_without_wal(node):
        is_running = node.volume("data")["services"]["state"] == "running"
        return is_running and mounts_on(node) == {"/srv/db"}

    wait_for(lambda: any(map(runs_without_wal, (alpha, service.beta))), DEADLINE_S)


def test_a_busy_volume_that_has_left_is_unmounted_later(service):  # noqa: F811
    alpha = service.alpha
    # A user that appears soon after the program's start would pass for its server.
    alpha.ctl_ok("set", "data", "start-=command:/etc/repl/commands/app")
    alpha.machine.call("sh", "-c", "sleep 900 >>/srv/wal/log 2>&1 & echo $! >/run/user")
    alpha.ctl_ok("set", "data", "start-=mount:/srv/wal", f"start+={APP}")
    alpha.machine.call("sh", "-c", "kill $(cat /run/user)")
    wait_for(lambda: mounts_on(alpha) == {"/srv/db"}, DEADLINE_S)


def test_no_backup_lacks_a_volume_that_joins_before_its_snapshot(service, tmp_path):  # noqa: F811
    alpha = service.alpha
    install(service, "before", HOOK)
    alpha.ctl_ok("set", "data", "start=mount:/srv/db", "snapshot_before=/etc/repl/commands/before")
    alpha.ctl_ok("backup", "init", tmp_path / "store", "--no-key")
    with ThreadPoolExecutor() as pool:
        backup = pool.submit(alpha.ctl, "backup", "create", "data", tmp_path / "store")
        wait_for(lambda: alpha.machine.call("test", "-e", "/run/waits").returncode == 0, DEADLINE_S)
        alpha.ctl_ok("set", "data", f"start+={WAL}", f"start+={APP}")
        alpha.machine.call("touch", "/run/go")
    assert "`start` list has changed" in backup.result().stderr
