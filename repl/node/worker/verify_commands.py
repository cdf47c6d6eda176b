"""Operator commands to verify and repair. Each returns the volume's `verify` object, in full."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from repl.core import actions, queries
from repl.core.model.throttle import RATE_BYTES_PER_S_MAX
from repl.core.verify.orders import Order
from repl.node.worker.commands import (
    Args,
    ask,
    ask_with_retries,
    giver,
    require_granted,
    wanted,
)
from repl.node.worker.datapath.loop import DataPath
from repl.vocabulary.errors import UsageError

#: The largest offset, length, rate and duration.
NUMBER_MAX: Final = RATE_BYTES_PER_S_MAX
STORE_STEP_S: Final = 0.01


async def start(data_path: DataPath, args: Args) -> dict[str, Any]:
    """Begin or continue a verify. The command ends when the run has begun."""
    return await _order(data_path, args, "")


async def repair(data_path: DataPath, args: Args) -> dict[str, Any]:
    """Begin to overwrite the blocks that differ with those of the node `source`."""
    if not args.get("source"):
        raise UsageError(
            "A repair needs a source.",
            "it is the node whose replica is kept",
            "find out which node is right, then overwrite the differences on the other:  "
            f"replctl verify {data_path.volume.name} --repair --from NODE",
        )
    return await _order(data_path, args, str(args["source"]))


async def _order(data_path: DataPath, args: Args, source: str) -> dict[str, Any]:
    volume = data_path.volume
    order = Order(
        source=source,
        offset=_number(args, "offset"),
        length=_number(args, "length"),
        rate_bytes_per_s=_number(args, "rate_bytes_per_s"),
        duration_s=_number(args, "duration_s"),
        older_than_s=_number(args, "older_than_s"),
        resumes=bool(args.get("resume")),
        is_trial=bool(args.get("dry_run")),
        by=giver(args),
    )
    verdict = await ask_with_retries(
        lambda answer: data_path.command(actions.StartVerify(order), answer),
        is_current=wanted(args),
    )
    require_granted(f"Cannot {'repair' if source else 'verify'} {volume.name}", verdict)
    return await show(data_path, args) | {"reason": verdict.reason}


def _number(args: Args, key: str) -> int:
    number = int(args.get(key) or 0)
    if not 0 <= number <= NUMBER_MAX:
        why = f"it must be 0 (not given) to {NUMBER_MAX}"
        raise UsageError(f"{key} cannot be {number}.", why, "replctl verify --help")
    return number


async def stop(data_path: DataPath, args: Args) -> dict[str, Any]:
    """Stop the verify or repair that is running."""
    verdict = await ask(lambda answer: data_path.command(actions.StopVerify(giver(args)), answer))
    return await show(data_path, args) | {"reason": verdict.reason}


async def show(data_path: DataPath, _args: Args) -> dict[str, Any]:
    """Return the findings, once this node has stored them."""
    while data_path.verify_host.is_storing:
        await asyncio.sleep(STORE_STEP_S)
    return {"verify": data_path.volume.query(queries.findings)}


VERIFY_COMMANDS: Final[Mapping[str, Callable[[DataPath, Args], Awaitable[dict[str, Any]]]]] = {
    "verify-start": start,
    "verify-repair": repair,
    "verify-stop": stop,
    "verify-show": show,
}
