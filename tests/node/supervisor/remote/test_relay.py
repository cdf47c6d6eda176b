"""Which node gets a command about a volume that this node lacks."""

from types import SimpleNamespace

import pytest

from repl.api.commands import Acquire
from repl.messages.errors import Refused
from repl.node.supervisor.remote.relay import Relay
from tests.node.supervisor.services.stage import in_loop


async def acquire(**refusals):
    """Ask alpha and then beta. Each refuses with its code in `refusals`, if it has one."""

    async def run(node, *_arguments):
        if node in refusals:
            raise Refused(f"{node} refuses.", "it was told to", "ask another", code=refusals[node])
        return {"node": node}

    relay = Relay(SimpleNamespace(run=run), "r0", ["alpha", "beta"])
    return await relay.run(Acquire(node="gamma"), None)


@in_loop
async def test_a_stopped_replica_is_passed_over():
    assert await acquire(alpha="VOLUME_STOPPED") == {"node": "beta"}


@pytest.mark.parametrize("code", ["VOLUME_STOPPED", "NODE_UNREACHABLE"])
@in_loop
async def test_a_stopped_replica_is_named_if_no_other_answers(code):
    with pytest.raises(Refused, match="alpha refuses"):
        await acquire(alpha="VOLUME_STOPPED", beta=code)
