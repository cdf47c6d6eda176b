"""A deletion or a rename that fails after it has stopped the services."""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest import mock

import pytest

from repl.api.commands import ServicesStart
from repl.cluster.catalogue.model.entries import MountedVolume, VolumeEntry
from repl.messages.errors import Refused
from repl.node.supervisor.catalogue import removal
from repl.node.supervisor.commands import deletion
from repl.node.supervisor.workers.gate import ClientGate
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


def test_a_request_that_fails_admits_no_client_during_another_one():
    gate = ClientGate()
    worker = SimpleNamespace(gate=gate)
    services = SimpleNamespace(stopped_for_good=contextlib.nullcontext)
    volumes = mock.MagicMock(workers={"db": worker})
    volumes["db"].worker = worker
    volumes["db"].lifecycle.services = services

    async def fail():
        with contextlib.suppress(TimeoutError):
            async with removal.vacated(volumes, "db"):
                raise TimeoutError

    async def scenario():
        async with removal.vacated(volumes, "db"):
            other = asyncio.create_task(fail())
            await asyncio.sleep(0)
            is_closed = gate.is_closing
        await other
        return is_closed

    assert asyncio.run(scenario())
