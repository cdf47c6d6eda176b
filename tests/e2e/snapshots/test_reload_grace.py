"""A reload names the snapshots that it costs, and deletes none at once."""

import pytest

from repl.api.commands import Reload, SnapshotDelete
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, VolumeSpec, wait_for

pytestmark = pytest.mark.slow


def write_options(node, *lines):
    node.volumes = (VolumeSpec("r0", node.volumes[0].size_bytes, lines),)
    node.write_config()


def reload(node, *lines, dry_run=False):
    write_options(node, *lines)
    return " ".join(steps.run(node, Reload(dry_run=dry_run), "")["notes"])


def test_a_weaker_schedule_names_the_snapshots_and_they_stay(served):
    alpha = served.alpha
    reload(alpha, "snapshots = { minutely = 9 }")
    wait_for(lambda: steps.holders(alpha))
    reload(alpha)
    old = min(steps.holders(alpha))
    for dry_run in (True, False):
        assert old in reload(alpha, "snapshots = { minutely = 1 }", dry_run=dry_run)
    # The schedule prunes after each snapshot, so only the second shows that it has.
    for _ in range(2):
        known = set(steps.holders(alpha))
        wait_for(lambda known=known: steps.holders(alpha).keys() - known, 90, "the next minute's")
    assert old in steps.holders(alpha)


def test_the_snapshots_also_stay_on_a_node_that_had_not_heard_of_them_at_its_reload(served):
    alpha, beta = served.nodes
    beta.ctl_ok("disconnect", "r0")
    reload(alpha, "snapshots = { minutely = 9 }")
    wait_for(lambda: len(steps.holders(alpha)) > 1, 120, "two snapshots")
    old = min(steps.holders(alpha))
    assert old in reload(alpha, "snapshots = { minutely = 1 }")
    reload(beta, "snapshots = { minutely = 1, hourly = 9 }")
    beta.ctl_ok("connect", "r0")
    wait_for(lambda: steps.holders(beta).get(old) == steps.BOTH)
    alpha.ctl_ok("wait", "r0", "--for", "in-sync")
    alpha.ctl_ok("switch", "r0", "--to=beta")
    wait_for(lambda: "hourly" in " ".join(steps.holders(beta)))
    # The schedule prunes after each snapshot, so only the second shows that it has.
    reload(beta, "snapshots = { minutely = 1, hourly = 9, daily = 9 }")
    wait_for(lambda: "daily" in " ".join(steps.holders(beta)))
    assert old in steps.holders(beta)


def test_a_reload_that_also_renames_the_volume_is_refused_for_a_limit_below_the_snapshots(served):
    alpha = served.alpha
    steps.write(alpha, (0, 2 * MIB))
    steps.create(alpha, "monday")
    steps.write(alpha, (0, 2 * MIB))
    alpha.ctl_ok("demote", "r0")
    write_options(alpha, 'snapshot_size = "1MiB"')
    alpha.write_config(alpha.config_text().replace("[volumes.r0]", "[volumes.data]"))
    assert steps.code_of(alpha, Reload(), "") == "SNAPSHOTS_AT_STAKE"


def test_a_limit_below_the_snapshots_is_refused_until_they_are_deleted(served):
    alpha = served.alpha
    steps.write(alpha, (0, 2 * MIB))
    steps.create(alpha, "monday")
    steps.write(alpha, (0, 2 * MIB))
    write_options(alpha, 'snapshot_size = "1MiB"')
    for dry_run in (True, False):
        assert steps.code_of(alpha, Reload(dry_run=dry_run), "") == "SNAPSHOTS_AT_STAKE"
    assert "monday" in steps.holders(alpha)
    steps.run(alpha, SnapshotDelete(name="monday"))
    steps.run(alpha, Reload(), "")


def rename(node, *lines):
    """Give r0 the name `data` and these lines, and return the notes of the reload."""
    write_options(node, *lines)
    node.write_config(node.config_text().replace("[volumes.r0]", "[volumes.data]"))
    return " ".join(steps.run(node, Reload(), "")["notes"])


def remove(node):
    node.ctl_ok("volume", "stop", "r0")
    volumes, node.volumes = node.volumes, (VolumeSpec("other", MIB),)
    node.write_config()
    steps.run(node, Reload(), "")
    node.volumes = volumes


def stop_and_weaken(node):
    node.ctl_ok("volume", "stop", "r0")
    reload(node, "snapshots = { minutely = 1, hourly = 9 }")


@pytest.mark.parametrize("close", [stop_and_weaken, remove])
def test_the_snapshots_of_a_closed_volume_also_stay_under_its_next_name(served, close):
    alpha = served.alpha
    reload(alpha, "snapshots = { minutely = 9 }")
    wait_for(lambda: len(steps.holders(alpha)) > 1, 120, "two snapshots")
    old = min(steps.holders(alpha))
    alpha.ctl_ok("demote", "r0")
    for node in served.nodes:
        close(node)
        rename(node, "snapshots = { minutely = 1, hourly = 9 }")
    alpha.ctl_ok("wait", "data", "--for", "in-sync")
    alpha.promote("data")
    wait_for(lambda: "hourly" in " ".join(steps.holders(alpha, "data")))
    # The schedule prunes after each snapshot, so only the second shows that it has.
    rename(alpha, "snapshots = { minutely = 1, hourly = 9, daily = 9 }")
    wait_for(lambda: "daily" in " ".join(steps.holders(alpha, "data")))
    assert old in steps.holders(alpha, "data")


def test_a_removed_volume_that_returns_is_warned_of_a_count_that_it_does_not_exceed_yet(served):
    alpha = served.alpha
    reload(alpha, "snapshots = { daily = 30 }")
    old = min(wait_for(lambda: steps.holders(alpha)))
    alpha.ctl_ok("demote", "r0")
    remove(alpha)
    assert old in reload(alpha, "snapshots = { daily = 2 }")


def test_a_removed_volume_is_not_added_with_a_limit_below_its_snapshots(served):
    alpha = served.alpha
    steps.write(alpha, (0, 2 * MIB))
    steps.create(alpha, "monday")
    steps.write(alpha, (0, 2 * MIB))
    alpha.ctl_ok("demote", "r0")
    remove(alpha)
    write_options(alpha, 'snapshot_size = "1MiB"')
    assert steps.code_of(alpha, Reload(), "") == "SNAPSHOTS_AT_STAKE"
    reload(alpha, 'snapshot_size = "3MiB"')
    assert "alpha" in steps.holders(alpha)["monday"]
