"""Which node gets a command about a volume that this node lacks."""

from types import SimpleNamespace

import pytest

from repl.api.commands import Acquire
from repl.messages.errors import Refused, TimedOut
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


def relay_of_reused_name(former_ids=("deleted",), **entry_ids):
    """Return a relay to nodes that run these entries. A node without one is silent."""

    async def volume(node, name):
        if node not in entry_ids:
            raise TimedOut(f"{node} is silent.", "it was told to", "wait", code="NODE_SILENT")
        return {"name": name, "entry_id": entry_ids[node]}

    async def status(node):
        return {"node": node, "volumes": [await volume(node, "r0")]}

    async def run(node, *_arguments):
        return {"node": node}

    remote = SimpleNamespace(run=run, volume=volume, status=status)
    return Relay(remote, "r0", ["alpha", "beta"], former_ids)


@pytest.mark.parametrize("alpha", [{"alpha": "deleted"}, {}])
@in_loop
async def test_a_command_goes_only_to_a_node_that_shows_the_present_volume(alpha):
    relay = relay_of_reused_name(beta="present", **alpha)
    assert await relay.run(Acquire(node="gamma"), None) == {"node": "beta"}


@pytest.mark.parametrize("query", [Relay.volume, Relay.status])
@in_loop
async def test_a_former_volume_does_not_answer_for_the_present_one(query):
    with pytest.raises(Refused, match="No node that has r0 answers"):
        await query(relay_of_reused_name(beta="deleted"))


@in_loop
async def test_a_command_for_an_erased_volume_goes_to_no_node_that_has_its_successor():
    relay = relay_of_reused_name(former_ids=(), alpha="present", beta="present")
    with pytest.raises(Refused) as refusal:
        await relay.run(Acquire(node="gamma", meant="r0 entry_id erased"), None)
    assert "r0 was deleted or renamed meanwhile" in refusal.value.why


@in_loop
async def test_a_command_for_the_present_volume_goes_to_its_first_node():
    relay = relay_of_reused_name(former_ids=(), alpha="present", beta="present")
    command = Acquire(node="gamma", meant="r0 entry_id present")
    assert await relay.run(command, None) == {"node": "alpha"}
