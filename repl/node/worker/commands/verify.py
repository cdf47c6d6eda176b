"""The commands to verify and repair. Each returns the volume's `verify` object, in full."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Final

from repl.api.commands import (
    JsonObject,
    VerifyRepair,
    VerifyRun,
    VerifyShow,
    VerifyStart,
    VerifyStop,
)
from repl.api.declaration import arguments_of
from repl.core import actions, queries
from repl.core.model.throttle import RATE_BYTES_PER_S_MAX
from repl.core.model.verify_jobs import VerifyOrder
from repl.messages.errors import UsageError
from repl.messages.steps import Step
from repl.node.worker.commands.call import Call, handles, require_granted, retry

#: The largest offset, length, rate and duration.
NUMBER_MAX: Final = RATE_BYTES_PER_S_MAX
STORE_STEP_S: Final = 0.01


@handles(VerifyStart)
async def start(call: Call, command: VerifyStart) -> JsonObject:
    order = VerifyOrder(
        older_than_s=command.older_than_s,
        resumes=command.resume,
        heals=command.heal,
        needs_digests=not command.without_digests,
    )
    return await _begin(call, command, order)


@handles(VerifyRepair)
async def repair(call: Call, command: VerifyRepair) -> JsonObject:
    if not command.source:
        raise UsageError(
            "A repair needs a source.",
            "it is the node whose replica is kept",
            Step(
                "find out which node is right, then overwrite the differences",
                f"replctl verify {call.served.name} --repair --from NODE",
                loses="what the other node has there",
            ),
        )
    return await _begin(call, command, VerifyOrder(source=command.source, is_trial=command.dry_run))


async def _begin(call: Call, command: VerifyRun, order: VerifyOrder) -> JsonObject:
    """Complete the order with the shared arguments, and return when its run has begun."""
    what = f"Cannot {'repair' if order.source else 'verify'} {call.volume.name}"
    shared = {key: getattr(command, key) for key in arguments_of(VerifyRun)}
    settings = call.served.settings
    if shared.pop("alone") or (settings.peer is None and settings.volume.digests):
        order = replace(order, is_alone=True, heals=False)
    for key, number in (shared | {"older_than_s": order.older_than_s}).items():
        if not 0 <= number <= NUMBER_MAX:
            why = f"it must be 0 (not given) to {NUMBER_MAX}"
            raise UsageError(f"{key} cannot be {number}.", why, "replctl verify --help")
    action = actions.StartVerify(replace(order, by=command.by, **shared))
    result = require_granted(what, await retry(lambda: call.ask(action), call.is_wanted))
    return await show(call, command) | result


@handles(VerifyStop)
async def stop(call: Call, command: VerifyStop) -> JsonObject:
    verdict = await call.ask(actions.StopVerify(command.by))
    return await show(call, command) | {"reason": verdict.reason}


@handles(VerifyShow)
async def show(call: Call, _command: VerifyShow) -> JsonObject:
    """Return the results, once this node has stored them."""
    while call.data_path.verify_host.is_storing:
        await asyncio.sleep(STORE_STEP_S)
    return {"verify": call.volume.query(queries.verify_results)}
