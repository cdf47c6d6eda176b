"""The commands for resyncs: pause, resume, rate limit and full comparison."""

from __future__ import annotations

import time
from dataclasses import replace

from repl.api.commands import JsonObject, ResyncFull, ResyncLimit, ResyncPause, ResyncResume
from repl.core import actions, queries
from repl.core.membership.full_resync import FullResyncMethod
from repl.core.model.throttle import RATE_BYTES_PER_S_MAX, ThrottleSettings
from repl.core.model.undo import UndoCause
from repl.core.model.verdict import Verdict, refused
from repl.messages.errors import Refused, UsageError
from repl.messages.wording.reasons import reason
from repl.node.worker.commands.call import Call, handles, require_granted, retry


@handles(ResyncPause)
async def pause(call: Call, command: ResyncPause) -> JsonObject:
    settings = call.volume.query(queries.throttle_settings)
    if not settings.paused:  # a second pause keeps the caller and the time of the first
        settings = replace(settings, paused=True, by=command.by, since_s=int(time.time()))
    return await _set_throttle(call, settings)


@handles(ResyncResume)
async def resume(call: Call, command: ResyncResume) -> JsonObject:
    await call.ask(actions.RetryFetches())
    settings = call.volume.query(queries.throttle_settings)
    result = await _set_throttle(call, replace(settings, paused=False, by=command.by, since_s=0))
    if not settings.paused and call.served.status()["snapshots"]["lacking_here"]:
        result["reason"] = f"{call.here} tries again to fetch the snapshots that it lacks."
    return result


@handles(ResyncLimit)
async def limit(call: Call, command: ResyncLimit) -> JsonObject:
    settings, rate = call.volume.query(queries.throttle_settings), command.rate_bytes_per_s
    if not 0 <= rate <= RATE_BYTES_PER_S_MAX:
        raise UsageError(
            f"{rate} bytes/s cannot be a rate limit.",
            f"it must be 0 (none) to {RATE_BYTES_PER_S_MAX}",
            f"replctl resync {call.served.name} limit RATE",
        )
    by = settings.by if settings.paused else command.by
    return await _set_throttle(call, replace(settings, rate_bytes_per_s=rate, by=by))


async def _set_throttle(call: Call, settings: ThrottleSettings) -> JsonObject:
    verdict = await call.ask(actions.SetThrottle(settings))
    return require_granted(f"Cannot throttle the resyncs of {call.here}", verdict)


@handles(ResyncFull)
async def compare(call: Call, command: ResyncFull) -> JsonObject:
    served, volume, source = call.served, call.volume, command.source
    what = f"Cannot start a full resync of {call.here}"
    if source == served.node:
        raise Refused(
            f"{what} with itself.",
            f"--from names the node whose replica is kept, and {source} is this one",
            "run it on the node whose replica is to be compared and fixed",
            code="RESYNC_SOURCE",
        )

    async def judge() -> FullResyncMethod | Verdict:
        found = volume.query(queries.judge_full_resync, source)
        # A reset hands the snapshots to a new core, so no job of this one may be changing them.
        if found is FullResyncMethod.RESET and volume.snapshots.is_area_changing:
            return refused("VOLUME_BUSY", reason("changing"))
        return found

    method = await retry(judge)
    if isinstance(method, Verdict):
        return require_granted(f"{what} with {source}'s", method)
    if method is FullResyncMethod.RESET:
        text = f"the replica on {served.node} is reset, and gets a full resync from {source}"
        served.emit("FULL_COMPARISON_ORDERED", text, peer=source, by=command.by)
        former = None if volume.snapshots.is_area_stuck else volume.record
        served.reopen(discard=True, in_contact=True, former=former)
        served.require_open().command(actions.KeepVersion(UndoCause.FULL_RESYNC))
        return {"reason": text}
    # Drop the page cache of the backing. Cached blocks would hide damage on the disk.
    call.data_path.forget_cached()
    return require_granted(what, await call.ask(actions.StartFullResync(source, command.by)))
