"""This node's report, made from the status of its volumes."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

import repl
from repl.api import copies, progress
from repl.api.problems import with_advice
from repl.api.schema import FindingStatus, HolderStatus, UsageStatus, VolumeStatus, conform
from repl.api.status import (
    failover_blockers,
    has_diverged,
    holders_of,
    is_connected,
    is_in_charge,
    is_in_sync,
    is_peer_in_sync,
    is_stopped,
)
from repl.api.usage import activity_of
from repl.cluster.catalogue.model.entries import Catalogue, Trouble, VolumeEntry
from repl.cluster.catalogue.model.keys import of_table
from repl.cluster.catalogue.model.reports import (
    FEATURE_LEVEL,
    ClusterView,
    FileVolume,
    NodeReport,
    ReplicaReport,
    Usage,
    UsedPath,
)
from repl.cluster.catalogue.requests.answers import Answer
from repl.config import backing_checks
from repl.config.settings import Config
from repl.disk.replica.snapshots import directories
from repl.disk.replica.snapshots.place import snapshot_dir_of
from repl.health import health
from repl.messages.fences import describe_hold
from repl.messages.steps import Advice, Step, Steps
from repl.node.supervisor.lifecycle import is_opening

STEP_CHARACTERS_MAX: Final = 300
#: The records and the index of saved blocks take less than this share of the blocks themselves.
SAVE_OVERHEAD_SHARE: Final = 0.1


def accepting(config: Config) -> NodeReport:
    """Return a report with only what the configuration says."""
    assert config.cluster is not None
    cluster = config.cluster
    report = NodeReport(repl.__version__, cluster.backings, 0, cluster.commands, (*config.stores,))
    return replace(report, keep_s=int(cluster.keep_deleted_s), feature_level=FEATURE_LEVEL)


def with_one_disk(view: ClusterView, node: str, report: NodeReport) -> NodeReport:
    """Add the fields by which release 0.3 chooses the best disk, and finds its room."""
    view = replace(view, reports={node: report})
    if not (room_bytes := view.room_bytes(node)):
        return report
    capacity_bytes = room_bytes + _subtracted_by_0_3_bytes(view.catalogue, node)
    return replace(report, backings=view.best_disk(node).path, capacity_bytes=capacity_bytes)


def existing(paths: Iterable[str]) -> set[str]:
    """Return those of these paths that exist. Blocks."""
    return set(filter(os.path.exists, paths))


def _subtracted_by_0_3_bytes(catalogue: Catalogue, node: str) -> int:
    """Return what release 0.3 takes off a node's capacity. It counts every retired replica."""
    total_bytes = 0
    for volume in catalogue.volumes.values():
        retired = [each.replica for each in volume.retired]
        for replica in retired if volume.is_deleted else volume.named_replicas:
            if replica.node == node and not replica.is_device:
                total_bytes += volume.size_bytes
    return total_bytes


def dir_problems(paths: Iterable[str]) -> dict[str, str]:
    """Return for each `snapshot_dir` why it cannot be used, or "". Blocks."""
    return {path: backing_checks.snapshot_dir_problem(path) for path in paths}


def file_volumes(config: Config) -> dict[str, FileVolume]:
    """Describe the volumes that run as the files define them. Blocks."""
    found = {}
    for name, volume in config.volumes.items():
        if not volume.entry_id:
            is_device = False
            with contextlib.suppress(OSError):
                is_device = stat.S_ISBLK(os.stat(volume.backing).st_mode)
            keys = of_table(config.volume_tables.get(name, {}))
            keys |= {"snapshot_dir": volume.snapshot_dir} if volume.snapshot_dir else {}
            found[name] = FileVolume(volume.backing, is_device, keys)
    return found


def used_paths(config: Config) -> tuple[UsedPath, ...]:
    """Describe the snapshot directories, and the backings of the volumes in files. Blocks."""
    state_dir = config.node.state_dir
    users: dict[tuple[str, str], list[str]] = {}
    for name, volume in sorted(config.volumes.items()):
        folders = {snapshot_dir_of(volume.snapshot_dir, state_dir)}
        with contextlib.suppress(OSError):  # the snapshots may not have moved there
            folders.add(directories.current_path(state_dir, name, volume.snapshot_dir))
        for folder in sorted(folders):
            users.setdefault(("snapshot_dir", folder), []).append(name)
        if not volume.entry_id:
            users["backing", volume.backing] = [name]
    return tuple(
        UsedPath(key, path, tuple(names), _filesystem_of(path, state_dir))
        for (key, path), names in users.items()
    )


def _filesystem_of(path: str, state_dir: str) -> int:
    try:
        filesystem = os.stat(path).st_dev
        return 0 if filesystem == os.stat(state_dir).st_dev else filesystem
    except OSError:
        return 0


def of_status(status: VolumeStatus, node: str, entry: VolumeEntry | None) -> ReplicaReport:
    """Return the part of the report of `node`'s replica that its status gives."""
    services, failover, move = status.get("services"), status.get("failover"), status.get("move")
    peer, snapshots = next(iter(status["peers"]), None), status.get("snapshots")
    ordered = entry.move if entry is not None else None
    if not (move and ordered and move["to"] == ordered.newcomer.node):
        move = None
    has_failed = status["disk_state"] == "failed"
    # A failed replica reads no frame, so it misses that its primary has failed too.
    is_told = peer is not None and is_connected(peer) and not has_failed
    is_peer_primary = bool(peer and is_told and peer["role"] == "primary")
    backup = status.get("backup")
    # These fields change often, and matter only then.
    has_no_primary = not (is_in_charge(status) or is_peer_primary)
    work = (move and move.get("progress")) or (peer and peer["resync"])
    replicas = status.get("replicas")
    third = replicas["third"] if replicas else None
    work = work or (third and third["resync"])
    findings = [each for each in status.get("findings", ()) if each["level"] != "ok"]
    is_due_to_absence = bool(findings) and health.is_due_to_absence(status, findings[0])
    advice = _advice_of(status)
    return ReplicaReport(
        name=status["name"],
        size_bytes=status["size_bytes"],
        volume_id=int(status.get("volume_id") or "0", 16),
        peer=peer["name"] if peer else "",
        is_serving=is_in_charge(status),
        is_in_sync=is_in_sync(status),
        is_peer_primary=is_peer_primary,
        is_whole=bool(status.get("lineage")) and status["disk_state"] != "inconsistent",
        unarmed_why=_unarmed_why(status),
        has_failed=has_failed,
        is_closed=not (status["problem"] is None or is_opening(status) or is_stopped(status)),
        is_disconnected=bool(peer and peer.get("enabled") is False),
        has_diverged=has_diverged(status),
        has_damage=_has_damage(status, node),
        is_failover_paused=bool(failover and failover["paused"]),
        level=status["health"]["level"],
        sentence=status["health"]["sentence"],
        next=str(advice),
        next_steps=advice.stored_steps,
        services=services["state"] if services and services["state"] != "none" else "",
        user=_user_of(status),
        holder=_node_of(status.get("holder")),
        second_holder=_node_of(status.get("second_holder")),
        move=move["state"] if move else "",
        move_why=move.get("why", "") if move else "",
        fetched_bytes=snapshots["used_bytes"]
        if snapshots and snapshots["fetching"] is not None
        else 0,
        percent=int(progress.percent(work)) if work else None,
        is_resyncing=bool(work and not work.get("stalled")),
        trouble=_trouble_of(status, node),
        has_expiring_backups=bool(backup and backup.get("expiring")),
        is_blank=status["problem"] is None and status.get("volume_id") == "",
        generation=status["generation"]["counter"] if has_no_primary else 0,
        is_promotable=has_no_primary and status["promotable"]["ok"],
        promotion=status["promotable"]["code"] if has_no_primary else "",
        usage=_usage_of(status),
        is_full=bool(status.get("disk_full")),
        can_keep_trimmed=_can_keep_trimmed(status),
        members=tuple(replicas["members"]) if replicas else (),
        follower=replicas["follower"] if replicas else "",
        in_sync=tuple(replicas["in_sync"]) if replicas else (),
        is_follower=bool(replicas and replicas["is_follower"]),
        third=third["name"] if third else "",
        awaits_snapshots=bool(replicas) and _awaits_snapshots(status, node),
        missing=_missing_nodes(status),
        lacks_voter=_lacks_only_a_voter(status),
        is_due_to_absence=is_due_to_absence,
        other_problem=_other_problem(status, findings) if is_due_to_absence else None,
        changing_services=_changing_services(status),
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


def _changing_services(status: VolumeStatus) -> tuple[str, ...]:
    services = status.get("services")
    entries = services["entries"] if services else []
    return tuple(each["service"] for each in entries if each["state"] in ("starting", "stopping"))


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
    if not snapshots or not snapshots["count"]:
        return True
    needed_bytes = usage.allocated_bytes * (1 + SAVE_OVERHEAD_SHARE)
    return snapshots["used_bytes"] + needed_bytes <= snapshots["limit_bytes"]


def _awaits_snapshots(status: VolumeStatus, node: str) -> bool:
    snapshots = status.get("snapshots")
    if not snapshots or not snapshots["lacking_here"]:
        return False
    return all(each["node"] != node for each in snapshots.get("missing", ()))


def answer_of(status: VolumeStatus, node: str, volume: VolumeEntry) -> Answer:
    """Return what a node's status of some volume with this name says of this very volume."""
    report = of_status(status, node, volume)
    if "entry_id" in status:
        is_same = status["entry_id"] == f"{volume.id:016x}"
    else:  # release 0.3
        is_same = not volume.volume_id or report.volume_id in (0, volume.volume_id)
    if not is_same:
        return Answer()
    is_open = status["problem"] is None and status["disk_state"] != "diskless"
    holder = status.get("holder")
    line = status.get("line")
    group = status.get("group")
    # The voters are the same for all volumes.
    blockers = (e for e in failover_blockers(status) if e["code"] not in health.VOTER_BLOCKERS)
    return Answer(
        report,
        generations_of(status),
        is_blank=is_open and not report.volume_id,
        is_creating=status.get("is_creating", False),
        is_frozen=bool(status.get("alone")),
        is_degraded=is_degraded(status),
        is_forced=status.get("is_forced", True),
        activity=activity_of(status),
        unfinished=_unfinished_in(status),
        takes_writes=is_open and _takes_writes(status),
        hold=(holder["node"], holder["number"]) if holder else None,
        fork=line["id"] if line else "",
        leader_id=int(group["leader_id"], 16) if group else 0,
        failover_blocker=next((each["why"] for each in blockers), ""),
    )


def _takes_writes(status: VolumeStatus) -> bool:
    failover = status.get("failover")
    has_lease = failover is None or failover["has_lease"]
    is_held_up = status.get("alone") or status.get("is_creating")
    return status["serving"] and has_lease and not is_held_up


def _unfinished_in(status: VolumeStatus) -> str:
    snapshots = status.get("snapshots")
    if snapshots and snapshots["rollback"]:
        return "a rollback or a restore has not ended"
    return "its size is changing" if status.get("growth") else ""


def is_degraded(status: VolumeStatus) -> bool:
    """Return whether the replica has stored a generation without its peer."""
    return not any(peer.get("member", True) for peer in status["peers"])


def generations_of(status: VolumeStatus) -> tuple[int, ...]:
    return tuple(int(each, 16) for each in status.get("lineage", ()))


def with_move_advice(
    status: VolumeStatus, *, node: Steps, is_newcomer: bool, successor: str = ""
) -> VolumeStatus:
    """Replace the advice for a pair where a catalogue's volume has replicas on other nodes.

    successor: the newcomer that is to take this node's place in a move.
    """
    name, problem = status["name"], status["problem"]
    if successor:
        status = status | {"moving_to": successor}
    if problem is not None and problem["code"] == "BACKING_UNKNOWN":
        advice: Steps = Advice(
            Step(
                "wait until another node serves it, and then overwrite this backing",
                f"replctl volume adopt {name} --discard --confirm {name}",
                loses="what it holds",
            ),
            Step(
                "if no other node has the data, keep this backing", f"replctl volume adopt {name}"
            ),
        )
        status = status | {"problem": with_advice(problem, advice)}
    elif problem is not None and problem["code"] == "BACKING_UNREADABLE":
        option = "--cancel" if is_newcomer else f"--from {node}"
        advice = Advice(
            Step(
                "repair that path or its disk, then",
                f"replctl volume stop {name} && replctl volume start {name}",
            ),
            Step("or give this replica up", f"replctl move {name} {option}"),
        )
        status = status | {"problem": with_advice(problem, advice)}
    elif is_newcomer and problem is None and not status.get("volume_id"):
        advice = Step(
            "a move brings it to this node, and its replicas are elsewhere", f"replctl list {name}"
        )
    elif successor and problem is None and _is_left_behind(status) and status.get("replicas"):
        advice = f"see the move and the other replicas:  replctl list {name}"
        if status["disk_state"] == "outdated":  # the link's last error would only mislead
            why = f"this replica is moving to {successor}, and gets no more writes"
            status = status | {"why": why}
    elif successor and problem is None and _is_left_behind(status):
        advice = (
            f"it was moving to {successor}, which may have later writes. See which node to "
            f"promote:  replctl list {name}"
        )
    else:
        return status
    return with_advice(status, advice) | {"promotable": with_advice(status["promotable"], advice)}


def _is_left_behind(status: VolumeStatus) -> bool:
    """Return whether a secondary has lost its primary, and may not take over."""
    is_apart = not (any(map(is_connected, status["peers"])) or has_diverged(status))
    return is_apart and status["role"] != "primary" and not status["promotable"]["ok"]


def _unarmed_why(status: VolumeStatus) -> str:
    whys = {each["code"]: each["why"] for each in failover_blockers(status)}
    replicas = status.get("replicas")
    is_follower = bool(replicas and replicas["is_follower"])  # it is never armed
    if not is_in_sync(status) or "PAUSED" in whys or is_follower:
        return ""
    return whys.get("NOT_ARMED") or whys.get("RECORD_MISSING", "")


def _has_damage(status: VolumeStatus, node: str) -> bool:
    reads = status.get("read_check")
    if reads and (reads["unhealed_blocks"] or reads["agreed_blocks"]):
        return True
    if not (found := status.get("verify")):
        return False
    own = found["damage"].get(node)
    listed = (*found["ranges"], *found["damaged_snapshots"])
    is_listed = any(each["damaged_on"] in (node, None) for each in listed)
    return is_listed or bool(found["lost_bytes"] or (own and own["damaged_bytes"]))


def _advice_of(status: VolumeStatus) -> Advice:
    """Return the advice of the worst finding."""
    worst = next((each for each in status.get("findings", ()) if each["level"] != "ok"), None)
    return Advice() if worst is None else _shortened(status, Advice.from_json(worst))


def _shortened(status: VolumeStatus, advice: Advice) -> Advice:
    """Replace long advice, which would swell the report of a large node."""
    is_short = len(str(advice)) <= STEP_CHARACTERS_MAX
    return advice if is_short else Advice(f"replctl status {status['name']}")


def _node_of(holder: HolderStatus | None) -> str:
    return holder["node"] if holder else ""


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


def _trouble_of(status: VolumeStatus, node: str) -> Trouble | None:
    services = status.get("services")
    error = status["problem"]
    # A shortage leaves the replica whole, but it may well need an operator.
    if error is not None and is_opening(status) and error["code"] != "RESOURCE_SHORTAGE":
        error = None
    if error is None and services and status["serving"]:
        is_down = services["state"] in ("failed", "unformatted", "waiting")
        error = services["error"] if is_down else None
    if error is None:
        return None
    why = f"{error['what'].rstrip('.')}: {error['why']}"
    # The cluster's listing is read on any node.
    return Trouble(error["code"], why, Advice.from_json(error).on(node), True)


def of_seeding(entry: VolumeEntry, replica_id: int, percent: int | None) -> ReplicaReport:
    """Return the report of a clone's replica that starts once its node has built it."""
    sentence = f"it copies {entry.source}"
    return ReplicaReport(entry.name, replica_id, entry.counter, sentence=sentence, percent=percent)
