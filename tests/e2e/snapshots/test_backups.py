"""`replctl backup create` and `mount` on a real pair."""

import contextlib
import json
import signal
import subprocess
import sys

import pytest

from repl.api.commands import SnapshotDelete, SnapshotList
from tests.e2e.snapshots import steps
from tests.e2e.snapshots.test_mount import mount_live, old, processes, running
from tests.support import minio
from tests.support.daemon import MIB, wait_for


def backup(node, *words):
    return json.loads(node.ctl_ok("--json", "backup", *map(str, words)))


def test_each_new_snapshot_offers_the_changes_since_the_deleted_one_before_it(served):
    for number in range(7):
        steps.create(served.alpha, f"s{number}")
        if number:
            context = f"qemu:dirty-bitmap:s{number - 1}"
            assert steps.marked(served.alpha, f"r0@s{number}", context) == []
        wait_for(lambda: not steps.code_of(served.alpha, SnapshotDelete(name=f"s{number}")))  # noqa: B023


def test_backups_of_a_pair_read_only_what_is_known_to_have_changed(served, tmp_path):
    alpha, beta = served.alpha, served.beta
    store = [str(tmp_path / "store"), "--key-file", str(tmp_path / "key")]
    backup(beta, "init", *store)

    def create(node, content, *options):
        done = backup(node, "create", "r0", *store, *options)
        backup(node, "restore", *store, done["id"], tmp_path / done["id"])
        assert (tmp_path / done["id"]).read_bytes() == content
        assert steps.holders(node) == {}
        return done

    first = create(beta, steps.write(alpha, (0, 3 * MIB), (9 * MIB, 4096)))
    assert first["base"] is None and first["stored_bytes"] > 3 * MIB
    second = create(alpha, steps.write(alpha, (MIB + 4096, 4096)))
    assert (second["base"], second["read_bytes"], second["node"]) == (first["id"], MIB, "beta")

    # Another snapshot takes the name of the last backup's, so that name's map lacks this write.
    content = steps.write(alpha, (2 * MIB, 4096))
    steps.create(alpha, second["snapshot_name"])
    steps.delete(alpha, second["snapshot_name"])
    third = create(alpha, content, "--here")
    assert (third["base"], third["read_bytes"], third["node"]) == (first["id"], 2 * MIB, "alpha")

    slow = [
        "--socket",
        str(beta.control),
        "backup",
        "create",
        "r0",
        *store,
        "--full",
        "--rate",
        "1KiB/s",
    ]
    for number, status, snapshots_left in ((signal.SIGTERM, 130, 0), (signal.SIGKILL, -9, 1)):
        command = [sys.executable, "-m", "repl.cli.main", *slow]
        with subprocess.Popen(command, stderr=subprocess.PIPE, cwd=beta.root) as process:
            try:
                assert process.stderr.readline()  # its progress
                process.send_signal(number)
                assert process.wait(30) == status
            finally:
                process.kill()
        assert len(steps.run(beta, SnapshotList())["snapshots"]) == snapshots_left
    assert len(backup(beta, "list", *store)["backups"]) == 3
    assert create(beta, content)["read_bytes"] == 0


@pytest.mark.parametrize("kind", ["directory", pytest.param("s3", marks=pytest.mark.slow)])
def test_a_mounted_backup_has_the_files(kind, tmp_path):
    with contextlib.ExitStack() as stack:
        store = [tmp_path / "store", "--key-file", tmp_path / "key"]
        if kind == "s3":
            file = stack.enter_context(minio.running(tmp_path))
            store = [f"s3://{minio.BUCKET}", *store[1:], "--credentials-file", file]
        pair = stack.enter_context(running())
        (mount_live(pair.alpha) / "report").write_text("the only copy")
        backup(pair.beta, "init", *store)
        backup_id = backup(pair.beta, "create", "r0", *store)["id"]
        backup(pair.beta, "mount", *store, backup_id, old(pair.beta))
        assert (old(pair.beta) / "report").read_text() == "the only copy"
        subprocess.run(["umount", old(pair.beta)], check=True)
        wait_for(lambda: not processes(backup_id), what="the mount's server has ended")
