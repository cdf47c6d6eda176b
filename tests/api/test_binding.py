"""Which volume a caller means, and when a node refuses its request."""

import pytest

from repl.api.binding import Binding, binding_of, require_meant
from repl.messages.errors import NoSuchThing


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        ({"entry_id": "e1", "volume_id": "a1"}, Binding("db", "entry_id", "e1")),
        ({"volume": {"entry_id": "", "volume_id": "a1"}}, Binding("db", "volume_id", "a1")),
        ({"volume": "db", "volume_id": "a1"}, Binding("db", "volume_id", "a1")),
        ({"volume": "db", "volume_id": "0" * 16}, None),
        ({"done": False}, None),
    ],
)
def test_a_reply_names_its_volume_by_the_most_lasting_id(reply, expected):
    assert binding_of("db", reply) == expected


@pytest.mark.parametrize("meant", ["db entry_id e1", "db volume_id a1", "log entry_id e2"])
def test_the_volume_that_is_meant_is_accepted(meant):
    require_meant(Binding.parse(meant), "db", entry_id="e1", volume_id="a1")


def test_a_blank_replica_is_accepted():
    require_meant(Binding.parse("db volume_id a1"), "db", entry_id="e1", volume_id="")


@pytest.mark.parametrize("meant", ["db entry_id e2", "db volume_id a2", "db"])
def test_another_volume_is_refused(meant):
    with pytest.raises(NoSuchThing):
        require_meant(Binding.parse(meant), "db", entry_id="e1", volume_id="a1")
