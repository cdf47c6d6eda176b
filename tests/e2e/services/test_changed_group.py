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
STUCK = """#!/bin/sh
test "$1" != start || { sleep 900 >>/srv/db/log 2>&1 & echo $! >/run/next; }
exit 1
"""
WRITER = """#!/bin/sh
write() {
    while sleep 0.1; do
        row=$(date +%s%N)
        echo $row >>/srv/wal/log && sync /srv/wal/log && echo $row >>/run/written
    done
}
case "$1" in
    start) write >/dev/null 2>&1 & echo $! >/run/server ;;
    stop)  test ! -e /run/server || { kill "$(cat /run/server)"; rm /run/server; } ;;
esac
"""
PROGRAM = "/etc/repl/commands/app"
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
    wait_for(lambda: alpha.machine.call("touch", "/srv/wal/free").returncode == 0, DEADLINE_S)


def test_a_busy_volume_that_has_left_is_unmounted_later(service):  # noqa: F811
    alpha = service.alpha
    # A user that appears soon after the program's start would pass for its server.
    alpha.ctl_ok("set", "data", "start-=command:/etc/repl/commands/app")
    alpha.machine.call("sh", "-c", "sleep 900 >>/srv/wal/log 2>&1 & echo $! >/run/user")
    changed = alpha.ctl("set", "data", "start-=mount:/srv/wal", f"start+={APP}")
    assert "mount:/srv/wal did not stop" in changed.stdout + changed.stderr
    service.wait_state(alpha, "running")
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


def test_the_repeated_unmount_spares_a_later_device_of_the_volume(service):  # noqa: F811
    alpha = service.alpha
    alpha.ctl_ok("set", "data", "start-=command:/etc/repl/commands/app")
    alpha.machine.call("sh", "-c", "sleep 900 >>/srv/wal/log 2>&1 & echo $! >/run/user")
    alpha.ctl("set", "data", "start-=mount:/srv/wal")
    alpha.ctl_ok("detach", "wal", "--force")
    alpha.ctl_ok("attach", "wal", "--hold")
    alpha.ctl_ok("services", "start", "data")
    assert alpha.volume("wal")["holder"]


def test_the_former_program_does_not_return_beside_a_rejected_one(service):  # noqa: F811
    alpha = service.alpha
    install(service, "next", STUCK)
    alpha.ctl("set", "data", f'start=["mount:/srv/db", {WAL}, "command:/etc/repl/commands/next"]')
    wait_for(lambda: alpha.volume("data")["services"]["state"] in ("failed", "running"), DEADLINE_S)
    assert alpha.machine.call("sh", "-c", "test -e /run/app && kill -0 $(cat /run/next)").returncode


def test_the_repeated_unmount_spares_the_successor_in_its_directory(service):  # noqa: F811
    alpha = service.alpha
    alpha.ctl_ok("create", "--mkfs", "ext4", "next", "32MiB", "--nodes", "alpha,gamma")
    install(service, "app", WRITER)
    alpha.machine.call("sh", "-c", "mkdir /srv/view; mount --bind /srv/wal /srv/view")
    successor = WAL.replace('"wal"', '"next"')
    alpha.ctl("set", "data", f'start=["mount:/srv/db", {successor}, "command:{PROGRAM}"]')
    alpha.machine.call("umount", "/srv/view")
    alpha.ctl_ok("services", "start", "data")
    written = alpha.machine.call("cat", "/run/written").stdout
    assert written
    assert alpha.machine.call("cat", "/srv/wal/log").stdout.startswith(written)
    assert "no longer mounted" not in alpha.ctl_ok("events", "data")
    alpha.machine.call("umount", "--lazy", "/srv/wal")
    assert (
        alpha.machine.call("sh", "-c", "mountpoint /srv/wal || ! touch /srv/wal/x").returncode == 0
    )


@pytest.mark.parametrize("rest", ["mount:/srv/db", ""])
def test_set_fails_if_a_program_that_it_only_removes_does_not_stop(service, rest):  # noqa: F811
    alpha = service.alpha
    install(service, "app", STUCK.replace("exit 1", 'test "$1" = monitor'))
    changed = alpha.ctl("set", "data", f"start={rest}")
    assert changed.returncode == 5
    assert "app did not stop" in changed.stdout + changed.stderr
