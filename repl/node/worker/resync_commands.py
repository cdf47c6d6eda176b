"""Operator commands for resyncs: pause, resume, rate limit and full comparison.

These functions pass a command to the core and return its verdict. The core decides what is
throttled and whether a comparison is safe.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Any, Final

from repl.core.cluster.full_resync import Ordered
from repl.core.model.throttle import RATE_BYTES_PER_S_MAX, Wish
from repl.core.model.verdict import Verdict, granted
from repl.errors import Refused, UsageError
from repl.node.worker.commands import Answer, Args, ask, giver, here, insist, settled
from repl.node.worker.datapath.loop import Engine


def wish_of(volume: Mapping[str, Any]) -> Wish:
    """Return the resync throttle settings: an operator's if any, otherwise the configured ones."""
    ordered = volume.get("resync_order")
    if ordered is None:
        return Wish(rate_bytes_per_s=volume.get("resync_rate_bytes_max", 0))
    rate, since_s = ordered["rate_limit_bytes_per_s"], ordered["since_s"] or 0
    return Wish(ordered["paused"], rate, ordered["by"], since_s)


async def pause(engine: Engine, args: Args) -> Verdict:
    """Pause the volume's resyncs. If they are already paused, keep the recorded caller and time."""
    volume = engine.volume
    wish = volume.throttle_settings
    if not wish.paused:
        wish = Wish(True, wish.rate_bytes_per_s, giver(args), volume.wall_clock_s)
    return await _order(engine, wish)


async def resume(engine: Engine, args: Args) -> Verdict:
    """Resume the volume's resyncs."""
    wish = engine.volume.throttle_settings
    return await _order(engine, replace(wish, paused=False, by=giver(args), since_s=0))


async def limit(engine: Engine, args: Args) -> Verdict:
    """Limit the resync rate to the argument `rate_bytes_per_s`; 0 means no limit."""
    volume, rate = engine.volume, int(args.get("rate_bytes_per_s") or 0)
    if not 0 <= rate <= RATE_BYTES_PER_S_MAX:
        raise UsageError(
            f"{rate} bytes/s cannot be a rate limit.",
            f"it must be 0 (none) to {RATE_BYTES_PER_S_MAX}",
            f"replctl resync {volume.name} limit 100MB/s",
        )
    wish = volume.throttle_settings
    by = wish.by if wish.paused else giver(args)
    return await _order(engine, replace(wish, rate_bytes_per_s=rate, by=by))


async def compare(engine: Engine, args: Args) -> Ordered | Verdict:
    """Start a full comparison of the local replica with the one on the node `source`.

    Returns `Ordered.BECOME_NEW` if the caller must first reopen the replica as a new one.
    """
    volume, source = engine.volume, str(args.get("source") or "")
    what = f"Cannot compare the whole copy of {here(engine)}"
    if source == volume.node:
        raise Refused(
            f"{what} with itself.",
            f"--from names the node whose copy is kept, and {source} is this one",
            "run it on the node whose copy is to be compared and mended",
            code="RESYNC_SOURCE",
        )

    def look(answer: Answer) -> None:
        found = volume.judge_full_resync(source)
        answer(granted(found.name) if isinstance(found, Ordered) else found)

    verdict = settled(f"{what} with {source}'s", await insist(look))
    if verdict.reason == Ordered.BECOME_NEW.name:
        return Ordered.BECOME_NEW

    def order(number: int) -> None:
        # Drop the page cache of the backing. Cached blocks would hide damage on the disk.
        engine.forget_cached()
        volume.start_full_resync(number, source, giver(args))

    return settled(what, await ask(lambda answer: engine.ask(order, answer)))


async def leave_to_peer(engine: Engine, by: str) -> None:
    """Make sure that an in-sync peer no longer needs the local replica, before discarding it.

    Raises `Refused` if the peer does not prove that it has every write on stable storage.
    """
    volume = engine.volume
    peer = volume.handover_peer()
    if not peer:
        return

    def order(number: int) -> None:
        volume.start_full_resync(number, peer, by)

    verdict = await insist(lambda answer: engine.ask(order, answer))
    if not verdict.ok:
        verdict = replace(verdict, next_step=f"replctl wait {volume.name} --for in-sync")
    settled(f"Cannot discard the copy of {here(engine)}", verdict)


COPY_ORDERS: Final[Mapping[str, Callable[[Engine, Args], Awaitable[Verdict]]]] = {
    "resync-pause": pause,
    "resync-resume": resume,
    "resync-limit": limit,
}


async def _order(engine: Engine, wish: Wish) -> Verdict:
    volume = engine.volume

    def order(number: int) -> None:
        volume.set_throttle(number, wish)

    verdict = await ask(lambda answer: engine.ask(order, answer))
    return settled(f"Cannot hold back the copies of {here(engine)}", verdict)
