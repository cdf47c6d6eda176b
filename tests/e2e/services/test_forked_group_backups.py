"""The schedule of a service one of whose volumes has gone back in time."""

import pytest

from tests.e2e.services.test_group_backups import ask, service  # noqa: F401
from tests.e2e.services.test_groups import DEADLINE_S
from tests.support.daemon import wait_for
from tests.support.listing import listed

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def test_no_set_is_made_until_an_operator_says_that_the_volumes_fit(service):  # noqa: F811
    alpha, beta, gamma = service.lab.nodes

    def count():
        return len(ask(beta, "backup", "list", "nas")["backups"])

    ask(beta, "backup", "create", "data", "nas")
    beta.ctl_ok("services", "stop", "data")
    backings = listed(beta, "wal")["backings"]
    for node in (alpha, gamma):
        node.kill()
    for node in (alpha, gamma):
        node.machine.call("rm", backings[node.name])
        node.start()
    service.lab.wait_listed()
    gamma.ctl_ok("backup", "restore", "nas", "wal@latest", "--volume", "wal", "--if-lost")
    beta.ctl_ok("set", "data", "backup.store=nas", "backup.every=3s")
    wait_for(lambda: count() > 2 or beta.volume("data")["backup"]["failure"], DEADLINE_S)
    assert count() == 2
    assert beta.volume("data")["backup"]["failure"]["code"] == "SERVICES_WAITING"
    beta.ctl_ok("services", "start", "data")
    wait_for(lambda: count() >= 4, DEADLINE_S, "the schedule goes on")
