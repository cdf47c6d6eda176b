"""An empty list of clients admits everyone, so a change that empties one is warned of."""

from dataclasses import replace

import pytest

from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.entries import VolumeEntry


@pytest.mark.parametrize(
    ("clients", "change", "warns"),
    [
        (["a"], "clients-=a", True),
        (["a", "b"], "clients-=a", False),
        ([], "clients-=a", False),
        (["a"], "clients=nobody", False),
    ],
)
def test_removing_the_last_client_warns_that_every_client_is_admitted(clients, change, warns):
    old = VolumeEntry(7, "r0", 1 << 20, (), {"clients": clients})
    new = replace(old, settings=keys.edited("r0", old.settings, [change]))
    assert any("admits every client" in each for each in keys.notes_on_access(old, new)) == warns
