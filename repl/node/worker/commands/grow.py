"""The commands that grow a volume. A grow goes on if its caller leaves."""

from __future__ import annotations

from repl.api.commands import Grow, GrowStop, JsonObject
from repl.config import kinds
from repl.core import actions
from repl.core.model.growth import GrowOrder
from repl.messages.errors import UsageError
from repl.node.worker.commands.call import Call, handles, require_granted


@handles(Grow)
async def grow(call: Call, command: Grow) -> JsonObject:
    volume, size_bytes = call.volume, command.size_bytes
    what = f"Cannot grow {volume.name} to {size_bytes} bytes"
    try:
        why = kinds.volume_size(size_bytes)[1] and f"is no multiple of {kinds.BLOCK_BYTES}"
    except ValueError as problem:
        why = str(problem)
    if why:
        raise UsageError(f"{what}.", f"the size {why}", "replctl volume grow --help")
    nodes = frozenset(filter(None, command.overwrite.split(",")))
    order = GrowOrder(size_bytes, nodes, command.strict)
    verdict = await call.follow(call.begin(order, actions.Grow(order)))
    if verdict is None:
        return {"done": False, "size_bytes": volume.served_bytes, "reason": ""}
    if volume.size_bytes == size_bytes:
        what = f"Growing {volume.name} to {size_bytes} bytes is not finished"
    return {"done": True, "size_bytes": volume.served_bytes} | require_granted(what, verdict)


@handles(GrowStop)
async def stop(call: Call, _command: GrowStop) -> JsonObject:
    verdict = await call.ask(actions.StopGrow())
    return require_granted(f"Cannot stop a grow of {call.served.name}", verdict)
