"""The page's content as JSON, built from the node's status. `static/view.js` draws it.

The verdicts and explanations are those of `replctl status`. A *state* is a level, which picks an
icon and a colour, and the words beside it. The JSON is private to the page, and may change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from repl.api import copies, explanations, headline, health, progress, summaries
from repl.api.commands import JsonObject
from repl.api.features import replication, serving
from repl.api.finding import Level
from repl.api.schema import (
    UNKNOWN,
    NodeStatus,
    PeerStatus,
    ProgressStatus,
    VolumeStatus,
    VoterStatus,
)
from repl.api.status import (
    has_diverged,
    is_connected,
    is_forwarding,
    is_in_sync,
    is_split_brain,
    unfinished_verify,
)
from repl.api.summaries import Line
from repl.messages import units

_DISK_LEVELS: Final = {"up-to-date": "ok", "failed": "critical", UNKNOWN: "unknown"}
_DIVERGED: Final = {"disk": "diverged", "level": "critical"}
_EVENT_KEYS: Final = ("time_s", "severity", "code", "volume", "text")


def view_of(node: NodeStatus, events: Sequence[JsonObject]) -> JsonObject:
    """Return the view of a node. `events` are the ones to show, newest first."""
    verdict = headline.judge_node(node)
    volumes = [volume for volume, _verdict in health.worst_first(node["volumes"])]
    explained = explanations.of_volumes(volumes)
    advice = [line for paragraph in explained.shared.values() for line in paragraph]
    # The worst volume is explained first under the verdict, and any other's own lines in its card.
    if volumes and health.judge_volume(volumes[0]).level is not Level.OK:
        worst = volumes[0]["name"]
        if (lines := explained.own.pop(worst)) and len(volumes) > 1:
            lines.insert(0, ("Volume", worst))
        advice = [*advice, *lines] if worst in explained.shared else [*lines, *advice]
    peer_names = dict.fromkeys(
        peer["name"] for volume in node["volumes"] for peer in copies.links(volume)
    )
    return {
        "node": node["node"],
        "has_cluster": "cluster" in node,
        "version": node["version"],
        "build": node["build"],
        "uptime": units.describe_duration(node["uptime_s"]),
        "verdict": {"level": verdict.level.name.lower(), "sentence": verdict.sentence},
        "advice": [*advice, *explanations.of_node(node)],
        "here": _machine(node["node"], [copies.own_role(volume) for volume in volumes]),
        "links": [_link(name, volumes) for name in peer_names],
        "witness": _witness(volumes, node.get("voters", [])),
        "volumes": [
            _volume(node["node"], volume, explained.own.get(volume["name"], []))
            for volume in volumes
        ],
        "events": [{key: event[key] for key in _EVENT_KEYS} for event in events],
    }


def _state(level: str, words: str) -> JsonObject:
    return {"level": level, "words": words}


def _machine(name: str, roles: list[str]) -> JsonObject:
    """Describe a node by its role in each volume."""
    counts = Counter(roles)
    if len(counts) > 1:
        words = ", ".join(f"{count} {role}" for role, count in sorted(counts.items()))
    else:
        words = roles[0] if roles else "no volumes"
    return {"name": name, "words": words, "is_primary": "primary" in counts, "is_reachable": True}


def _link(name: str, volumes: Sequence[VolumeStatus]) -> JsonObject:
    """Describe a peer, and the connections of all volumes to it as one link."""
    peers = [
        peer | {"role": copies.role_of(volume, peer)}
        for volume in volumes
        for peer in copies.links(volume)
        if peer["name"] == name
    ]
    up = [peer for peer in peers if is_connected(peer)]
    answering = [peer for peer in peers if peer in up or peer["connection_state"] == "split-brain"]
    if any(is_split_brain(peer) for peer in peers):
        state = _state("critical", "split-brain")
    elif not up:
        is_refused = any(peer["connection_state"] == "refused" for peer in peers)
        state = _state("degraded", "refused" if is_refused else "not connected")
    elif len(up) < len(peers):
        state = _state("degraded", f"{len(up)} of {len(peers)} connected")
    elif any(peer.get("slow_s") is not None for peer in up):
        state = _state("degraded", "slow")
    else:
        state = _state("ok", "connected")
    machine = _machine(name, [peer["role"] for peer in answering])
    if not answering:
        machine |= {"words": "state unknown", "is_reachable": False}
    return {"peer": machine, "state": state, "detail": " · ".join(_link_facts(up))}


def _link_facts(up: Sequence[PeerStatus]) -> Iterator[str]:
    if trips_s := [trip_s for peer in up if (trip_s := peer.get("round_trip_s")) is not None]:
        yield f"{min(trips_s) * 1000:.1f} ms"
    if up and "encrypted" in up[0]:
        yield "encrypted" if up[0]["encrypted"] else "not encrypted"


def _witness(volumes: Sequence[VolumeStatus], voters: Sequence[VoterStatus]) -> JsonObject:
    """Describe what breaks a tie between the nodes."""
    failovers = [failover for volume in volumes if (failover := volume.get("failover"))]
    if voters:
        usable = sum(voter["usable"] for voter in voters)
        level = "degraded" if 2 * usable > len(voters) else "critical"
        words = f"{usable} of {len(voters)} etcd voters"
        state = _state("ok" if usable == len(voters) else level, words)
    elif any(failover["engine"] == "pacemaker" for failover in failovers):
        codes = {blocker["code"] for failover in failovers for blocker in failover["blockers"]}
        if "ARBITER_UNREACHABLE" in codes:
            state = _state("degraded", "Pacemaker does not answer")
        else:
            state = _state("info", "Pacemaker decides")
    elif volumes and not any(volume["peers"] for volume in volumes):
        state = _state("info", "none; this node has no peer")
    elif any(volume["problem"] is None for volume in volumes):
        state = _state("info", "none; an operator decides on a failover")
    else:
        state = _state("unknown", "unknown while no volume is open")
    return {"title": "Witness", "state": state, "voters": [_voter(voter) for voter in voters]}


def _voter(voter: VoterStatus) -> JsonObject:
    name = voter["name"] or voter["endpoint"].partition("//")[2]
    state = _state("ok", name) if voter["usable"] else _state("degraded", f"{name} lost")
    return state | {"detail": voter["why"] or voter["endpoint"]}


def _volume(node: str, volume: VolumeStatus, explanation: list[Line]) -> JsonObject:
    level = health.judge_volume(volume).level
    size = units.format_size(volume["size_bytes"]) if volume["size_bytes"] else "size unknown"
    own = _replica(node, copies.own_role(volume), volume["disk_state"], serving.state(volume))
    if has_diverged(volume):
        own |= _DIVERGED
    others = [_peer_replica(volume, peer) for peer in copies.links(volume)]
    if third := copies.unlinked(volume):
        others.append(_replica(third, *copies.describe_unlinked(volume)))
    return {
        "name": volume["name"],
        "summary": f"{size} · {replication.redundancy(volume)}",
        "state": _state(level.name.lower(), "healthy" if level is Level.OK else level.name.lower()),
        "replicas": [_with_damage(volume, replica) for replica in (own, *others)],
        "progress": list(_progress(volume)),
        "facts": [*summaries.lines(volume), *explanation],
        "idle": _why_idle(volume),
    }


def _replica(node: str, role: str, disk: str, detail: str) -> JsonObject:
    level = _DISK_LEVELS.get(disk, "degraded")
    return {"node": node, "role": role, "disk": disk, "level": level, "detail": detail}


def _with_damage(volume: VolumeStatus, replica: JsonObject) -> JsonObject:
    """Mark a replica that would otherwise look well, if it has damaged blocks."""
    found = volume.get("verify")
    damage = found["damage"].get(replica["node"]) if found else None
    if not (found and damage and damage["damaged_bytes"]) or replica["level"] != "ok":
        return replica
    disk = f"{units.format_size(damage['damaged_bytes'])} damaged"
    return replica | {"disk": disk, "level": "critical" if found["lost_bytes"] else "degraded"}


def _peer_replica(volume: VolumeStatus, peer: PeerStatus) -> JsonObject:
    if is_split_brain(peer):
        return _replica(peer["name"], peer["role"], UNKNOWN, "") | _DIVERGED
    if is_connected(peer):
        role = copies.role_of(volume, peer)
        return _replica(peer["name"], role, peer["disk_state"], replication.peer_state(peer))
    behind_bytes = replication.out_of_sync_bytes(volume, peer)
    detail = f"{units.format_size(behind_bytes)} out of sync" if behind_bytes else "not connected"
    return _replica(peer["name"], UNKNOWN, UNKNOWN, detail)


def _progress(volume: VolumeStatus) -> Iterator[JsonObject]:
    for peer in copies.links(volume):
        if resync := peer["resync"]:
            way = {"sync-source": "to", "sync-target": "from"}.get(
                peer["replication_state"], "with"
            )
            parts = progress.of_resync(peer, resync) + progress.bottleneck(resync)
            yield _bar(f"Resync {way} {peer['name']}", resync, parts)
    if (move := volume.get("move")) and (copy := move["progress"]):
        is_planned = is_in_sync(volume)
        parts = progress.of_copy(copy) + progress.bottleneck(copy, is_planned=is_planned)
        yield _bar(f"{'Move' if is_planned else 'Rebuild'} to {move['to']}", copy, parts)
    if run := unfinished_verify(volume):
        yield _bar(progress.run_name(run).capitalize(), run, progress.of_verify(run))


def _bar(title: str, work: ProgressStatus, parts: list[str]) -> JsonObject:
    return {"title": title, "percent": progress.percent(work), "detail": " · ".join(parts)}


def _why_idle(volume: VolumeStatus) -> str:
    """Return the words for a chart without values."""
    primary = next((peer["name"] for peer in volume["peers"] if peer["role"] == "primary"), None)
    if volume["serving"] or is_forwarding(volume) or primary is None:
        return "No requests"
    return f"Clients use {primary}"
