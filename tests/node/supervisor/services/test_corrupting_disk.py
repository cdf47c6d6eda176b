"""Which attempts to switch away from a corrupting disk are repeated."""

import asyncio
from types import SimpleNamespace

import pytest

from repl.messages.errors import Refused, ReplError
from repl.node.supervisor.services import corrupting_disk
from repl.node.supervisor.services.corrupting_disk import CorruptingDisk

DUE = {"fitness": {"corrupting_nodes": ["alpha"], "leaves_disk": True}}
SOUND = {"fitness": {"corrupting_nodes": [], "leaves_disk": False}}
REFUSAL = Refused("Cannot switch.", "a client holds it", code="DEMOTE_CLIENTS")
FAILURE = ReplError("The switch failed.", "a service has failed", code="SWITCH_FAILED")


def disk_after(error, on_due=lambda: None):
    async def give(drop_clients, _by):
        assert not drop_clients
        raise error

    return CorruptingDisk("alpha", SimpleNamespace(give=give), on_due)


def test_a_refused_switch_is_due_again_after_a_pause(monkeypatch):
    monkeypatch.setattr(corrupting_disk, "PAUSES_S", (0.0, 0.0))

    async def follow():
        has_paused = asyncio.Event()
        disk = disk_after(REFUSAL, has_paused.set)
        await disk.leave()
        assert not disk.is_due(DUE)
        await has_paused.wait()
        assert disk.is_due(DUE)

    asyncio.run(follow())


@pytest.mark.parametrize(("meanwhile", "is_due"), [(DUE, False), (SOUND, True)])
def test_a_failed_switch_is_repeated_only_for_a_new_finding(meanwhile, is_due):
    disk = disk_after(FAILURE)
    asyncio.run(disk.leave())
    disk.follow(meanwhile)
    assert disk.is_due(DUE) == is_due
