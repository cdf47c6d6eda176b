"""The verdict of a whole node: its level, what happened, and what follows from that.

The node has the level of its worst finding, be that of a volume or its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from repl.api.schema import NodeStatus, VolumeStatus
from repl.api.status import failover_blockers, is_connected, is_forwarding, primary_services
from repl.health import explanations, health
from repl.health.features.failover import OF_FAILOVER
from repl.health.features.replication import has_lost_redundancy
from repl.health.finding import Finding, Level
from repl.health.remarks import ago, listed
from repl.messages.plurals import counted, share_of_volumes

#: The headline names no more volumes than this.
_NAMES_MAX = 3
#: Words for the failover blockers whose own reason is too long, or differs between volumes.
_BLOCKERS = {
    "PAUSED": "an operator has paused failover",
    "ARBITER_UNREACHABLE": "a node cannot use the arbiter",
    "VOTER_DOWN": "a voter of etcd is down",
    "VOTER_BEHIND": "a voter of etcd falls behind",
    "VOTER_ALARM": "etcd has raised an alarm",
}


class _Event(NamedTuple):
    """What has happened to a volume. Volumes with the same `words` are told together."""

    words: str
    at_s: float | None = None
    is_takeover: bool = False


def judge_node(node: NodeStatus, now_s: float | None = None) -> Finding:
    """Return the verdict of the node. `now_s` is the time from which "5 s ago" is counted."""
    total, unhealthy, concerns = len(node["volumes"]), _unhealthy(node), _concerns(node)
    if concerns and (not unhealthy or concerns[0].level is Level.CRITICAL):
        return Finding(concerns[0].level, "node", f"{concerns[0].sentence.rstrip('.')}.")
    if not unhealthy:
        return Finding(Level.OK, "none", _all_healthy(node))
    worst = unhealthy[0][1]
    # A silent worker, or a slow peer that has every write so far, has not cost redundancy.
    exposed = [pair for pair in unhealthy if has_lost_redundancy(pair[0])]
    exposed = [pair for pair in exposed if pair[1].cause != "former"]
    if worst.level is Level.CRITICAL or not exposed:
        alike = [volume["name"] for volume, found in unhealthy if _is_alike(found, worst)]
        what = OF_FAILOVER.get(worst.cause, worst.sentence)
        sentence = f"{_named(alike, total)}: {what}{_more(len(unhealthy) - len(alike))}."
        if worst.cause == "no-failover":
            blocked = [pair for pair in unhealthy if _is_alike(pair[1], worst)]
            sentence = f"{_what_happened(blocked, node['node'], total, now_s)}. {sentence}"
        return Finding(worst.level, worst.cause, sentence)
    share = share_of_volumes(len(exposed), total, "has", "have")
    service = _describe_service([volume for volume, _ in exposed])
    more = _more(len(unhealthy) - len(exposed))
    outcome = f"{share} lost redundancy; {service}{more}."
    happened = _what_happened(exposed, node["node"], total, now_s)
    return Finding(Level.DEGRADED, exposed[0][1].cause, f"{happened}. {outcome}")


def check_line(node: NodeStatus) -> tuple[Level, str]:
    """Return what `status --check` prints: each unhealthy volume, then what else degrades."""
    level = judge_node(node).level
    groups: dict[str, list[tuple[str, Finding]]] = {}
    for volume, finding in _unhealthy(node):
        groups.setdefault(_cause_in_words(volume, finding), []).append((volume["name"], finding))
    sentences = []
    for words, group in groups.items():
        is_uniform = len({finding.sentence for _name, finding in group}) == 1
        names = ", ".join(name for name, _finding in group)
        sentences.append(f"{names}: {group[0][1].sentence if is_uniform else words}")
    concerns = explanations.merged_for_volumes(_concerns(node), node)
    sentences += [each.sentence.rstrip(".") for each in concerns]
    return level, f"{level.name} {'; '.join(sentences) or _all_healthy(node)}"


def _cause_in_words(volume: VolumeStatus, finding: Finding) -> str:
    """Return a finding without the figures in which the volumes with one absent peer differ."""
    if finding.cause == "peer-away" and health.is_due_to_absence(volume, finding.to_entry()):
        return f"not connected to {volume['peers'][0]['name']}"
    return finding.sentence


def _unhealthy(node: NodeStatus) -> list[tuple[VolumeStatus, Finding]]:
    """Return the volumes that are not healthy with their findings, the worst first."""
    return [pair for pair in health.worst_first(node["volumes"]) if pair[1].level is not Level.OK]


def _is_alike(finding: Finding, other: Finding) -> bool:
    """Return whether one sentence can stand for both. A wait differs only in its seconds."""
    is_general = finding.cause in ("peer-slow", "no-permit", *OF_FAILOVER)
    return finding == other or (is_general and finding.cause == other.cause)


def _what_happened(
    exposed: Sequence[tuple[VolumeStatus, Finding]], node: str, total: int, now_s: float | None
) -> str:
    """Tell a takeover, or else what has cost the first volume its redundancy or its failover."""
    events = {volume["name"]: _event(volume, finding, node) for volume, finding in exposed}
    first = max(events.values(), key=lambda event: event.is_takeover)
    names = [name for name, event in events.items() if event.words == first.words]
    last_s = max(events[name].at_s or 0 for name in names)
    what = f"{first.words} {ago(last_s, now_s)}" if last_s else first.words
    return what if len(names) == total else f"{_named(names, total)}: {what}"


def _event(volume: VolumeStatus, finding: Finding, node: str) -> _Event:
    if finding.cause == "no-failover":
        blocker = failover_blockers(volume)[0]
        return _Event(_BLOCKERS.get(blocker["code"], blocker["why"].rstrip(".")))
    peer, takeover = volume["peers"][0], volume.get("takeover")
    name, roles = peer["name"], {node: volume["role"], peer["name"]: peer["role"]}
    if takeover and roles.get(takeover["primary"]) == "primary":
        words = f"{takeover['primary']} took over from {takeover['former']}"
        return _Event(words, takeover["at_s"], is_takeover=True)
    if "fitness" in volume and (successor := volume["fitness"]["successor"]):
        return _Event(f"{successor} took over from {node}", is_takeover=True)
    if volume["disk_state"] == "failed":
        return _Event(f"the replica on {node} has failed")
    lost_s = peer.get("contact_lost_time_s")
    if finding.cause == "peer-away" and (by := volume.get("cut_by")):
        return _Event(f"{by} disconnected {node} from {name}", lost_s)
    if finding.cause == "peer-away" and peer["connection_state"] == "refused":
        return _Event(f"the connection between {node} and {name} is refused")
    if finding.cause == "peer-away" and peer.get("stopped"):
        return _Event(f"{name} was stopped", lost_s)
    # A new replica is inconsistent too, but lacks nothing.
    disk, is_new = volume["disk_state"], volume["generation"]["counter"] == 0
    who = f"{node} is {disk}, and" if disk in ("outdated", "inconsistent") and not is_new else node
    if finding.cause == "peer-away" and lost_s:
        return _Event(f"{who} lost contact with {name}", lost_s)
    if finding.cause == "peer-away":
        return _Event(f"{who} has no contact with {name}")
    resync = {
        "sync-source": f"{name} is being resynced from {node}",
        "sync-target": f"{node} is being resynced from {name}",
        "settling": f"{node} and {name} compare their replicas",
        "paused": f"the resync with {name} is paused",
    }
    if finding.cause == "peer-behind" and not (peer["resync"] and peer["resync"]["stalled"]):
        return _Event(resync.get(peer["replication_state"], finding.sentence))
    return _Event(finding.sentence)


def _describe_service(volumes: list[VolumeStatus]) -> str:
    """Say "service is up" only if this node knows that each volume is in use."""
    for words, preposition, is_well in (
        ("no known primary", "for", _may_be_served),
        ("this node cannot see whether its peer is primary", "for", _is_served),
        ("this node sees no client", "of", _is_used),
    ):
        if names := [each["name"] for each in volumes if not is_well(each)]:
            is_all = len(names) == len(volumes)
            return words if is_all else f"{words} {preposition} {listed(names, _NAMES_MAX)}"
    return "service is up"


def _is_used(volume: VolumeStatus) -> bool:
    forwarded = (forwarding := volume.get("forwarding")) and forwarding["peer_clients"]
    return bool(volume["clients"] or forwarded) or primary_services(volume) == "running"


def _may_be_served(volume: VolumeStatus) -> bool:
    """Return whether the volume is served, or a node that this one does not see may serve it."""
    is_out_of_sight = not all(map(is_connected, volume["peers"])) or bool(volume.get("replicas"))
    return _is_served(volume) or is_out_of_sight


def _is_served(volume: VolumeStatus) -> bool:
    """Return whether this node serves the volume, or is connected to its primary."""
    has_successor = "fitness" in volume and bool(volume["fitness"]["successor"])
    is_known = volume["serving"] or is_forwarding(volume) or has_successor
    return is_known or any(is_connected(p) and p["role"] == "primary" for p in volume["peers"])


def _named(names: Sequence[str], total: int) -> str:
    return f"all {total} volumes" if len(names) == total > 2 else listed(names, _NAMES_MAX)


def _more(count: int) -> str:
    return f" ({count} more {'needs' if count == 1 else 'need'} attention)" if count else ""


def _concerns(node: NodeStatus) -> list[Finding]:
    """Return what degrades the node apart from its volumes."""
    return [each for each in health.of_node(node) if each.level is not Level.OK]


def _all_healthy(node: NodeStatus) -> str:
    total = len(node["volumes"])
    held = (
        [each["volume"] for each in node["cluster"].get("holds", ())] if "cluster" in node else []
    )
    attached = f"it has {listed(held, _NAMES_MAX)} attached over the network." if held else ""
    if total == 0:
        return f"this node has no replica; {attached}" if held else "no volumes are configured."
    healthy = f"{counted(total, 'volume is', 'volumes are')} healthy"
    return f"{healthy}; {attached}" if held else f"{healthy}."
