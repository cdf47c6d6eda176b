"""What a switch among three replicas refuses before it changes anything."""

import asyncio
from types import SimpleNamespace

import pytest

from repl.api.status import read_volume
from repl.core.model.fitness import DISK_FULL, DISK_STUCK
from repl.messages.errors import Refused
from repl.node.supervisor.services.switch import Switch
from tests.api import three


@pytest.mark.parametrize("code", [DISK_STUCK, DISK_FULL])
def test_a_primary_with_an_unfit_disk_tries_no_exchange(code):
    status = read_volume(three.primary())
    status["export"]["primary"] = "alpha"
    status["fitness"] = {"ailments": [{"node": "alpha", "code": code, "why": "", "next": ""}]}
    commands = []

    async def await_volume():
        return status

    site = SimpleNamespace(volume="db", node="alpha", emit=None)
    worker = SimpleNamespace(await_volume=await_volume, run=commands.append)
    switch = Switch(site, "beta", worker, SimpleNamespace(holds=set()), None)
    with pytest.raises(Refused) as refusal:
        asyncio.run(switch.run("gamma", False, "an operator"))
    assert refusal.value.next_step == "replctl switch db --to beta"
    assert commands == []


def test_a_secondary_that_knows_of_a_promoted_third_replica_refuses_a_switch():
    status = read_volume(three.secondary())
    status["promotable"] = {"ok": False, "reason": "replaced", "next": "", "code": "SPLIT_BRAIN"}

    async def await_volume():
        return status

    site = SimpleNamespace(volume="db", node="beta", emit=None)
    worker = SimpleNamespace(await_volume=await_volume)
    switch = Switch(site, "alpha", worker, SimpleNamespace(holds=set()), None)
    with pytest.raises(Refused) as refusal:
        asyncio.run(switch.check())
    assert refusal.value.code == "SPLIT_BRAIN"
