"""`replctl move --cancel` succeeds only if the old replica stays."""

import pytest

from repl.api.cluster_commands import ClusterMove

OLD = {"alpha": "/srv/db.1.img", "beta": "/srv/db.2.img"}
NEW = {"alpha": "/srv/db.1.img", "gamma": "/srv/db.3.img"}


def listed(backings, move=None):
    fields = {"name": "db", "id": "1", "primary": "alpha", "nodes": list(backings)}
    return fields | {"backings": backings, "move": move}


@pytest.mark.parametrize(("backings", "exit_status"), [(OLD, 0), (NEW, 5)])
def test_a_cancellation_fails_if_the_new_replica_has_joined(daemon, replctl, backings, exit_status):
    moving = listed(OLD, {"leaving": "beta", "to": "gamma"})
    daemon.on("GET", "/v1/cluster", (200, {"volumes": [moving]}))
    result = {"done": True, "waiting": [], "changed": True, "entry": listed(backings), "notes": []}
    daemon.on(*ClusterMove.route.split(), (200, result))
    assert replctl("move", "db", "--cancel").exit_status == exit_status
