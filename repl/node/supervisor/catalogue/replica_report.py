"""The report of one replica, made from the status of its volume."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from repl.api import copies, progress
from repl.api.schema import (
    ErrorStatus,
    FindingStatus,
    HolderStatus,
    MoveStatus,
    PeerStatus,
    UsageStatus,
    VolumeStatus,
    conform,
)
from repl.api.status import (
    failover_blockers,
    has_diverged,
    holders_of,
    is_connected,
    is_in_charge,
    is_in_sync,
    is_opening_area,
    is_peer_in_sync,
    is_stopped,
)
from repl.cluster.catalogue.model.entries import Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import (
    Copying,
    Health,
    ReplicaReport,
    Space,
    Takeover,
    ThreeReplicas,
    Usage,
    Use,
)
from repl.health import health
from repl.messages.fences import describe_hold
from repl.messages.steps import Advice
from repl.node.supervisor.lifecycle import is_opening

STEP_CHARACTERS_MAX: Final = 300
#: The records and the index of saved blocks take less than this share of the blocks themselves.
SAVE_OVERHEAD_SHARE: Final = 0.1


def of_status(status: VolumeStatus, node: str, entry: VolumeEntry | None) -> ReplicaReport:
    """Return the part of the report of `node`'s replica that its status gives."""
    peer = next(iter(status["peers"]), None)
    backup = status.get("backup")
    is_open = status["problem"] is None
    return ReplicaReport(
        name=status["name"],
        size_bytes=status["size_bytes"],
        volume_id=int(status.get("volume_id") or "0", 16),
        has_expiring_backups=bool(backup and backup.get("expiring")),
        peer=peer["name"] if peer else "",
        is_serving=is_in_charge(status),
        is_in_sync=is_in_sync(status),
        is_peer_primary=_is_peer_primary(status),
        is_disconnected=bool(peer and peer.get("enabled") is False),
        has_diverged=has_diverged(status),
        is_whole=bool(status.get("lineage")) and status["disk_state"] != "inconsistent",
        is_blank=is_open and status.get("volume_id") == "",
        has_damage=_has_damage(status, node),
        has_unverified=_has_unverified(status),
        has_failed=status["disk_state"] == "failed",
        is_closed=not (is_open or is_opening(status) or is_stopped(status)),
        trouble=_trouble_of(status, node),
        health=_health_of(status),
        takeover=_takeover_of(status),
        use=_use_of(status, node),
        copying=_copying_of(status, entry),
        space=_space_of(status),
        three=_three_of(status, node),
    )


def of_seeding(entry: VolumeEntry, replica_id: int, percent: int | None) -> ReplicaReport:
    """Return the report of a clone's replica that starts once its node has built it."""
    return ReplicaReport(
        entry.name,
        replica_id,
        entry.counter,
        health=Health(sentence=f"it copies {entry.source}"),
        copying=Copying(percent=percent),
    )


def _is_peer_primary(status: VolumeStatus) -> bool:
    # A failed replica reads no frame, so it misses that its primary has failed too.
    if not status["peers"] or status["disk_state"] == "failed":
        return False
    peer = status["peers"][0]
    return is_connected(peer) and peer["role"] == "primary"


def _has_damage(status: VolumeStatus, node: str) -> bool:
    reads = status.get("read_check")
    if reads and (reads["unhealed_blocks"] or reads["agreed_blocks"]):
        return True
    # `verify` lists only the first few damaged snapshots.
    if (snapshots := status.get("snapshots")) and snapshots["damaged"]:
        return True
    return _lists_damage(status, node)


def damaged_nodes(status: VolumeStatus) -> tuple[str, ...]:
    """Return the other nodes for whose replicas this status lists damage."""
    return tuple(each["name"] for each in _linked(status) if _lists_damage(status, each["name"]))


def lacking_nodes(status: VolumeStatus, node: str) -> tuple[str, ...]:
    """Return those of `node` and its peer that lack a snapshot, or may do so."""
    snapshots = status.get("snapshots")
    if not snapshots or not snapshots["count"]:
        return ()
    nodes = [node] if snapshots["lacking_here"] else []
    if snapshots["lacking_there"] != 0:  # null until the peer has listed its snapshots
        nodes += [each["name"] for each in status["peers"][:1]]
    return tuple(nodes)


def has_lost_snapshot(status: VolumeStatus) -> bool:
    """Return whether a fault has cost the replica a snapshot that another may still have."""
    snapshots = status.get("snapshots")
    return bool(snapshots and snapshots.get("lost_to_fault"))


def _has_unverified(status: VolumeStatus) -> bool:
    """Return whether the replica may have a snapshot that only another replica can confirm."""
    if not (snapshots := status.get("snapshots")):
        return False
    # "doubted" is the released JSON key for the number of unverified snapshots.
    unverified_count = snapshots.get("doubted", 0)
    return unverified_count > 0 or is_opening_area(snapshots)


def _lists_damage(status: VolumeStatus, node: str) -> bool:
    if not (found := status.get("verify")):
        return False
    own = found["damage"].get(node)
    listed = (*found["ranges"], *found["damaged_snapshots"])
    is_listed = any(each["damaged_on"] in (node, None) for each in listed)
    return is_listed or bool(found["lost_bytes"] or (own and own["damaged_bytes"]))


def _trouble_of(status: VolumeStatus, node: str) -> Trouble | None:
    services = status.get("services")
    error = status["problem"]
    # A shortage leaves the replica whole, but it may well need an operator.
    if error is not None and is_opening(status) and error["code"] != "RESOURCE_SHORTAGE":
        error = None
    if error is None and services and status["serving"]:
        is_down = services["state"] in ("failed", "unformatted", "waiting")
        error = services["error"] if is_down else None
    return _as_trouble(error, node)


def _as_trouble(error: ErrorStatus | None, node: str) -> Trouble | None:
    if error is None:
        return None
    why = f"{error['what'].rstrip('.')}: {error['why']}"
    # The cluster's listing is read on any node.
    return Trouble(error["code"], why, Advice.from_json(error).on(node), True)


# Health.


def _health_of(status: VolumeStatus) -> Health:
    findings = [each for each in status.get("findings", ()) if each["level"] != "ok"]
    advice = _shortened(status, Advice.from_json(findings[0])) if findings else Advice()
    is_due_to_absence = bool(findings) and health.is_due_to_absence(status, findings[0])
    return Health(
        level=status["health"]["level"],
        sentence=status["health"]["sentence"],
        next=str(advice),
        next_steps=advice.stored_steps,
        missing=_missing_nodes(status),
        lacks_voter=_lacks_only_a_voter(status),
        is_due_to_absence=is_due_to_absence,
        other_problem=_other_problem(status, findings) if is_due_to_absence else None,
    )


def _missing_nodes(status: VolumeStatus) -> tuple[str, ...]:
    links = copies.links(status) if is_in_charge(status) else []
    return tuple(each["name"] for each in links if not is_peer_in_sync(each))


def _lacks_only_a_voter(status: VolumeStatus) -> bool:
    codes = [each["code"] for each in failover_blockers(status)]
    return bool(codes) and all(code in health.VOTER_BLOCKERS for code in codes)


def _other_problem(status: VolumeStatus, findings: list[FindingStatus]) -> Trouble | None:
    """Return the worst finding that would remain if all replicas and voters were back."""
    for each in findings:
        if not health.is_due_to_absence(status, each):
            return Trouble(
                each["code"], each["sentence"], _shortened(status, Advice.from_json(each))
            )
    return None


def _shortened(status: VolumeStatus, advice: Advice) -> Advice:
    """Replace long advice, which would swell the report of a large node."""
    is_short = len(str(advice)) <= STEP_CHARACTERS_MAX
    return advice if is_short else Advice(f"replctl status {status['name']}")


# Taking over.


def _takeover_of(status: VolumeStatus) -> Takeover:
    failover = status.get("failover")
    takeover = Takeover(_unarmed_why(status), bool(failover and failover["paused"]))
    if is_in_charge(status) or _is_peer_primary(status):
        return takeover  # the other fields change often, and matter only without a primary
    return replace(
        takeover,
        generation=status["generation"]["counter"],
        is_promotable=status["promotable"]["ok"],
        promotion=status["promotable"]["code"],
    )


def _unarmed_why(status: VolumeStatus) -> str:
    whys = {each["code"]: each["why"] for each in failover_blockers(status)}
    replicas = status.get("replicas")
    is_follower = bool(replicas and replicas["is_follower"])  # it is never armed
    if not is_in_sync(status) or "PAUSED" in whys or is_follower:
        return ""
    return whys.get("NOT_ARMED") or whys.get("RECORD_MISSING", "")


# Use.


def _use_of(status: VolumeStatus, node: str) -> Use:
    services = status.get("services")
    # While the whole list runs, an error can only be that of a dropped service.
    error = services["error"] if services and services["state"] in ("running", "none") else None
    return Use(
        services=services["state"] if services and services["state"] != "none" else "",
        changing_services=_changing_services(status),
        failed_stop=_as_trouble(error, node),
        user=_user_of(status),
        holder=_node_of(status.get("holder")),
        second_holder=_node_of(status.get("second_holder")),
    )


def _changing_services(status: VolumeStatus) -> tuple[str, ...]:
    services = status.get("services")
    entries = services["entries"] if services else []
    return tuple(each["service"] for each in entries if each["state"] in ("starting", "stopping"))


def _user_of(status: VolumeStatus) -> str:
    services = status.get("services") or None
    entries = services["entries"] if services else []
    is_service = any(
        each["service"].startswith(("mount:", "device")) and each["state"] != "stopped"
        for each in entries
        if "volume" not in each
    )
    if status["clients"] > is_service:
        return f"clients hold it: {', '.join(status['client_names'][:8])}"
    if is_service:
        return ""
    if holders := " and ".join(each["node"] for each in holders_of(status)):
        return f"it is {describe_hold(holders)}"
    return "it is attached" if status.get("attachment") else ""


def _node_of(holder: HolderStatus | None) -> str:
    return holder["node"] if holder else ""


# Copying.


def _copying_of(status: VolumeStatus, entry: VolumeEntry | None) -> Copying:
    move = _requested_move(status, entry)
    resyncs = [each["resync"] for each in _linked(status)]
    work = next(filter(None, [move.get("progress") if move else None, *resyncs]), None)
    return Copying(
        move=move["state"] if move else "",
        move_why=move.get("why", "") if move else "",
        fetched_bytes=_fetched_bytes(status),
        percent=int(progress.percent(work)) if work else None,
        is_resyncing=bool(work and not work.get("stalled")),
    )


def _requested_move(status: VolumeStatus, entry: VolumeEntry | None) -> MoveStatus | None:
    """Return the worker's move, if it is the one that the entry asks for."""
    move = status.get("move")
    if not move or entry is None or entry.move is None:
        return None
    return move if move["to"] == entry.move.newcomer.node else None


def _linked(status: VolumeStatus) -> list[PeerStatus]:
    """Return the peer, and then the third replica."""
    replicas = status.get("replicas")
    third = replicas["third"] if replicas else None
    return status["peers"][:1] + ([third] if third else [])


def _fetched_bytes(status: VolumeStatus) -> int:
    snapshots = status.get("snapshots")
    return snapshots["used_bytes"] if snapshots and snapshots["fetching"] is not None else 0


# Space.


def _space_of(status: VolumeStatus) -> Space:
    return Space(_usage_of(status), bool(status.get("disk_full")), _can_keep_trimmed(status))


def _usage_of(status: VolumeStatus) -> Usage | None:
    # The status may come from a node of a later release, with further fields.
    found = status.get("usage")
    return Usage(**conform(UsageStatus, found)) if found else None


def _can_keep_trimmed(status: VolumeStatus) -> bool:
    """Return whether the snapshots could save every allocated block, as a trim may make them."""
    usage = _usage_of(status)
    if usage is None or status["problem"] is not None or "snapshots" not in status:
        return False
    snapshots = status["snapshots"]
    if snapshots and is_opening_area(snapshots):
        return False
    if not snapshots or not snapshots["count"]:
        return True
    needed_bytes = usage.allocated_bytes * (1 + SAVE_OVERHEAD_SHARE)
    return snapshots["used_bytes"] + needed_bytes <= snapshots["limit_bytes"]


# Three replicas.


def _three_of(status: VolumeStatus, node: str) -> ThreeReplicas:
    if not (replicas := status.get("replicas")):
        return ThreeReplicas()
    return ThreeReplicas(
        members=tuple(replicas["members"]),
        follower=replicas["follower"],
        in_sync=tuple(replicas["in_sync"]),
        is_follower=replicas["is_follower"],
        third=replicas["third"]["name"] if replicas["third"] else "",
        awaits_snapshots=_awaits_snapshots(status, node),
    )


def _awaits_snapshots(status: VolumeStatus, node: str) -> bool:
    snapshots = status.get("snapshots")
    if not snapshots or not snapshots["lacking_here"]:
        return False
    return all(each["node"] != node for each in snapshots.get("missing", ()))
