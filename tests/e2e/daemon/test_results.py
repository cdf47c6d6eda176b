"""The results of a real daemon have the fields that their commands declare."""

from __future__ import annotations

import pytest

from repl.api.client import Client
from repl.api.commands import COMMANDS
from tests.support.pair import Pair

#: Each can be granted on a primary that is in sync, in this order.
GRANTED = {
    "promote": {},
    "metadata-dump": {},
    "splitbrain": {},
    "undo": {},
    "resync-pause": {},
    "resync-resume": {},
    "resync-limit": {"rate_bytes_per_s": 1 << 30},
    "verify-start": {},
    "verify-stop": {},
    "verify-show": {},
    "lost": {},
    "switch": {"to": "alpha"},
    "config reload": {},
    "grow": {"size_bytes": 65 << 20},
    "disconnect": {},
    "connect": {},
    "demote": {"drop_clients": True},
    "stop": {},
    "start": {},
}


@pytest.mark.slow
def test_results_have_the_declared_fields(pair: Pair) -> None:
    pair.start_in_sync()
    client = Client(str(pair.alpha.control))
    for verb, arguments in GRANTED.items():
        result = client.run(COMMANDS[verb](**arguments), "r0")
        assert sorted(result) == sorted(COMMANDS[verb].result), verb
