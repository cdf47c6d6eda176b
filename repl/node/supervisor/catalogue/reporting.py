"""What this node tells others of itself: facts for its report, live answers, and advice."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterable
from dataclasses import replace

import repl
from repl.api.groups import fork_of
from repl.api.problems import with_advice
from repl.api.schema import VolumeStatus
from repl.api.status import (
    failover_blockers,
    has_diverged,
    is_connected,
)
from repl.api.usage import activity_of
from repl.cluster.catalogue.model.entries import Catalogue, VolumeEntry
from repl.cluster.catalogue.model.keys import of_table
from repl.cluster.catalogue.model.reports import (
    FEATURE_LEVEL,
    ClusterView,
    FileVolume,
    NodeReport,
    UsedPath,
)
from repl.cluster.catalogue.requests.answers import Answer
from repl.config import backing_checks
from repl.config.settings import Config
from repl.disk.replica.snapshots import directories
from repl.disk.replica.snapshots.place import snapshot_dir_of
from repl.health import health
from repl.messages.steps import Advice, Step, Steps
from repl.node.supervisor.catalogue import replica_report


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


def answer_of(status: VolumeStatus, node: str, volume: VolumeEntry) -> Answer:
    """Return what a node's status of some volume with this name says of this very volume."""
    report = replica_report.of_status(status, node, volume)
    if "entry_id" in status:
        is_same = status["entry_id"] == f"{volume.id:016x}"
    else:  # release 0.3
        is_same = not volume.volume_id or report.volume_id in (0, volume.volume_id)
    if not is_same:
        return Answer()
    is_open = status["problem"] is None and status["disk_state"] != "diskless"
    holder = status.get("holder")
    group = status.get("group")
    undo = status.get("undo")
    line = status.get("line")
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
        fork=fork_of(status),
        leader_id=int(group["leader_id"], 16) if group else 0,
        failover_blocker=next((each["why"] for each in blockers), ""),
        undo_versions=undo["versions"] if undo else 0,
        is_standby=bool(status.get("standby")),
        root_line=int(line["root"] or "0", 16) if line else 0,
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
