"""A reload that lowers `keep_deleted` names the copies that it costs, and erases none at once."""

import pytest

from tests.e2e.cluster.test_commands import start
from tests.e2e.cluster.test_wastebasket import create, delete
from tests.support.daemon import wait_for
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
