"""A client's wait for the effect of a request."""

from unittest import mock

import pytest

from repl.api import orders
from repl.api.cluster_commands import ClusterUndelete
from repl.messages.errors import NoSuchThing

LAG = {"node": "a", "why": "", "is_stuck": False, "percent": None}


def undelete(*ids):
    """Wait for an undelete, whose replies describe the volumes with these ids. The last is done."""
    replies = [{"entry": {"id": each}, "done": False, "waiting": [LAG]} for each in ids]
    replies[-1]["done"] = True
    client = mock.Mock(**{"run.side_effect": replies})
    return orders.order(client, ClusterUndelete, "db", None, False, mock.Mock(), name="db")


def test_a_wait_ends_with_the_volume_that_it_began_with():
    assert undelete("1", "1")["done"]


def test_a_namesake_does_not_end_a_wait():
    with pytest.raises(NoSuchThing):
        undelete("1", "2")
