"""The health verdict of a volume and of a node: OK, DEGRADED or CRITICAL, with the reason.

CRITICAL needs an operator now: a volume that cannot be opened, a split-brain, a primary that is
frozen, unfit or does not serve, a takeover that is due and blocked, services that have failed on
the primary, or clients that wait for a volume without a primary. DEGRADED is lost redundancy, a
stopped volume, an unfit node, a silent worker, a slow peer, any other waiting client, services that
are held or would not start, an automatic failover that would not work, a peer that takes no
forwarded requests, replicas that differ, or a grow that this node cannot follow. The node is also
DEGRADED by a listener that waits for its address, a certificate that expires or is unusable, an
etcd that is nearly full, or files that a reload found invalid.

The verdict depends only on the status. The daemon publishes it as `health`. `replctl` computes it
with the same functions, so that it also works with a daemon that lacks the field.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from repl.api.schema import HealthStatus
from repl.api.status import Blocker, Node, Peer, Slow, Volume
from repl.vocabulary import units

#: The disk states of a replica whose data cannot be used.
UNUSABLE = frozenset({"failed", "inconsistent", "diskless"})
#: The ailments under which a primary serves no client, or no new one.
_STOPS_SERVICE = frozenset({"DISK_STUCK", "DISK_ERRORS", "DISK_FULL", "SUPERVISOR_SILENT"})


class Level(Enum):
    """A level of health. The value is the exit status of `status --check`."""

    OK = 0
    DEGRADED = 10
    CRITICAL = 11


@dataclass(frozen=True, slots=True)
class Finding:
    """A level and its reason."""

    level: Level
    sentence: str

    def to_json(self) -> HealthStatus:
        """Return the `health` object of the status."""
        return {"level": self.level.name.lower(), "sentence": self.sentence}


def judge_volume(volume: Volume) -> Finding:
    """Return the worst finding about one volume."""
    if volume.is_stopped:
        return Finding(Level.DEGRADED, "stopped on this node")
    for finding in (_critical(volume), _degraded(volume)):
        if finding is not None:
            return finding
    return Finding(Level.OK, "in sync" if volume.peers else "healthy; it has no peer")


def _critical(volume: Volume) -> Finding | None:
    if volume.problem is not None and volume.problem.code != "WORKER_SILENT":
        return Finding(Level.CRITICAL, f"not usable: {volume.problem.what.rstrip('.')}")
    for peer in volume.peers:
        if peer.is_split_brain:
            what = f"split-brain with {peer.name}: the replicas have diverged"
            if peer.connection_state != "split-brain":
                what += f"; {peer.name} is not connected now"
            return Finding(Level.CRITICAL, what)
    if volume.disk_state in UNUSABLE and _has_no_usable_peer(volume) and not _awaits_peer(volume):
        what = f"the local replica is {volume.disk_state}, and no usable replica is connected"
        return Finding(Level.CRITICAL, what)
    if volume.disk_full and volume.role == "primary":
        return Finding(Level.CRITICAL, "no space is left for the local replica; requests wait")
    for ailment in volume.ailments:
        if ailment.code in _STOPS_SERVICE and _is_on_primary(volume, ailment):
            return Finding(Level.CRITICAL, ailment.why)
    if volume.permit_wait is not None:
        waited = units.describe_duration(volume.permit_wait.for_s)
        what = f"frozen for {waited}: {volume.permit_wait.peer} did not respond"
        return Finding(Level.CRITICAL, f"{what}, and there is no permit to continue degraded")
    if volume.role == "primary" and not volume.serving:
        reason = _absent_worker(volume) or "it does not serve"
        return Finding(Level.CRITICAL, f"primary, but {reason}")
    if volume.failover is not None and volume.failover.is_stranded:
        reasons = [b.why for b in volume.failover.blockers if b.code != "PEER_NOT_IN_SYNC"]
        what = "no primary is known, and this node cannot take over"
        return Finding(Level.CRITICAL, ": ".join([what, *reasons[:1]]))
    clients = volume.waiting_clients
    if clients is not None and (clients.no_primary or (clients.device and not volume.serving)):
        return Finding(Level.CRITICAL, clients.why)
    if _primary_services(volume) == "failed" and (blocker := services_blocker(volume)):
        return Finding(Level.CRITICAL, blocker.why)
    for ailment in volume.ailments if _primary_services(volume) == "running" else ():
        if ailment.code == "SERVICE_UNAVAILABLE" and _is_on_primary(volume, ailment):
            return Finding(Level.CRITICAL, ailment.why)
    return None


def _is_on_primary(volume: Volume, ailment: Blocker) -> bool:
    roles = {peer.name: peer.role for peer in volume.peers}
    return roles.get(ailment.node, volume.role) == "primary"


def _absent_worker(volume: Volume) -> str:
    """Return why the volume's worker is not at work; "" if it is."""
    if volume.worker_transition:
        return f"its worker process is {volume.worker_transition}"
    return "its worker process does not respond" if volume.worker_silent else ""


def _primary_services(volume: Volume) -> str:
    """Return the state of the services on the primary; "" if there is none, or it is not known."""
    if volume.services is None:
        return ""
    if volume.role == "primary":
        return volume.services.state
    has_primary = any(peer.role == "primary" for peer in volume.peers)
    return volume.services.peer_state if has_primary else ""


def services_blocker(volume: Volume) -> Blocker | None:
    """Return the most urgent reason why the services do not run, or would not on the other node."""
    state = _primary_services(volume)
    if state == "held":
        retry = f"replctl services start {volume.name}"
        return Blocker("SERVICES_HELD", "an operator has stopped its services", retry)
    blockers = () if volume.services is None else volume.services.blockers
    peers = [peer.name for peer in volume.peers]
    # The primary's reasons come first.
    return min(
        blockers, key=lambda b: (b.node in peers) == (volume.role == "primary"), default=None
    )


def _has_no_usable_peer(volume: Volume) -> bool:
    """Return whether every peer refuses the connection and reports no usable replica."""
    return bool(volume.peers) and all(
        peer.connection_state == "refused" and peer.disk_state not in ("up-to-date", "consistent")
        for peer in volume.peers
    )


def _awaits_peer(volume: Volume) -> str:
    """Return the peer on which a new volume has yet to be created; "" if there is none."""
    for peer in volume.peers if volume.is_new else ():
        if peer.link_problem is not None and peer.link_problem.code == "LINK_UNKNOWN_VOLUME":
            return peer.name
    return ""


def _degraded(volume: Volume) -> Finding | None:
    if reason := _absent_worker(volume):
        return Finding(Level.DEGRADED, reason)
    if awaited := _awaits_peer(volume):
        return Finding(Level.DEGRADED, f"new, and not created on {awaited} yet")
    if volume.disk_full:
        return Finding(Level.DEGRADED, "no space is left for the local replica")
    for ailment in volume.ailments:
        if ailment.code in _STOPS_SERVICE or ailment.code == "DISK_SLOW":
            return Finding(Level.DEGRADED, ailment.why)
    if volume.growth is not None and volume.growth.problem is not None:
        return Finding(Level.DEGRADED, volume.growth.problem.why)
    for peer in volume.peers:
        if not peer.is_in_sync:
            return Finding(Level.DEGRADED, describe_peer(peer))
        if peer.slow is not None:
            return Finding(Level.DEGRADED, describe_slow(peer, peer.slow))
    if volume.peers and not volume.is_in_sync:
        return Finding(Level.DEGRADED, f"the local replica is {volume.disk_state}")
    if not volume.peers and volume.disk_state in UNUSABLE:
        return Finding(Level.DEGRADED, f"its only replica is {volume.disk_state}")
    if volume.waiting_clients is not None:
        return Finding(Level.DEGRADED, volume.waiting_clients.why)
    if volume.frozen:
        return Finding(Level.DEGRADED, "frozen: its requests wait")
    if differences := describe_differences(volume):
        return Finding(Level.DEGRADED, differences)
    if volume.space_low_bytes is not None:
        free = units.format_size(volume.space_low_bytes)
        return Finding(
            Level.DEGRADED, f"little space under its backing: {free} free, and it may need more"
        )
    if (blocker := services_blocker(volume)) is not None:
        return Finding(Level.DEGRADED, blocker.why)
    if volume.peers and volume.failover is not None and volume.failover.blockers:
        return Finding(Level.DEGRADED, f"no failover now: {volume.failover.blockers[0].why}")
    if volume.forwarding is not None and volume.forwarding.refusal is not None:
        return Finding(Level.DEGRADED, f"no forwarding: {volume.forwarding.refusal.why}")
    return None


def describe_differences(volume: Volume) -> str:
    """Return how much a verify has found to differ; "" for nothing."""
    if (found := volume.verify) is None or not found.differing_bytes:
        return ""
    ranges = "1 range" if found.range_count == 1 else f"{found.range_count} ranges"
    return f"the replicas differ in {units.format_size(found.differing_bytes)}, in {ranges}"


def describe_slow(peer: Peer, slow: Slow) -> str:
    """Describe a slow peer's outstanding request and its timeout."""
    text = f"{peer.name} is slow: {slow.what} for {units.format_duration(slow.for_s)}"
    if slow.dropped_after_s is None:
        return text
    return f"{text}; it is dropped after {units.format_duration(slow.dropped_after_s)}"


def describe_peer(peer: Peer) -> str:
    """Return how a peer falls short of being in sync: "not connected to beta"."""
    if peer.connection_state != "connected":
        return f"not connected to {peer.name} ({peer.connection_state}){_behind(peer)}"
    if peer.resync is not None:
        left = units.format_size(peer.resync.remaining_bytes)
        if peer.resync.stalled:
            return f"resync with {peer.name} is stalled ({peer.resync.stalled}), {left} left"
        return f"resync with {peer.name} in progress, {left} left"
    if peer.replication_state != "established":
        return f"replication with {peer.name} is {peer.replication_state}{_behind(peer)}"
    return f"the replica on {peer.name} is {peer.disk_state}{_behind(peer)}"


def _behind(peer: Peer) -> str:
    if not peer.out_of_sync_bytes:
        return ""
    return f", {units.format_size(peer.out_of_sync_bytes)} out of sync"


def judge_node(node: Node) -> Finding:
    """Return the verdict of the whole node: the worst level and one sentence."""
    if (problem := node.watchdog_problem) is not None and problem.code == "WATCHDOG_STARVED":
        return Finding(Level.CRITICAL, f"{problem.why}.")
    found = [(volume, judge_volume(volume)) for volume in node.volumes]
    total = len(found)
    unhealthy = [pair for pair in found if pair[1].level is not Level.OK]
    if not unhealthy and (concerns := _concerns(node)):
        return Finding(Level.DEGRADED, f"{concerns[0]}.")
    if not unhealthy:
        return Finding(Level.OK, _all_healthy(total))
    volume, finding = max(unhealthy, key=lambda pair: pair[1].level.value)
    # A silent worker, or a slow peer that has every write so far, has not cost redundancy.
    exposed = [each for each, _ in unhealthy if _has_lost_redundancy(each)]
    if finding.level is Level.CRITICAL or not exposed:
        more = _more(len(unhealthy) - 1)
        return Finding(finding.level, f"{volume.name}: {finding.sentence}{more}.")
    noun = "volume" if total == 1 else "volumes"
    verb = "has" if len(exposed) == 1 else "have"
    service = _describe_service(exposed)
    more = _more(len(unhealthy) - len(exposed))
    sentence = f"{len(exposed)} of {total} {noun} {verb} lost redundancy; {service}{more}."
    return Finding(Level.DEGRADED, sentence)


def _describe_service(volumes: list[Volume]) -> str:
    """Say "service is up" only if this node knows that each volume is in use."""
    for words, is_well in (
        ("no known primary for", _is_served),
        ("this node sees no client of", _is_used),
    ):
        if names := [each.name for each in volumes if not is_well(each)]:
            others = f" and {len(names) - 1} more" if len(names) > 1 else ""
            return f"{words} {names[0]}{others}"
    return "service is up"


def _is_used(volume: Volume) -> bool:
    forwarded = volume.forwarding is not None and volume.forwarding.peer_clients
    return bool(volume.clients or forwarded) or _primary_services(volume) == "running"


def _has_lost_redundancy(volume: Volume) -> bool:
    is_at_work = not (_absent_worker(volume) or volume.is_stopped or _awaits_peer(volume))
    return is_at_work and bool(volume.peers) and not volume.is_in_sync


def _is_served(volume: Volume) -> bool:
    """Return whether this node serves the volume, or is connected to its primary."""
    linked = (peer for peer in volume.peers if peer.connection_state == "connected")
    is_known = volume.serving or volume.is_forwarding or bool(volume.successor)
    return is_known or any(peer.role == "primary" for peer in linked)


def _more(count: int) -> str:
    return f" ({count} more {'needs' if count == 1 else 'need'} attention)" if count else ""


def _concerns(node: Node) -> list[str]:
    """Return what degrades the node apart from its volumes."""
    found = [listener.why for listener in node.waiting_listeners]
    found += [problem.why.rstrip(".") for problem in node.certificate_problems]
    if node.watchdog_problem is not None:
        found.append(node.watchdog_problem.why)
    found += [warning.why for warning in node.voter_warnings]
    # Another refusal leaves files with which the daemon would start.
    failure = node.reload_failure
    if failure is not None and failure.code in ("CONFIG_INVALID", "CONFIG_UNREADABLE"):
        found.append("the last reload found the configuration unusable")
    return found


def _all_healthy(total: int) -> str:
    if total == 0:
        return "no volumes are configured."
    return "1 volume is healthy." if total == 1 else f"{total} volumes are healthy."


def check_line(node: Node) -> tuple[Level, str]:
    """Return what `status --check` prints: each unhealthy volume, then what else degrades."""
    level = judge_node(node).level
    found = [(judge_volume(volume), volume.name) for volume in node.volumes]
    unhealthy = [pair for pair in found if pair[0].level is not Level.OK]
    unhealthy.sort(key=lambda pair: -pair[0].level.value)
    sentences = [f"{name}: {finding.sentence}" for finding, name in unhealthy]
    sentences += _concerns(node)
    return level, f"{level.name} {'; '.join(sentences) or _all_healthy(len(found))}"
