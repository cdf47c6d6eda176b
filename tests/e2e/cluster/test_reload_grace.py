"""A reload that lowers `keep_deleted` or a count of snapshots deletes nothing at once."""

import pytest

from tests.e2e.cluster.test_commands import start
from tests.e2e.cluster.test_wastebasket import create, delete
from tests.e2e.snapshots import steps
from tests.support.daemon import MIB, VolumeSpec, wait_for
from tests.support.listing import ctl, kept_by
from tests.support.nodes import Nodes

pytestmark = pytest.mark.slow


def test_a_lower_keep_deleted_spares_the_copies_that_are_there_also_after_a_restart():
    with Nodes.make(2) as nodes:
        alpha, _beta = start(nodes)
        create(alpha)
        delete(alpha, "db")
        (copy,) = wait_for(lambda: [it for it in kept_by(alpha) if it["node"] == "alpha"])
        create(alpha, "later")
        alpha.cluster = ("keep_deleted = 1",)
        alpha.write_config()
        for words in (["--dry-run"], []):
            assert copy["copy_id"] in " ".join(ctl(alpha, "config", "reload", *words)["notes"])
        alpha.stop()
        alpha.start()
        wait_for(lambda: not alpha.ctl("delete", "later", "--confirm=later").returncode)
        wait_for(lambda: alpha.events("KEPT_ERASED"), what="the later copy has expired")
        assert list(alpha.backings.glob("db.*"))


@pytest.mark.parametrize("primary", ["alpha", "gamma"])
def test_the_snapshots_that_a_weaker_schedule_spares_also_stay_after_an_import(primary):
    with Nodes.make(3) as nodes:
        alpha, beta, _gamma = start(nodes)

        def keep(count):
            options = (f"snapshots = {{ minutely = {count} }}",)
            nodes.share(alpha, beta, VolumeSpec("r0", 4 * MIB, options))
            for node in nodes:
                ctl(node, "config", "reload")

        keep(9)
        ctl(alpha, "wait", "r0", "--for", "in-sync")
        wait_for(lambda: len(steps.holders(alpha)) > 1, 120, "two snapshots")
        old = min(steps.holders(alpha))
        keep(1)
        wait_for(lambda: not alpha.ctl("import", "r0").returncode, what="the import")
        if primary == "gamma":
            ctl(alpha, "move", "r0", "--from=beta", "--to=gamma")
            ctl(alpha, "switch", "r0", "--to=gamma")
        # The schedule prunes after each snapshot, so only the second shows that it has.
        for period in ("hourly", "daily"):
            ctl(alpha, "set", "r0", f"snapshots.{period}=9", "--confirm=r0")
            wait_for(lambda period=period: period in " ".join(steps.holders(alpha)), what=period)
        assert old in steps.holders(alpha)
