"""The remarks about a volume in the status: services, clients, absences, throttles and permits.

Each remark is a clause without a full stop. Times are shown in local time. They come from a daemon
and may have any value, so one that is out of range is treated as unknown.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import datetime

from repl.api.health import describe_slow
from repl.api.schema import PeerStatus, VolumeStatus
from repl.api.status import is_connected, is_resuming
from repl.vocabulary import units

_KINDS = {
    "alone": "running without the peer",
    "peer-dead": "promoted without the peer",
    "data-lost": "promoted with a loss of data",
}
#: The most clients that are named for one route.
_NAMES_MAX = 8


def remarks(volume: VolumeStatus, now_s: float | None = None) -> Iterator[str]:
    """Yield the remarks about a volume and its peers."""
    for peer in volume["peers"]:
        if not is_connected(peer):
            yield from _contact(peer, now_s)
            is_explained = (
                peer.get("link_problem") is not None or peer["connection_state"] == "refused"
            )
            if (failure := peer.get("last_failure")) and not is_explained:
                yield f"last failure: {failure.rstrip('.')}"
        elif peer["resync"] is not None:
            yield from _away(peer, now_s)
        if (slow := describe_slow(peer)) and not volume["why"].startswith(
            f"{peer['name']} is slow"
        ):
            yield slow
    yield from _throttling(volume, now_s)
    yield from _closed_clients(volume, now_s)
    if (disk := volume.get("disk_io")) and disk["fallback"]:
        yield f"disk I/O: {disk['cache']}, {disk['engine']} ({disk['fallback']})"
    if volume.get("waiting_clients") is None:
        yield from _no_primary(volume)


def permits(volume: VolumeStatus, now_s: float | None = None) -> Iterator[str]:
    """Yield the permits that still apply, newest first: their time, kind and source."""
    for permit in volume.get("permits", ()):
        when = moment(permit["at_s"], now_s) or "an unknown time"
        kind = _KINDS.get(permit["kind"], permit["kind"])
        yield f"{when}, {kind}" + (f": {permit['permit']}" if permit["permit"] else "")


def services(volume: VolumeStatus) -> str:
    """Return the state of the services on both nodes; "" if the volume has none."""
    if (found := volume.get("services")) is None:
        return ""
    entries = found["entries"]
    is_uniform = all(each["state"] == found["state"] for each in entries)
    names = [each["service"] + ("" if is_uniform else f" ({each['state']})") for each in entries]
    places = [f"{found['state']} here"]
    places += [
        f"{found['peer_state']} on {peer['name']}"
        for peer in volume["peers"]
        if found["peer_state"]
    ]
    listed = f": {', '.join(names)}" if names else ""
    if any(each["code"] in ("SERVICES_DIFFER", "SERVICES_MISSING") for each in found["blockers"]):
        return "; ".join([places[0] + listed, *places[1:]])
    return ", ".join(places) + listed


def clients(volume: VolumeStatus) -> str:
    """Return where each client's requests go; "" without clients, or without `export = "any"`."""
    if (found := volume.get("forwarding")) is None:
        return ""
    words = {"here": "served here", "peer": f"forwarded to {found['to']}", "waiting": "waiting"}
    by_route: dict[str, list[str]] = {}
    for client in found["clients"]:
        name = f"{client['name']} (primary only)" if client["primary_only"] else client["name"]
        by_route.setdefault(words.get(client["route"], client["route"]), []).append(name)
    parts = [f"{route}: {', '.join(names[:_NAMES_MAX])}" for route, names in by_route.items()]
    unnamed = volume["clients"] - sum(len(names[:_NAMES_MAX]) for names in by_route.values())
    parts += [f"{unnamed} more"] if unnamed > 0 else []
    if found["peer_clients"] and volume["peers"]:
        parts.append(
            f"{found['peer_clients']} on {volume['peers'][0]['name']}, forwarded to this node"
        )
    return "; ".join(parts)


def _closed_clients(volume: VolumeStatus, now_s: float | None) -> Iterator[str]:
    if not (forwarding := volume.get("forwarding")) or not (closed := forwarding["last_closed"]):
        return
    count = closed["clients"]
    who = "1 NBD client was" if count == 1 else f"{count} NBD clients were"
    when = moment(closed["at_s"], now_s)
    yield f"{who} closed{f' at {when}' if when else ''}: {closed['why'].rstrip('.')}"


def _contact(peer: PeerStatus, now_s: float | None) -> Iterator[str]:
    lost_s = peer.get("contact_lost_time_s")
    if lost_s is not None and (lost := moment(lost_s, now_s)):
        yield f"contact with {peer['name']} was lost at {lost}, {ago(lost_s, now_s)}"
    elif before := moment(peer.get("contact_lost_before_s"), now_s):
        yield (
            f"contact with {peer['name']} was lost before {before}, when this node started; "
            "it is not known when"
        )


def _away(peer: PeerStatus, now_s: float | None) -> Iterator[str]:
    if (last := peer.get("last_away")) is None:
        return
    from_s, to_s = last["from_s"], last["to_s"]
    lost, back = moment(from_s, now_s), moment(to_s, now_s)
    if lost and back and 0 < from_s <= to_s:
        away = units.describe_duration(to_s - from_s)
        # The status does not tell which of the two nodes was away.
        yield f"the link to {peer['name']} was down for {away}, from {lost} to {back}"


def _no_primary(volume: VolumeStatus) -> Iterator[str]:
    """Point out a healthy pair without a primary, although no client waits for it."""
    roles = {volume["role"], *(peer["role"] for peer in volume["peers"])}
    promotable = volume["promotable"]["ok"]
    # A disconnected peer may be primary. The `Next` line gives the advice for that case.
    connected = all(map(is_connected, volume["peers"]))
    if roles == {"secondary"} and connected and promotable and not is_resuming(volume):
        name = volume["name"]
        yield f"no node is primary of {name}; to serve it here:  replctl promote {name}"


def _throttling(volume: VolumeStatus, now_s: float | None) -> Iterator[str]:
    if (throttle := volume.get("resync_order")) is None:
        return
    name, limit = volume["name"], throttle["rate_limit_bytes_per_s"]
    if throttle["paused"]:
        by = f" by {throttle['by']}" if throttle["by"] else ""
        at = f" at {since}" if (since := moment(throttle["since_s"], now_s)) else ""
        yield f"resyncs of {name} are paused here{by}{at}, until replctl resync {name} resume"
    elif limit and any(peer["resync"] for peer in volume["peers"]):
        yield f"resyncs are limited here to {units.format_rate(limit)}"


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
