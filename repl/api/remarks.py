"""The remarks about a volume in the status: services, clients, absences, throttles and permits.

Each remark is a clause without a full stop. Times are shown in local time. They come from a daemon
and may have any value, so one that is out of range is treated as unknown.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import datetime

from repl.api.health import describe_slow
from repl.api.status import Peer, Volume
from repl.vocabulary import units

_KINDS = {
    "alone": "running without the peer",
    "peer-dead": "promoted without the peer",
    "data-lost": "promoted with a loss of data",
}
#: The most clients that are named for one route.
_NAMES_MAX = 8


def remarks(volume: Volume, now_s: float | None = None) -> Iterator[str]:
    """Yield the remarks about a volume and its peers."""
    for peer in volume.peers:
        if peer.connection_state != "connected":
            yield from _contact(peer, now_s)
            is_explained = peer.link_problem is not None or peer.connection_state == "refused"
            if peer.last_failure and not is_explained:
                yield f"last failure: {peer.last_failure.rstrip('.')}"
        elif peer.resync is not None:
            yield from _away(peer, now_s)
        if peer.slow is not None and not volume.why.startswith(f"{peer.name} is slow"):
            yield describe_slow(peer, peer.slow)
    yield from _throttling(volume, now_s)
    yield from _closed_clients(volume, now_s)
    if volume.io_fallback:
        yield f"disk I/O: {volume.io_fallback}"
    if volume.waiting_clients is None:
        yield from _no_primary(volume)


def permits(volume: Volume, now_s: float | None = None) -> Iterator[str]:
    """Yield the permits that still apply, newest first: their time, kind and source."""
    for permit in volume.permits:
        when = moment(permit.at_s, now_s) or "an unknown time"
        kind = _KINDS.get(permit.kind, permit.kind)
        yield f"{when}, {kind}" + (f": {permit.source}" if permit.source else "")


def services(volume: Volume) -> str:
    """Return the state of the services on both nodes; "" if the volume has none."""
    if (found := volume.services) is None:
        return ""
    is_uniform = all(state == found.state for _, state in found.entries)
    names = [name if is_uniform else f"{name} ({state})" for name, state in found.entries]
    places = [f"{found.state} here"]
    places += [f"{found.peer_state} on {peer.name}" for peer in volume.peers if found.peer_state]
    listed = f": {', '.join(names)}" if names else ""
    if any(each.code in ("SERVICES_DIFFER", "SERVICES_MISSING") for each in found.blockers):
        return "; ".join([places[0] + listed, *places[1:]])
    return ", ".join(places) + listed


def clients(volume: Volume) -> str:
    """Return where each client's requests go; "" without clients, or without `export = "any"`."""
    if (found := volume.forwarding) is None:
        return ""
    words = {"here": "served here", "peer": f"forwarded to {found.to}", "waiting": "waiting"}
    by_route: dict[str, list[str]] = {}
    for client in found.clients:
        name = f"{client.name} (primary only)" if client.is_primary_only else client.name
        by_route.setdefault(words.get(client.route, client.route), []).append(name)
    parts = [f"{route}: {', '.join(names[:_NAMES_MAX])}" for route, names in by_route.items()]
    unnamed = found.client_count - sum(len(names[:_NAMES_MAX]) for names in by_route.values())
    parts += [f"{unnamed} more"] if unnamed > 0 else []
    if found.peer_clients and volume.peers:
        parts.append(f"{found.peer_clients} on {volume.peers[0].name}, forwarded to this node")
    return "; ".join(parts)


def _closed_clients(volume: Volume, now_s: float | None) -> Iterator[str]:
    if volume.forwarding is None or (closed := volume.forwarding.last_closed) is None:
        return
    who = "1 NBD client was" if closed.count == 1 else f"{closed.count} NBD clients were"
    when = moment(closed.at_s, now_s)
    yield f"{who} closed{f' at {when}' if when else ''}: {closed.why.rstrip('.')}"


def _contact(peer: Peer, now_s: float | None) -> Iterator[str]:
    lost = moment(peer.contact_lost_time_s, now_s)
    if lost is not None:
        assert peer.contact_lost_time_s is not None
        since = ago(peer.contact_lost_time_s, now_s)
        yield f"contact with {peer.name} was lost at {lost}, {since}"
        return
    before = moment(peer.contact_lost_before_s, now_s)
    if before is not None:
        yield (
            f"contact with {peer.name} was lost before {before}, when this node started; it is not "
            "known when"
        )


def _away(peer: Peer, now_s: float | None) -> Iterator[str]:
    if peer.last_away is None:
        return
    from_s, to_s = peer.last_away
    lost, back = moment(from_s, now_s), moment(to_s, now_s)
    if lost is not None and back is not None:
        away = units.describe_duration(to_s - from_s)
        # The status does not tell which of the two nodes was away.
        yield f"the link to {peer.name} was down for {away}, from {lost} to {back}"


def _no_primary(volume: Volume) -> Iterator[str]:
    """Point out a healthy pair without a primary, although no client waits for it."""
    roles = {volume.role, *(peer.role for peer in volume.peers)}
    promotable = volume.promotable is not None and volume.promotable.ok
    # A disconnected peer may be primary. The `Next` line gives the advice for that case.
    connected = all(peer.connection_state == "connected" for peer in volume.peers)
    if roles == {"secondary"} and connected and promotable and not volume.resume_pending:
        name = volume.name
        yield f"no node is primary of {name}; to serve it here:  replctl promote {name}"


def _throttling(volume: Volume, now_s: float | None) -> Iterator[str]:
    throttle = volume.throttle
    by = f" by {throttle.by}" if throttle.by else ""
    if throttle.paused:
        since = moment(throttle.since_s, now_s)
        at = f" at {since}" if since else ""
        yield (
            f"resyncs of {volume.name} are paused here{by}{at}, until replctl resync {volume.name} "
            "resume"
        )
    elif throttle.rate_limit_bytes_per_s and any(peer.resync is not None for peer in volume.peers):
        yield f"resyncs are limited here to {units.format_rate(throttle.rate_limit_bytes_per_s)}"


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
