"""A process that fills a volume is delayed, and another one fills that volume meanwhile."""

import contextlib
from unittest import mock
from zlib import crc32

import pytest

from repl.api import jobs
from repl.api.client import BoundClient
from repl.api.unix_http import Connection
from repl.backup.restoring import lost_volume
from repl.cli.main import main
from repl.messages.errors import Refused
from repl.node.job import perform
from tests.e2e.cluster import test_lost_disks as lost
from tests.e2e.cluster.test_delayed_commands import run_delayed  # noqa: F401 (a fixture)
from tests.e2e.cluster.test_lost_disks import nodes  # noqa: F401 (a fixture)
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB
from tests.support.listing import ctl

pytestmark = pytest.mark.slow


def back_up_and_lose(nodes, count):  # noqa: F811
    """Return each backup's content by its id, the oldest first."""
    lost.create(nodes)
    contents = {}
    for _ in range(count):
        content = lost.write(nodes)
        contents[ctl(nodes["alpha"], "backup", "create", "db", "far")["id"]] = content
    lost.lose_both(nodes)
    lost.wait_advice(nodes["gamma"], "--if-lost")
    return contents


def restore_of(backup_id):
    return ["backup", "restore", "far", backup_id, "--volume=db", "--if-lost"]


def test_a_delayed_restore_leaves_the_restored_volume_alone(nodes, run_delayed):  # noqa: F811
    alpha, written = nodes["alpha"], []
    (backup_id,) = back_up_and_lose(nodes, 1)

    def meanwhile():
        ctl(alpha, *restore_of(backup_id))
        written.append(crc32(lost.write(nodes)))

    exit_status = run_delayed(alpha, restore_of(backup_id), "db/restore-begin", meanwhile)
    assert [crc32(lost.read(nodes))] == written
    assert exit_status == Refused.exit_status


def test_a_delayed_restore_deletes_no_later_snapshot(nodes, monkeypatch):  # noqa: F811
    alpha, undos, send = nodes["alpha"], [], Connection.request
    (backup_id,) = back_up_and_lose(nodes, 1)
    verbs = []

    def request(connection, method, target, *rest):
        if "restore-finish" in verbs:
            monkeypatch.setattr(Connection, "request", send)
            ctl(alpha, *restore_of(backup_id))
            lost.wait_ok(alpha)
            steps.create(alpha, "good", "db")
            lost.write(nodes)
            undos.append(ctl(alpha, "snapshot", "rollback", "db", "good", "--confirm=db")["undo"])
        verbs.append(target.rpartition("/")[2])
        return send(connection, method, target, *rest)

    monkeypatch.setattr(Connection, "request", request)
    main(["--socket", str(alpha.control), *restore_of(backup_id)])
    assert undos[0] in steps.holders(alpha, "db")


def test_the_volume_gets_the_backup_that_was_named_last(nodes, run_delayed):  # noqa: F811
    alpha = nodes["alpha"]
    contents = back_up_and_lose(nodes, 2)
    first_id, second_id = contents
    with mock.patch.object(lost_volume, "_write", side_effect=KeyboardInterrupt) as suspended:
        main(["--socket", str(alpha.control), *restore_of(first_id)])

    def resume_first():
        with contextlib.suppress(Refused):
            lost_volume._write(*suspended.call_args.args)

    assert run_delayed(alpha, restore_of(second_id), "cluster/restore-finish", resume_first) == 0
    assert crc32(lost.read(nodes)) == crc32(contents[second_id])


def test_a_copy_that_has_outlived_its_daemon_leaves_the_clone_alone(nodes):  # noqa: F811
    alpha = nodes["alpha"]
    lost.create(nodes)
    steps.create(nodes[lost.wait_ok(alpha)["primary"]], "good", "db")
    (snapshot,) = ctl(alpha, "snapshot", "list", "db")["snapshots"]
    ctl(alpha, "clone", "db@good", "copy")
    primary = nodes[lost.wait_ok(alpha, "copy")["primary"]]
    written = steps.write(primary, (0, MIB), volume="copy")
    job = jobs.CopySnapshot("copy", "db@good", snapshot["id"])
    with contextlib.suppress(Refused):
        perform(BoundClient(str(primary.control)), job)
    assert crc32(steps.read(primary, "copy")) == crc32(written)
