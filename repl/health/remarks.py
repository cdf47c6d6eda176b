"""The remarks that follow a volume's `why`: absences, throttles, closed clients and permits.

Times are shown in local time. They come from a daemon and may have any value, so one that is out of
range is treated as unknown.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import NamedTuple

from repl.api import copies
from repl.api.schema import PeerStatus, VolumeStatus
from repl.api.status import is_connected, is_resuming
from repl.health.finding import Finding
from repl.messages import units

_KINDS = {
    "alone": "running without the peer",
    "peer-dead": "promoted without the peer",
    "data-lost": "promoted with a loss of data",
}


class Statement(NamedTuple):
    """A sentence or a next step, with its label."""

    label: str
    text: str
    #: If `text` tells a time: what happened, without the time, and when. For a step: all steps up
    #: to this one. Two volumes' statements are compared by `event`, if they have one.
    event: str = ""
    at_s: float = 0.0


def remarks(volume: VolumeStatus, finding: Finding, now_s: float | None) -> Iterator[Statement]:
    """Yield the remarks about a volume and its peers. `finding` is the volume's verdict."""
    if volume.get("is_creating") and volume["serving"]:
        what = "Its creation has not finished, so no client can use it"
        yield Statement("Note", f"{what}:  replctl list {volume['name']}")
    for peer in copies.links(volume):
        if not is_connected(peer):
            # Only a primary is connected to the third node, so there may have been no contact.
            if peer in volume["peers"] or peer.get("contact_lost_time_s") is not None:
                yield from _contact(peer, now_s)
        elif peer["resync"] is not None:
            yield from _away(peer, now_s)
        # The volume's `why` tells of a slow peer, unless something worse has happened.
        if (slow := describe_slow(peer)) and finding.cause not in ("peer-slow", "peer-behind"):
            yield Statement("Note", f"{slow}.")
    if copies.of_volume(volume) is copies.Copies.UNKNOWN:
        what = "This node cannot tell whether the other two replicas are in sync"
        yield Statement("Note", f"{what}:  replctl list {volume['name']}")
    yield from _throttling(volume, now_s)
    yield from _closed_clients(volume, now_s)
    if (disk := volume.get("disk_io")) and disk["fallback"]:
        yield Statement(
            "Note", f"Disk I/O: {disk['cache']}, {disk['engine']} ({disk['fallback']})."
        )
    if volume.get("waiting_clients") is None:
        yield from _no_primary(volume)


def permits(volume: VolumeStatus, now_s: float | None) -> Iterator[Statement]:
    """Yield the permits that still apply, newest first: their time, kind and source."""
    for permit in volume.get("permits", ()):
        when = moment(permit["at_s"], now_s) or "an unknown time"
        kind = _KINDS.get(permit["kind"], permit["kind"])
        what = f"{kind}: {permit['permit']}" if permit["permit"] else kind
        yield Statement("Since", f"{when}, {what}", what, permit["at_s"] or 0.0)


def describe_slow(peer: PeerStatus) -> str:
    """Describe a slow peer's outstanding request and its timeout; "" if it is not slow."""
    if (slow_s := peer.get("slow_s")) is None:
        return ""
    what = peer.get("slow_why") or "no reply"
    text = f"{peer['name']} is slow: {what} for {slow_s:.1f} s"
    if (limit_s := peer.get("dropped_after_s")) is None:
        return text
    return f"{text}; it is dropped after {limit_s:g} s"


def _closed_clients(volume: VolumeStatus, now_s: float | None) -> Iterator[Statement]:
    if not (forwarding := volume.get("forwarding")) or not (closed := forwarding["last_closed"]):
        return
    count, why = closed["clients"], closed["why"] or closed["reason"]
    who = "1 NBD client was" if count == 1 else f"{count} NBD clients were"
    at = f" at {when}" if (when := moment(closed["at_s"], now_s)) else ""
    yield Statement("Note", f"{who} closed{at}: {why.rstrip('.')}.")


def _contact(peer: PeerStatus, now_s: float | None) -> Iterator[Statement]:
    what = f"Contact with {peer['name']} was lost"
    lost_s, start_s = peer.get("contact_lost_time_s"), peer.get("contact_lost_before_s")
    if lost_s is not None and (lost := moment(lost_s, now_s)):
        yield Statement("Note", f"{what} at {lost}, {ago(lost_s, now_s)}.", what, lost_s)
    elif start_s is not None and (start := moment(start_s, now_s)):
        what += " at an unknown time before this node started"
        yield Statement("Note", f"{what} at {start}.", what, start_s)
    is_explained = peer.get("link_problem") or peer["connection_state"] == "refused"
    if (failure := peer.get("last_failure")) and not is_explained:
        yield Statement("Note", f"Last failure: {failure.rstrip('.')}.")


def _away(peer: PeerStatus, now_s: float | None) -> Iterator[Statement]:
    if (last := peer.get("last_away")) is None:
        return
    from_s, to_s = last["from_s"], last["to_s"]
    lost, back = moment(from_s, now_s), moment(to_s, now_s)
    if lost and back and 0 < from_s <= to_s:
        # The status does not tell which of the two nodes was away.
        what, away = f"The link to {peer['name']} was down", units.describe_duration(to_s - from_s)
        yield Statement("Note", f"{what} for {away}, from {lost} to {back}.", what, from_s)


def _no_primary(volume: VolumeStatus) -> Iterator[Statement]:
    """Point out a healthy pair without a primary, although no client waits for it."""
    name, roles = volume["name"], {volume["role"], *(peer["role"] for peer in volume["peers"])}
    # A disconnected peer may be primary. The `Next` line gives the advice for that case.
    is_idle = roles == {"secondary"} and all(map(is_connected, volume["peers"]))
    if is_idle and volume["promotable"]["ok"] and not is_resuming(volume):
        promote = f"To serve it here:  replctl promote {name}"
        yield Statement("Note", f"No node is primary of {name}. {promote}")


def _throttling(volume: VolumeStatus, now_s: float | None) -> Iterator[Statement]:
    if (throttle := volume.get("resync_order")) is None:
        return
    name, limit = volume["name"], throttle["rate_limit_bytes_per_s"]
    if throttle["paused"]:
        by = f" by {throttle['by']}" if throttle["by"] else ""
        at = f" at {since}" if (since := moment(throttle["since_s"], now_s)) else ""
        what, until = f"Resyncs of {name} are paused here{by}", f"replctl resync {name} resume"
        yield Statement("Note", f"{what}{at}, until:  {until}", what, throttle["since_s"] or 0.0)
    elif limit and any(peer["resync"] for peer in copies.links(volume)):
        yield Statement("Note", f"Resyncs are limited here to {units.format_rate(limit)}.")


def listed(names: Sequence[str], most: int | None = None) -> str:
    """Return "a, b and c", or "a, b and 5 more" if there are more than `most`."""
    if most is not None and len(names) > most:
        names = [*names[: most - 1], f"{len(names) - most + 1} more"]
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def moment(time_s: float | None, now_s: float | None = None) -> str | None:
    """Return "09:12:41", or with the date of another day "2026-11-22 09:12:41"; None if unknown."""
    if time_s is None:
        return None
    try:
        then = datetime.fromtimestamp(time_s)
        today = datetime.fromtimestamp(time.time() if now_s is None else now_s)
    except (OverflowError, ValueError, OSError):
        return None
    if then.date() == today.date():
        return then.strftime("%H:%M:%S")
    return then.strftime("%Y-%m-%d %H:%M:%S")


def ago(time_s: float, now_s: float | None = None) -> str:
    """Return "4 min 10 s ago"; "just now" for a future time, as after a clock was set back."""
    passed_s = (time.time() if now_s is None else now_s) - time_s
    return f"{units.describe_duration(passed_s)} ago" if passed_s >= 1 else "just now"
