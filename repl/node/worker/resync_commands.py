"""Operator commands for resyncs: pause, resume, rate limit and full comparison.

These functions pass a command to the core and return its verdict. The core decides what is
throttled and whether a comparison is safe.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from repl.core import actions, queries
from repl.core.membership.full_resync import FullResyncMethod
from repl.core.model.throttle import RATE_BYTES_PER_S_MAX, ThrottleSettings
from repl.core.model.verdict import Verdict, granted
from repl.node.worker.commands import (
    Answer,
    Args,
    ask,
    ask_with_retries,
    giver,
    here,
    require_granted,
)
from repl.node.worker.datapath.loop import DataPath
from repl.vocabulary.errors import Refused, UsageError


def throttle_settings_of(volume: Mapping[str, Any]) -> ThrottleSettings:
    """Return the resync throttle settings: an operator's if any, otherwise the configured ones."""
    ordered = volume.get("resync_order")
    if ordered is None:
        return ThrottleSettings(rate_bytes_per_s=volume.get("resync_rate_bytes_max", 0))
    rate, since_s = ordered["rate_limit_bytes_per_s"], ordered["since_s"] or 0
    return ThrottleSettings(ordered["paused"], rate, ordered["by"], since_s)


async def pause(data_path: DataPath, args: Args) -> Verdict:
    """Pause the volume's resyncs. If they are already paused, keep the recorded caller and time."""
    volume = data_path.volume
    throttle_settings = volume.query(queries.throttle_settings)
    if not throttle_settings.paused:
        throttle_settings = ThrottleSettings(
            True, throttle_settings.rate_bytes_per_s, giver(args), int(time.time())
        )
    return await _set_throttle(data_path, throttle_settings)


async def resume(data_path: DataPath, args: Args) -> Verdict:
    """Resume the volume's resyncs."""
    throttle_settings = data_path.volume.query(queries.throttle_settings)
    return await _set_throttle(
        data_path, replace(throttle_settings, paused=False, by=giver(args), since_s=0)
    )


async def limit(data_path: DataPath, args: Args) -> Verdict:
    """Limit the resync rate to the argument `rate_bytes_per_s`; 0 means no limit."""
    volume, rate = data_path.volume, int(args.get("rate_bytes_per_s") or 0)
    if not 0 <= rate <= RATE_BYTES_PER_S_MAX:
        raise UsageError(
            f"{rate} bytes/s cannot be a rate limit.",
            f"it must be 0 (none) to {RATE_BYTES_PER_S_MAX}",
            f"replctl resync {volume.name} limit 100MB/s",
        )
    throttle_settings = volume.query(queries.throttle_settings)
    by = throttle_settings.by if throttle_settings.paused else giver(args)
    return await _set_throttle(data_path, replace(throttle_settings, rate_bytes_per_s=rate, by=by))


async def compare(data_path: DataPath, args: Args) -> FullResyncMethod | Verdict:
    """Start a full comparison of the local replica with the one on the node `source`.

    Returns `FullResyncMethod.RESET` if the caller must first reopen the replica as a new one.
    """
    volume, source = data_path.volume, str(args.get("source") or "")
    what = f"Cannot start a full resync of {here(data_path)}"
    if source == volume.node:
        raise Refused(
            f"{what} with itself.",
            f"--from names the node whose replica is kept, and {source} is this one",
            "run it on the node whose replica is to be compared and fixed",
            code="RESYNC_SOURCE",
        )

    def look(answer: Answer) -> None:
        found = volume.query(queries.judge_full_resync, source)
        answer(granted(found.name) if isinstance(found, FullResyncMethod) else found)

    verdict = require_granted(f"{what} with {source}'s", await ask_with_retries(look))
    if verdict.reason == FullResyncMethod.RESET.name:
        return FullResyncMethod.RESET

    # Drop the page cache of the backing. Cached blocks would hide damage on the disk.
    data_path.forget_cached()
    command = actions.StartFullResync(source, giver(args))
    return require_granted(what, await ask(lambda answer: data_path.command(command, answer)))


async def hand_over_to_peer(data_path: DataPath, by: str) -> None:
    """Make sure that an in-sync peer no longer needs the local replica, before discarding it.

    Raises `Refused` if the peer does not prove that it has every write on stable storage.
    """
    volume = data_path.volume
    peer = volume.query(queries.handover_peer)
    if not peer:
        return

    command = actions.StartFullResync(peer, by)
    verdict = await ask_with_retries(lambda answer: data_path.command(command, answer))
    if not verdict.ok:
        verdict = replace(verdict, next_step=f"replctl wait {volume.name} --for in-sync")
    require_granted(f"Cannot discard the replica of {here(data_path)}", verdict)


RESYNC_COMMANDS: Final[Mapping[str, Callable[[DataPath, Args], Awaitable[Verdict]]]] = {
    "resync-pause": pause,
    "resync-resume": resume,
    "resync-limit": limit,
}


async def _set_throttle(data_path: DataPath, throttle_settings: ThrottleSettings) -> Verdict:
    command = actions.SetThrottle(throttle_settings)
    verdict = await ask(lambda answer: data_path.command(command, answer))
    return require_granted(f"Cannot throttle the resyncs of {here(data_path)}", verdict)
