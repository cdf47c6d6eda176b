"""The commands that acquire and release a volume, and admit its holder's device."""

from __future__ import annotations

import re

from repl.api.commands import Acquire, Admit, Fence, JsonObject, Mark, Release
from repl.api.status import is_holder_client
from repl.core import actions
from repl.core.model.holder import Hold
from repl.core.model.verdict import Verdict, granted, refused
from repl.messages.errors import UsageError
from repl.messages.wording.reasons import reason
from repl.node.worker import tickets
from repl.node.worker.commands.call import Call, handles, require_granted, retry


@handles(Acquire)
async def acquire(call: Call, command: Acquire) -> JsonObject:
    volume, served = call.volume, call.served
    result: JsonObject = {}

    async def attempt() -> Verdict:
        # No client can connect between this list and the start of the change.
        names = [name for name in served.client_names() if not is_holder_client(name)]
        if served.forwarding is not None and served.forwarding.backend.gateway.peer_clients:
            names.append("clients of the other node")
        action = actions.Acquire(
            command.node, command.force, command.stale, tuple(names[:8]), command.beside
        )
        verdict = await call.ask(action)
        if not verdict.ok:
            return verdict
        hold = volume.stored_record.holds.of(command.node)
        if hold is None:
            return refused("VOLUME_BUSY", reason("changing"))
        result.update(number=hold.number, ticket=tickets.issue(volume, command.node))
        return verdict

    what = f"Cannot attach {served.name} on {command.node}"
    require_granted(what, await retry(attempt, call.is_wanted))
    return result


@handles(Release)
async def release(call: Call, command: Release) -> JsonObject:
    action = actions.Release(command.node, command.number)

    async def attempt() -> Verdict:
        volume_id = f"{call.volume.stored_record.volume_id:016x}"
        if call.volume.is_primary and command.volume_id not in ("", volume_id):
            return granted()  # the hold was on an earlier volume of this name
        return await call.ask(action)

    verdict = await retry(attempt, call.is_wanted)
    require_granted(f"Cannot release {call.served.name} from {command.node}", verdict)
    return {}


@handles(Fence)
async def fence(call: Call, command: Fence) -> JsonObject:
    name = call.served.name
    if not (command.node and re.fullmatch("[0-9a-f]{16}", command.volume_id)):
        why = "a fence needs a node, and the 16 digits of the volume's id"
        raise UsageError(f"Cannot fence {name}.", why, f"replctl --json status {name}")
    action = actions.Fence(int(command.volume_id, 16), Hold(command.node, command.number))
    verdict = await retry(lambda: call.ask(action), call.is_wanted)
    require_granted(f"Cannot fence {command.node} off {name}", verdict)
    return {}


@handles(Mark)
async def mark(call: Call, _command: Mark) -> JsonObject:
    verdict = await retry(lambda: call.ask(actions.Mark()), call.is_wanted)
    require_granted(f"Cannot prepare {call.served.name} for its services", verdict)
    return {}


@handles(Admit)
async def admit(call: Call, command: Admit) -> JsonObject:
    volume = call.volume
    verdict = tickets.judge(volume, command.node, command.ticket)
    if verdict.code == "VOLUME_BUSY" and volume.is_resting:
        call.data_path.run_turn(volume.rest.wake)  # the device asks again, and that needs a lease
    require_granted(f"{call.here} does not serve {command.node}", verdict)
    return {"size_bytes": volume.served_bytes, "ticket": tickets.issue(volume, command.node)}
