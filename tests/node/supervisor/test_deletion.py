"""A deletion that fails after it has stopped the services on another node."""

import contextlib
from types import SimpleNamespace

import pytest

from repl.api.commands import ServicesStart
from repl.cluster.catalogue.model.entries import MountedVolume, VolumeEntry
from repl.messages.errors import Refused
from repl.node.supervisor.commands import deletion
from tests.node.supervisor.services.stage import in_loop


@pytest.mark.parametrize("mounted", [(), (MountedVolume("wal", 2),)])
@in_loop
async def test_only_an_operator_starts_the_services_of_a_group_again(mounted):
    sent = []

    async def run(_node, command, *_more):
        sent.append(type(command))

    participant = SimpleNamespace(inquiry=SimpleNamespace(run=run))
    entry = VolumeEntry(1, "db", 0, (), settings={"start": ["mount:/srv/db"]}, mounted=mounted)
    with contextlib.suppress(Refused):
        async with deletion._vacated_on(participant, entry, "beta"):
            raise Refused("db is not deleted.", "etcd does not answer")
    assert (ServicesStart in sent) == (not mounted)
