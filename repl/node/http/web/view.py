"""What a node knows by itself, as JSON. `static/overview.js` draws it.

Without a cluster, or while etcd is away, it is the page's overview.
The verdicts and explanations are those of `replctl status`. A *state* is a level, which picks an
icon and a colour, and the words beside it. The JSON is private to the page, and may change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from repl.api import copies, progress
from repl.api.commands import JsonObject
from repl.api.schema import NodeStatus, PathStatus, PeerStatus, VolumeStatus, VoterStatus
from repl.api.status import is_connected, is_split_brain
from repl.health import explanations, headline, health, network_paths, usage_view
from repl.health.cluster_view import VOLUME_HEADS
from repl.health.features import replication
from repl.health.finding import Finding, Level
from repl.messages import units
from repl.node.http.web.tables import row, table
from repl.node.http.web.texts import presentable, services_of
from repl.node.http.web.volume import card_of

_EVENT_KEYS: Final = ("time_s", "severity", "code", "volume", "text")


def view_of(node: NodeStatus, events: Sequence[JsonObject]) -> JsonObject:
    """Return the view of a node. `events` are the ones to show, newest first."""
    verdict = headline.judge_node(node)
    judged = health.worst_first(node["volumes"])
    volumes = [volume for volume, _verdict in judged]
    explained = explanations.of_volumes(volumes)
    advice = [line for paragraph in explained.shared.values() for line in paragraph]
    # The worst volume is explained first under the verdict, and any other in its own view.
    if volumes and health.judge_volume(volumes[0]).level is not Level.OK:
        worst = volumes[0]["name"]
        if (lines := explained.own.pop(worst)) and len(volumes) > 1:
            lines.insert(0, ("Volume", worst))
        advice = [*advice, *lines] if worst in explained.shared else [*lines, *advice]
    peer_names = dict.fromkeys(
        peer["name"] for volume in node["volumes"] for peer in copies.links(volume)
    )
    findings = explanations.merged_for_volumes(health.of_node(node), node)
    view = {
        "node": node["node"],
        "has_cluster": "cluster" in node,
        "version": node["version"],
        "build": node["build"],
        "uptime": units.describe_duration(node["uptime_s"]),
        "verdict": {"level": verdict.level.name.lower(), "sentence": verdict.sentence},
        "advice": [*advice, *explanations.of_node(node)],
        "here": _machine(node["node"], [copies.own_role(volume) for volume in volumes]),
        "links": [_link(name, volumes) for name in peer_names],
        "paths": table(network_paths.HEADS, map(_path, node.get("paths", ()))),
        "witness": _witness(volumes, node.get("voters", [])),
        "volumes": [
            card_of(node["node"], volume, explained.own.get(volume["name"], []))
            for volume in volumes
        ],
        # These rows replace those of the cluster's table while etcd is away.
        "table": table(VOLUME_HEADS, (_row(node["node"], *each) for each in judged)),
        "findings": [_finding(each) for each in findings],
    }
    return presentable(view, services_of(volumes)) | events_of(events)


def events_of(events: Sequence[JsonObject]) -> JsonObject:
    """Return the field `events`. An old event may name a command that has changed since."""
    return presentable({"events": [{key: event[key] for key in _EVENT_KEYS} for event in events]})


def _finding(finding: Finding) -> JsonObject:
    """Describe a finding about this node in the form of the cluster's `messages`."""
    return {
        "level": "info" if finding.level is Level.OK else finding.level.name.lower(),
        "code": finding.code,
        "sentence": finding.sentence,
        "why": finding.why,
        **finding.advice.to_json(),
    }


def _row(node: str, volume: VolumeStatus, verdict: Finding) -> JsonObject:
    level = verdict.level.name.lower()
    peers = copies.links(volume)
    primaries = [each["name"] for each in peers if _answers(each) and each["role"] == "primary"]
    if volume["role"] == "primary":
        primaries.insert(0, node)
    nodes = [node, *(each["name"] for each in peers), copies.unlinked(volume)]
    states = [replication.redundancy(volume)]
    states += [f"{int(progress.percent(work))} %" for each in peers if (work := each["resync"])]
    usage = volume.get("usage")
    cells = (
        volume["name"],
        level,
        units.format_size(volume["size_bytes"]) if volume["size_bytes"] else "-",
        usage_view.size_cell(usage["total_bytes"] if usage else None),
        usage_view.size_cell(usage["snapshots_bytes"] if usage else None),
        ", ".join(primaries) or "-",
        ", ".join(filter(None, nodes)),
        ", ".join(states),
    )
    return row(cells, level, "" if verdict.level is Level.OK else verdict.sentence)


def _path(path: PathStatus) -> JsonObject:
    level = {"up": "ok", "recovering": "info"}.get(path["state"], "unknown")
    if network_paths.is_faulty(path):
        level = "degraded"
    return row(network_paths.cells(path), level, path["why"])


def _answers(peer: PeerStatus) -> bool:
    """Return whether what is known of the peer is current."""
    return is_connected(peer) or peer["connection_state"] == "split-brain"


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
    answering = [peer for peer in peers if _answers(peer)]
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
