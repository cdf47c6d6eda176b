"""A switch whose reply is lost warns of lost writes unless the primary has said that it synced."""

import asyncio
from types import SimpleNamespace

import pytest

from repl.api.status import read_volume
from repl.messages.errors import TimedOut
from repl.node.supervisor.services.switch import Switch, TakeVolume
from tests.api import three


def warnings_after(take):
    """Ask alpha for the volume. It never replies, and sends `take` unless that is None."""
    status = read_volume(three.secondary())
    status["export"]["primary"] = "alpha"

    async def answer(*_arguments):
        return status

    async def give(_command):
        status["serving"] = True
        if take is not None:
            await switch.peer_handlers()[TakeVolume](take)
        raise TimedOut("alpha did not answer")

    worker = SimpleNamespace(
        await_volume=answer,
        last_volume=lambda: status,
        run=answer,
        instructions=SimpleNamespace(set_switching=lambda _is_switching: None),
    )
    site = SimpleNamespace(volume="db", node="beta", emit=None)
    runner = SimpleNamespace(holds=set(), await_start=answer)
    switch = Switch(site, "alpha", worker, runner, SimpleNamespace(run=give))
    return asyncio.run(switch.run("beta", False, "an operator"))["warnings"]


def test_a_clean_switch_gives_no_warning():
    assert not warnings_after(TakeVolume(is_synced=True))


@pytest.mark.parametrize("take", [None, TakeVolume()], ids=["withdrawn", "cut off"])
def test_any_other_switch_warns(take):
    assert warnings_after(take)
