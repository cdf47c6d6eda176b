"""The commands that pause, resume or rate-limit a volume's resyncs."""

from __future__ import annotations

from repl.core.model.throttle import Wish
from repl.core.model.verdict import granted, operator
from repl.core.state.volume_state import VolumeState


def set_throttle(volume: VolumeState, number: int, wish: Wish) -> None:
    """Apply an operator's new throttle settings and send them to the connected peers."""
    before, volume.pacing.own = volume.pacing.own, wish
    name, who = volume.name, operator(wish.by)
    if wish.paused != before.paused:
        code = "RESYNC_PAUSED" if wish.paused else "RESYNC_RESUMED"
        text = f"{who} {'paused' if wish.paused else 'resumed'} the copies of {name}"
        volume.tell(code, text, by=wish.by)
    elif wish.rate_bytes_per_s != before.rate_bytes_per_s:
        limit = f"{wish.rate_bytes_per_s} bytes/s" if wish.rate_bytes_per_s else "no limit"
        text = f"{who} set the rate limit of the copies of {name}: {limit}"
        volume.tell("RESYNC_LIMITED", text, by=wish.by, rate_bytes_per_s=wish.rate_bytes_per_s)
    else:
        text = "nothing changes: that was ordered before"
    volume.outbox.changed = True
    volume.send_status()
    volume.answer(number, granted(text + _stricter(volume)))


def _stricter(volume: VolumeState) -> str:
    """Describe the peers' settings that are stricter than ours, for the command's result."""
    own, said = volume.pacing.own, ""
    for peer in volume.peers.values():
        theirs = peer.their_wish
        if theirs.paused and not own.paused:
            said += f"; {peer.name} still pauses them"
        limit = volume.pacing.limit(theirs)
        if limit != own.rate_bytes_per_s:
            said += f"; {peer.name} limits them to {limit} bytes/s"
    return said
