"""The calls between two supervisors, of which one runs release 0.3."""

import pytest

from repl.api.commands import SnapshotCreate, SnapshotRollback, Switch
from tests.e2e.snapshots import steps
from tests.e2e.snapshots.test_backups import backup
from tests.e2e.snapshots.test_scheduled_backups import (
    RARELY,
    configure,
    ids,
    is_done,
    new_store,
    schedule,
    shown,
)
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.pair import Pair
from tests.support.released import RELEASE_0_3, released_tree


@pytest.mark.slow
@pytest.mark.parametrize("old", ["alpha", "beta"])
def test_either_release_passes_backups_snapshots_and_switches_to_the_other(old):
    with Pair.make((VolumeSpec("r0", steps.SIZE_BYTES),)) as pair:
        getattr(pair, old).root = released_tree(RELEASE_0_3)
        pair.start_in_sync(primary=pair.alpha)
        steps.write(pair.alpha, (0, MIB))
        store = new_store(pair)
        for node in pair.nodes:
            configure(node)
        backup(pair.alpha, "create", "r0", "far")
        assert pair.beta.events("BACKUP_PUBLISHED")
        schedule(pair, RARELY)
        for node in pair.nodes:
            assert shown(node, is_done)["last_id"] in ids(store)

        assert steps.run(pair.beta, SnapshotCreate(name="before"))["volumes"] == ["r0"]
        steps.write(pair.alpha, (0, MIB))
        wait_for(lambda: steps.run(pair.beta, SnapshotRollback(name="before"))["done"])
        pair.wait_in_sync()
        assert steps.run(pair.beta, Switch())["primary"] == "beta"
        pair.assert_copies_equal()
        for node in pair.nodes:
            assert not node.events("BACKUP_TAKEN_OVER") and "Traceback" not in node.log_text()
