"""Taking, reading and deleting snapshots."""

import json

import pytest

from repl.api.commands import SnapshotCreate, SnapshotDelete
from tests.e2e.snapshots import steps
from tests.e2e.snapshots.steps import SIZE_BYTES, assert_on_both, create, marked, write
from tests.support import libnbd
from tests.support.daemon import MIB, wait_for

KIB = 1024


def test_snapshots_keep_their_bytes_holes_and_changes_on_both_nodes(served):
    alpha, beta = served.nodes
    contents = {"one": write(alpha, (0, 4 * MIB))}
    alpha.ctl_ok("snapshot", "create", "r0", "one")
    contents["two"] = write(alpha, (MIB + 100, 5000), (8 * MIB, 64 * KIB))
    create(beta, "two")
    with steps.connected(alpha) as handle:
        handle.trim(MIB, 2 * MIB)
    contents["three"] = steps.read(alpha, "r0")
    create(alpha, "three")
    write(alpha, (0, SIZE_BYTES))
    assert_on_both(served, contents)
    served.assert_copies_equal()

    listed = json.loads(beta.ctl_ok("--json", "snapshot", "list", "r0"))["snapshots"]
    assert [each["name"] for each in listed] == list(contents)
    assert 3 * MIB <= listed[2]["used_bytes"] < 4 * MIB
    with steps.connected(beta, "r0@two") as handle:
        assert handle.is_read_only()
        assert steps.code_of(alpha, SnapshotDelete(name="two")) == "SNAPSHOT_IN_USE"
    alpha.ctl_ok("snapshot", "delete", "r0", "two")
    del contents["two"]
    assert_on_both(served, contents)

    trimmed = (2 * MIB, 3 * MIB)
    changed = [(MIB, MIB + 64 * KIB), trimmed, (8 * MIB, 8 * MIB + 64 * KIB)]
    for node in served.nodes:
        assert marked(node, "r0@one", "base:allocation") == [(4 * MIB, SIZE_BYTES)]
        assert marked(node, "r0@three", "qemu:dirty-bitmap:one") == changed
        assert marked(node, "r0@three", "qemu:dirty-bitmap:two") == [trimmed]
        with pytest.raises(libnbd.load().Error):
            steps.read(node, "r0@two")

    for name, code in (
        ("one", "SNAPSHOT_EXISTS"),
        ("a/b", "SNAPSHOT_NAME"),
        ("x" * 65, "SNAPSHOT_NAME"),
    ):
        assert steps.code_of(beta, SnapshotCreate(name=name)) == code
    assert steps.code_of(alpha, SnapshotDelete(name="two")) == "NO_SUCH_SNAPSHOT"
    for name in contents:
        steps.delete(beta, name)
    for node in served.nodes:
        wait_for(lambda: not list(node.state_dir.rglob("*.delta")), what="the space is free")  # noqa: B023
