"""The commands that pause, resume or rate-limit a volume's resyncs."""

from __future__ import annotations

from collections.abc import Iterator

from repl.core.model.throttle import ThrottleSettings
from repl.core.model.verdict import granted
from repl.core.state.volume_state import VolumeState
from repl.messages.wording.reasons import Reason, reason


def set_throttle(volume: VolumeState, number: int, settings: ThrottleSettings) -> None:
    """Apply an operator's new throttle settings and send them to the connected peers."""
    before, volume.throttle.own = volume.throttle.own, settings
    by, limit = settings.by, settings.rate_bytes_per_s
    told = reason("throttle-unchanged")
    if settings.paused != before.paused:
        told = volume.reason("RESYNC_PAUSED" if settings.paused else "RESYNC_RESUMED", by=by)
        volume.emit(told.name, told, by=by)
    elif limit != before.rate_bytes_per_s:
        told = volume.reason("limit-set" if limit else "limit-lifted", by=by, limit=limit)
        volume.emit("RESYNC_LIMITED", told, by=by, rate_bytes_per_s=limit)
    volume.outbox.changed = True
    volume.send_status()
    volume.answer(number, granted(reason("clauses", parts=[told, *_stricter(volume)])))


def _stricter(volume: VolumeState) -> Iterator[Reason]:
    """Yield the peers' settings that are stricter than ours, for the command's result."""
    own = volume.throttle.own
    for peer in volume.peers.values():
        theirs = peer.status.throttle
        if theirs.paused and not own.paused:
            yield peer.reason("peer-pauses")
        if (limit := volume.throttle.limit(theirs)) != own.rate_bytes_per_s:
            yield peer.reason("peer-limits", limit=limit)
