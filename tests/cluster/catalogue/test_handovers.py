"""Where the catalogue would leave a primary that has switched unasked."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model.entries import Creation, NodeState
from repl.cluster.catalogue.placement import handovers
from tests.cluster.catalogue.three import Cluster


@pytest.mark.parametrize(("state", "stays"), [(NodeState.ACTIVE, True), (NodeState.DRAINED, False)])
def test_the_role_would_not_stay_on_a_drained_node(state, stays):
    cluster = Cluster().create("ab")
    cluster.write(replace(cluster.catalogue.nodes["b"], state=state))
    assert handovers.would_stay(cluster.view, cluster.volume, "b") == stays


def test_the_role_is_not_settled_during_a_creation():
    cluster = Cluster().create("ab")
    assert not handovers.would_stay(cluster.view, replace(cluster.volume, creation=Creation()), "b")
