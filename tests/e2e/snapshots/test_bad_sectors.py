"""An unreadable sector costs a snapshot or a backup nothing while the peer can read it."""

import contextlib
import os

import pytest

from tests.e2e.snapshots import steps
from tests.e2e.snapshots.test_backups import backup
from tests.e2e.snapshots.test_damage import damaged_names, new_store, restored
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.failing_disk import FailingDisk
from tests.support.pair import Pair

pytestmark = pytest.mark.slow

PLACES = {"alpha": MIB + 8192, "beta": 2 * MIB + 8192}


@pytest.fixture(params=["true", "false"], ids=["digests", "no digests"])
def spoiled(request):
    """A pair with the snapshot `old`, its content, and a bad sector on each node."""
    volume = VolumeSpec("r0", steps.SIZE_BYTES, (f"digests = {request.param}",))
    with Pair.make((volume,)) as pair, contextlib.ExitStack() as stack:
        disks = {}
        for node in pair.nodes:
            disks[node.name] = stack.enter_context(FailingDisk.make(node.folder / "disk"))
            stack.callback(node.clean_up)
            node.disk_folder = disks[node.name].mount
            node.write_config()
        pair.start_in_sync(primary=pair.alpha)
        content = steps.write(pair.alpha, (0, 3 * MIB))
        pair.alpha.ctl_ok("verify", "r0")
        steps.create(pair.alpha, "old")
        steps.assert_on_both(pair, {"old": content})
        for node in pair.nodes:
            disks[node.name].spoil(range(PLACES[node.name], PLACES[node.name] + 512))
            with node.backing().open("rb") as backing:
                os.posix_fadvise(backing.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        yield pair, content


def test_both_nodes_serve_and_back_up_what_only_the_other_can_read(spoiled, tmp_path):
    pair, content = spoiled
    store = new_store(pair.alpha, tmp_path)
    for node in pair.nodes[::-1]:
        made = backup(node, "create", "r0", *store, "--here", "--full")
        assert restored(node, store, made, tmp_path) == content
    steps.assert_on_both(pair, {"old": content})
    assert not [each for node in pair.nodes for each in node.events("SNAPSHOT_DAMAGED")]


@pytest.mark.parametrize("change", ["write", "zero"])
def test_a_change_of_the_sector_costs_no_snapshot(spoiled, change):
    pair, content = spoiled
    with steps.connected(pair.alpha) as handle:
        handle.pwrite(bytes(MIB), MIB) if change == "write" else handle.zero(MIB, MIB)
    wait_for(lambda: pair.alpha.events("SNAPSHOT_FETCHED"), what="the peer's replaces it")
    steps.assert_on_both(pair, {"old": content})
    assert not damaged_names(pair.alpha) and not pair.alpha.events("SNAPSHOTS_LOST")


@pytest.fixture
def shared():
    """A pair, the disk of alpha's snapshots, and their content. Both share a saved block."""
    with Pair.make((VolumeSpec("r0", steps.SIZE_BYTES),)) as pair, contextlib.ExitStack() as stack:
        alpha = pair.alpha
        disk = stack.enter_context(FailingDisk.make(alpha.folder / "disk"))
        stack.callback(alpha.clean_up)
        alpha.state_dir.mkdir(exist_ok=True, mode=0o700)
        (alpha.state_dir / "snapshots").symlink_to(disk.mount)
        pair.start_in_sync(primary=alpha)
        content = steps.write(alpha, (0, MIB))
        steps.create(alpha, "old")
        steps.create(alpha, "new")
        steps.write(alpha, (0, MIB))
        yield pair, disk, content


def spoil_saved(disk, block):
    """Put a bad sector under the saved copy of a block."""
    (path,) = (each for each in disk.shown.rglob("*.delta") if block in each.read_bytes())
    offset = path.read_bytes().index(block)
    disk.spoil(range(offset, offset + 512))
    with (disk.mount / path.relative_to(disk.shown)).open("rb") as delta:
        os.posix_fadvise(delta.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def test_a_rollback_marks_each_snapshot_that_shares_a_bad_sector(shared):
    pair, disk, content = shared
    pair.beta.stop()
    spoil_saved(disk, content[MIB - 4096 : MIB])
    assert pair.alpha.ctl("snapshot", "rollback", "r0", "new", "--confirm", "r0").returncode
    assert damaged_names(pair.alpha) == ["old", "new"]


def test_the_peer_supplies_a_saved_block_on_a_bad_sector(shared):
    pair, disk, content = shared
    spoil_saved(disk, content[MIB - 4096 : MIB])
    assert steps.read(pair.alpha, "r0@new") == content
