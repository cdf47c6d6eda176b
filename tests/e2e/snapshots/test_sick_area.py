"""No client's write fails for the snapshots, and no snapshot returns wrong bytes."""

import contextlib
from dataclasses import replace

import pytest

from repl.health.features.snapshots import trouble
from tests.e2e.snapshots import steps
from tests.e2e.snapshots.steps import SIZE_BYTES, assert_on_both, create, holders, read, write
from tests.support import libnbd
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.failing_disk import FailingDisk
from tests.support.pair import Pair


@pytest.mark.parametrize("served", [('snapshot_size = "10MiB"',)], indirect=True)
def test_at_the_limit_the_oldest_snapshot_is_given_up_after_a_warning(served):
    alpha = served.alpha
    write(alpha, (0, SIZE_BYTES))
    create(alpha, "old")
    kept = write(alpha, (0, 5 * MIB))
    create(alpha, "new")
    write(alpha, (0, 4 * MIB))
    for node in served.nodes:
        volume = node.wait_volume(lambda v: v["snapshots"]["low"], "warns")
        assert trouble(volume)
        wait_for(lambda: node.events("SNAPSHOT_SPACE_LOW"), what="the warning")  # noqa: B023
    assert list(holders(alpha)) == ["old", "new"]
    write(alpha, (4 * MIB, 2 * MIB))
    assert_on_both(served, {"new": kept})
    for node in served.nodes:
        found = node.wait_volume(lambda v: v["snapshots"]["loss"], "tells")["snapshots"]
        assert found["used_bytes"] <= found["limit_bytes"] == 10 * MIB
        assert [each["name"] for each in node.events(found["loss"]["code"])] == ["old"]
        assert "replctl snapshot list r0" in found["loss"]["next"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "fault"), [("alpha", "hang"), ("beta", "hang"), ("alpha", "sync")]
)
def test_a_node_gives_up_a_sick_disk_of_snapshots_and_fetches_them_again(name, fault):
    with Pair.make((VolumeSpec("r0", SIZE_BYTES),)) as pair, contextlib.ExitStack() as stack:
        alpha, node = pair.alpha, getattr(pair, name)
        disk = stack.enter_context(FailingDisk.make(node.folder / "disk"))
        stack.callback(node.clean_up)
        node.volumes = (replace(node.volumes[0], options=(f'snapshot_dir = "{disk.mount}"',)),)
        node.write_config()
        pair.start_in_sync(primary=alpha)
        contents = {"one": write(alpha, (0, 4 * MIB))}
        create(alpha, "one")
        if fault == "hang":
            disk.hang()
            stack.callback(disk.resume)
        else:
            disk.fail(fault)
        write(alpha, (MIB, MIB))
        pair.wait_in_sync()
        pair.assert_copies_equal()
        wait_for(lambda: node.events("SNAPSHOTS_LOST"), what="the loss is told")
        with pytest.raises(libnbd.load().Error):
            read(node, "r0@one")
        assert read(pair.other(node), "r0@one") == contents["one"]
        disk.resume()
        disk.heal()
        assert_on_both(pair, contents)
        node.wait_volume(lambda v: not trouble(v), "is well")


@pytest.mark.slow
def test_a_damaged_snapshot_is_read_from_the_peer_and_replaced(served):
    alpha, beta = served.nodes
    contents = {"one": write(alpha, (0, 4 * MIB))}
    create(alpha, "one")
    write(alpha, (0, 4 * MIB))
    steps.spoil(beta, contents["one"][MIB:])
    assert read(beta, "r0@one") == contents["one"]
    wait_for(lambda: beta.events("SNAPSHOT_FETCHED"), what="beta has a good copy")
    assert beta.events("SNAPSHOT_DAMAGED")
    assert_on_both(served, contents)
    beta.wait_volume(lambda v: not trouble(v), "is well")
    steps.roll_back(alpha, "one")
    assert beta.backing().read_bytes() == contents["one"]


@pytest.mark.slow
def test_a_long_trim_keeps_the_secondary_whose_saves_are_slow():
    size_bytes = 384 * MIB
    with Pair.make((VolumeSpec("r0", size_bytes),)) as pair, contextlib.ExitStack() as stack:
        alpha, beta = pair.nodes
        disk = stack.enter_context(FailingDisk.make(beta.folder / "disk"))
        stack.callback(beta.clean_up)
        beta.volumes = (replace(beta.volumes[0], options=(f'snapshot_dir = "{disk.mount}"',)),)
        beta.write_config()
        pair.start_in_sync(primary=alpha)
        with steps.connected(alpha) as handle:
            for offset in range(0, size_bytes, 4 * MIB):
                handle.pwrite(b"full" * MIB, offset)
            create(alpha, "full")
            disk.slow_down("sync", 0.3)
            handle.trim(size_bytes, 0)
        assert not alpha.events("PEER_DISCONNECTED")
        with steps.connected(beta, "r0@full") as handle:
            assert handle.pread(4, size_bytes - 4) == b"full"
