"""The commands that pause, resume or rate-limit a volume's resyncs."""

from __future__ import annotations

from repl.core.model.throttle import ThrottleSettings
from repl.core.model.verdict import granted, operator
from repl.core.state.volume_state import VolumeState
from repl.vocabulary.units import format_rate


def set_throttle(volume: VolumeState, number: int, throttle_settings: ThrottleSettings) -> None:
    """Apply an operator's new throttle settings and send them to the connected peers."""
    before, volume.throttle.own = volume.throttle.own, throttle_settings
    name, who = volume.name, operator(throttle_settings.by)
    if throttle_settings.paused != before.paused:
        code = "RESYNC_PAUSED" if throttle_settings.paused else "RESYNC_RESUMED"
        text = f"{who} {'paused' if throttle_settings.paused else 'resumed'} the resyncs of {name}"
        volume.emit(code, text, by=throttle_settings.by)
    elif throttle_settings.rate_bytes_per_s != before.rate_bytes_per_s:
        limit = (
            format_rate(throttle_settings.rate_bytes_per_s)
            if throttle_settings.rate_bytes_per_s
            else "no limit"
        )
        text = f"{who} set the rate limit of the resyncs of {name}: {limit}"
        volume.emit(
            "RESYNC_LIMITED",
            text,
            by=throttle_settings.by,
            rate_bytes_per_s=throttle_settings.rate_bytes_per_s,
        )
    else:
        text = "nothing changes: that was ordered before"
    volume.outbox.changed = True
    volume.send_status()
    volume.answer(number, granted(text + _stricter(volume)))


def _stricter(volume: VolumeState) -> str:
    """Describe the peers' settings that are stricter than ours, for the command's result."""
    own, text = volume.throttle.own, ""
    for peer in volume.peers.values():
        theirs = peer.their_throttle
        if theirs.paused and not own.paused:
            text += f"; {peer.name} still pauses them"
        limit = volume.throttle.limit(theirs)
        if limit != own.rate_bytes_per_s:
            text += f"; {peer.name} limits them to {format_rate(limit)}"
    return text
