"""The whole cluster as `replctl list` and the web page show it."""

from __future__ import annotations

from typing import Any, Final

from repl.cluster.catalogue.model import forgetting, groups, owners, standbys, usage
from repl.cluster.catalogue.model.entries import NodeState, Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView, ReplicaReport, primaries_among
from repl.cluster.catalogue.model.wastebasket import with_present_name
from repl.cluster.catalogue.placement import clones, split_moves
from repl.cluster.catalogue.recovery import recovery, survivors
from repl.cluster.catalogue.requests import imports
from repl.cluster.catalogue.views import lacks, redundancy
from repl.messages import pvc
from repl.messages.refusals import shared_name_refusal
from repl.messages.steps import Advice, Step, Steps

_LEVELS: Final = ("critical", "degraded", "ok")


def of_cluster(view: ClusterView) -> dict[str, Any]:
    """Return the nodes, and the volumes of all kinds. Volumes that need attention come first."""
    volumes = [of_volume(view, entry) for entry in view.catalogue.live] + _of_files(view)
    volumes.sort(key=_urgency)
    named = {node for volume in volumes for node in volume["nodes"]}
    shown = [n for n in view.catalogue.nodes if view.state_of(n) != NodeState.REMOVED or n in named]
    nodes = [of_node(view, node, volumes) for node in sorted(shown)]
    strays = sorted(view.catalogue.strays.values(), key=lambda each: (each.name, each.id))
    return {
        "nodes": nodes,
        "volumes": volumes,
        "deleted": _of_wastebaskets(view),
        "deletions": _of_deletions(view),
        "strays": list(map(_of_stray, strays)),
    }


def _of_deletions(view: ClusterView) -> list[dict[str, Any]]:
    entries = sorted(view.catalogue.volumes.values(), key=lambda each: (each.name, each.id))
    return [
        {"name": each.name, "id": f"{each.id:016x}", "since_s": _deleted_s(each)}
        for each in entries
        if each.is_deleted
    ]


def _deleted_s(entry: VolumeEntry) -> int:
    return entry.deletion.at_s if entry.deletion else 0


def _urgency(volume: dict[str, Any]) -> tuple[int, bool, bool, str]:
    """Rank by level. Within one, a volume that has two of three replicas can wait the longest."""
    has_two_of_three = bool(volume["replicas"]) and len(volume["replicas"]["in_sync"]) == 2
    can_wait = has_two_of_three and volume["level"] != "ok"
    return _LEVELS.index(volume["level"]), can_wait, not volume["why"], volume["name"]


def _of_stray(entry: VolumeEntry) -> dict[str, Any]:
    trouble = forgetting.trouble_of(entry)
    return {
        "name": entry.name,
        "id": f"{entry.id:016x}",
        "nodes": list(entry.nodes),
        "why": trouble.why,
        **trouble.advice.to_json(),
    }


def _of_wastebaskets(view: ClusterView) -> list[dict[str, Any]]:
    found = [
        {
            "name": with_present_name(each.kept, view.catalogue).name,
            "id": f"{each.kept.entry_id:016x}",
            "copy_id": f"{each.kept.id:016x}",
            "pvc": pvc.to_json(each.kept.pvc),
            "owner": owners.last_label(view.catalogue, each.kept.entry_id),
            "node": node,
            "up": view.is_up(node),
            "cause": each.kept.cause.value,
            "data": each.kept.worth.value,
            "backing": each.kept.backing,
            "size_bytes": each.kept.size_bytes,
            "used_bytes": each.used_bytes,
            "snapshots": each.snapshots,
            "since_s": each.kept.since_s,
            "until_s": None if each.trouble else each.kept.since_s + (report.keep_s or 0),
            "why": each.trouble.why if each.trouble else "",
            **Advice(each.trouble.advice if each.trouble else "").to_json(),
        }
        for node, report in ((node, view.reports[node]) for node in view.keepers())
        for each in report.wastebasket
    ]
    return sorted(found, key=lambda each: (each["name"], each["id"], each["node"]))


def of_node(view: ClusterView, node: str, volumes: list[dict[str, Any]]) -> dict[str, Any]:
    """Return one element of `nodes`."""
    entry, report = view.catalogue.nodes[node], view.reports.get(node)
    problem = report.problem if report and view.is_up(node) else None
    return {
        "name": node,
        "address": entry.address,
        "addresses": list(entry.addresses or [entry.address]),
        "zone": entry.zone,
        "state": entry.state.value,
        "up": view.is_up(node),
        "down_since_s": None if view.is_up(node) else int(view.last_beat_s.get(node, 0)) or None,
        "is_confirmed": view.is_confirmed(node),
        "version": report.version if report else "",
        "feature_level": report.feature_level if report else 0,
        "room_bytes": view.room_bytes(node),
        "used_bytes": usage.of_node(view, node),
        **_space_of(view, node),
        "disks": of_disks(view, node),
        "keep_deleted_s": report.keep_s if report else None,
        "replicas": sum(node in each["nodes"] for each in volumes),
        "primaries": sum(node == each["primary"] for each in volumes),
        "problem": _of_problem(problem),
    }


def _of_problem(problem: Trouble | None) -> dict[str, Any] | None:
    if problem is None:
        return None
    return {"code": problem.code, "why": problem.why, **problem.advice.to_json()}


def _space_of(view: ClusterView, node: str) -> dict[str, Any]:
    disks = {each.filesystem: each for each in view.disks_of(node)}.values()
    known = [each.free_bytes for each in disks if each.total_bytes]
    return {
        "promised_bytes": sum(view.commitment_of(node, each).promised_bytes for each in disks),
        "free_bytes": sum(known) if known else None,
        "overcommit": max((each.overcommit for each in view.disks_of(node)), default=1.0),
    }


def of_disks(view: ClusterView, node: str) -> list[dict[str, Any]]:
    """Return `disks` of a node."""
    live = (each for each in view.catalogue.volumes.values() if not each.is_deleted)
    folders = [replica.folder for each in live if (replica := each.replica_on(node))]
    found = []
    for disk in view.disks_of(node):
        is_drained = view.drain_of(node, disk.path) is not None
        trouble = None if is_drained else disk.trouble
        found.append(
            {
                "path": disk.path,
                "state": disk.state,
                "drained": is_drained,
                "room_bytes": view.room_on(node, disk),
                "promised_bytes": view.commitment_of(node, disk).promised_bytes,
                "capacity_bytes": disk.capacity_bytes,
                "free_bytes": disk.free_bytes if disk.total_bytes else None,
                "total_bytes": disk.total_bytes or None,
                "overcommit": disk.overcommit,
                "reserve_bytes": disk.reserve_bytes,
                "warning": _of_problem(disk.warning),
                "replicas": folders.count(disk.path),
                "why": trouble.why if trouble else "",
                **Advice(trouble.advice if trouble else "").to_json(),
            }
        )
    return found


def former_volume_in_use(view: ClusterView, entry: VolumeEntry) -> dict[str, Any]:
    """Return why a node keeps an earlier volume of this name, and what to do, or nothing.

    The replicas know only that they are of different volumes, and would advise to overwrite one.
    """
    for replica in entry.placed:
        if view.is_behind_former(entry.name, replica):
            why = f"{replica.node} still has an earlier volume of this name, which is in use there"
            end_use = "unmount or detach that volume and its snapshots. The rest needs no command"
            look = Step("to see what uses it", "replctl status")
            return {"why": why, **Advice(end_use, look).on(replica.node).to_json()}
    return {}


def of_volume(view: ClusterView, entry: VolumeEntry) -> dict[str, Any]:
    """Return one element of `volumes`."""
    primaries = view.primaries_of(entry)
    in_use = redundancy.replicas_in_use(entry, primaries)
    reports = {each.node: view.report_of(entry.name, each) for each in in_use}
    found = _summary(view, entry.name, reports, primaries)
    found |= lacks.summary(view, entry, reports, primaries)
    if entry.has_three:
        # Each of two primaries counts only the copies of its own fork.
        counting = found["primary"] if len(primaries) == 1 else None
        found |= redundancy.summary(view, entry, reports, counting)
        if found["level"] == "ok" and not found["in_sync"]:
            found |= {
                "level": "degraded",
                "why": "its nodes have not reported all replicas in sync yet",
                **Advice(
                    Step(command=f"replctl status {entry.name}", node=found["primary"])
                ).to_json(),
            }
    others = [*entry.placed[len(entry.replicas) :], *(each.replica for each in entry.retired)]
    troubles = [r.trouble for each in others if (r := view.report_of(entry.name, each))]
    kept = [
        (node, each)
        for node, report in view.reports.items()
        for each in (report.wastebasket if view.is_up(node) else ())
        if each.kept.entry_id == entry.id
    ]
    troubles += [each.trouble for _node, each in kept if each.trouble and each.trouble.is_final]
    for trouble in filter(None, troubles):
        if not found["why"]:
            found |= {"why": trouble.why, **trouble.advice.to_json()}
    found |= former_volume_in_use(view, entry)
    advice = recovery.advise(view, entry)
    if len(primaries) > 1:
        found |= _two_primaries(entry.name, primaries)
        if entry.has_three:  # a plain demotion would only make that side's secondary serve
            follow = f"decide which data to keep, then follow:  replctl status {entry.name}"
            found |= Advice(follow).to_json()
        elif sides := split_moves.choice(view, entry, primaries):
            found |= sides.to_json()
        elif choice := _choice_after_swap(view, entry, primaries):
            found |= Advice(choice).to_json()
    elif advice is not None:
        found |= {"level": "critical", "why": advice.why, **advice.advice.to_json()}
    if primaries and (apart := split_moves.wrong_peer(view, entry)):
        why, restart = apart
        found |= {"level": "critical", "why": why, **restart.to_json()}
    if entry.awaited_image and len(primaries) <= 1:
        # Its nodes tell only of a restore, or of nothing. No data of a client is at risk.
        waiting = imports.trouble_of(entry)
        found |= {"level": "degraded", "why": waiting.why, **waiting.advice.to_json()}
    if (stall := clones.stalled_by(view, entry)) is not None:
        _node, failure = stall
        found |= {"why": failure.why, **failure.advice.to_json()}
    if twins := [
        n for n, each in view.reports.items() if entry.name in each.files and view.is_up(n)
    ]:
        found["why"] = found["why"] or f"the files of {twins[0]} also have such a volume"
    if (sharing := view.catalogue.shared_names.get(entry.name)) and len(primaries) <= 1:
        clash = shared_name_refusal(entry.name, sharing)
        level = "degraded" if found["level"] == "ok" else found["level"]
        found |= {"level": level, "why": clash.why, **clash.advice.to_json()}
    ordered = entry.move or entry.relocation
    move = ordered and {
        "leaving": ordered.leaving,
        "to": ordered.newcomer.node,
        "is_replacement": ordered.is_replacement,
    }
    placed = {each.node: view.report_of(entry.name, each) for each in entry.placed}
    return found | {
        "id": f"{entry.id:016x}",
        "usage": usage.by_node(placed),
        "size_bytes": max(entry.size_bytes, found["size_bytes"]),
        "is_creating": entry.creation is not None,
        "awaited_backup": entry.restored_backup,
        "recovery": advice and advice.to_json(),
        "move": move,
        "backings": {each.node: each.backing for each in entry.replicas},
        "filesystem": entry.filesystem,
        "source": entry.source,
        "pvc": pvc.to_json(entry.pvc),
        "owner": entry.owner,
        "group": groups.to_json(view.catalogue, entry),
        "settings_from": entry.settings_from,
        "standby": standbys.to_json(entry.standby),
        "volume_ids": [f"{each:016x}" for each in (*entry.former_volume_ids, entry.volume_id)],
        "retired_ids": [f"{each.replica.id:016x}" for each in entry.retired],
        "settings": dict(entry.settings),
    }


def _two_primaries(name: str, nodes: list[str]) -> dict[str, Any]:
    return {
        "level": "critical",
        "in_sync": False,
        "why": f"{' and '.join(nodes)} each serve it, so their data diverges",
        **Advice(
            "decide which data to keep",
            Step("then stop the other", f"replctl demote {name}", where="its node"),
            Step("copy what you need from it, then follow", f"replctl status {name}"),
        ).to_json(),
    }


def _choice_after_swap(view: ClusterView, entry: VolumeEntry, primaries: list[str]) -> Steps:
    """Return the advice if a move's old replica serves beside the new pair, or else ""."""
    if entry.move is None or entry.move.leaving not in primaries:
        return ""
    name = entry.name
    left = entry.move.leaving
    rivals = [each for each in entry.placed if each.node in primaries and each.node != left]
    if not rivals:
        return ""  # the other primary is a replica that an earlier move has retired
    rival = rivals[0]
    report = view.report_of(name, rival)
    if report is None or report.peer == left:
        return ""
    # Without the pause, the rival's secondary would take over from it.
    return Advice(
        "decide which data to keep; the other side's writes stay in the wastebasket",
        Step(f"to keep the data of {rival.node}", f"replctl demote {name}", node=left),
        Step(
            f"to keep the data of {left}",
            f"replctl failover pause {name} && replctl demote {name} && replctl move {name} "
            f"--cancel && replctl move {name} --from {entry.staying} && replctl failover "
            f"resume {name}",
            node=rival.node,
        ),
    )


def _of_files(view: ClusterView) -> list[dict[str, Any]]:
    holders: dict[str, dict[str, ReplicaReport | None]] = {}
    for node, report in view.reports.items():
        for name, replica in (
            report.replicas.items() if view.state_of(node) != NodeState.REMOVED else ()
        ):
            if not replica.replica_id:
                holders.setdefault(name, {})[node] = replica if view.is_up(node) else None
    found = []
    for name, reports in holders.items():
        primaries = primaries_among(reports)
        found.append(_summary(view, name, dict(sorted(reports.items())), primaries))
        found[-1] |= lacks.summary(view, None, reports, primaries)
        known = [each for node in primaries if (each := reports[node])]
        # Other pairs may have volumes of the same name in their files.
        if len(primaries) > 1 and any(each.peer in primaries for each in known):
            found[-1] |= _two_primaries(name, primaries)
    return found


def _step_of(node: str, report: ReplicaReport) -> Advice:
    return report.health.advice.on(node)


def _doubt(view: ClusterView, reports: dict[str, ReplicaReport]) -> tuple[str, Steps] | None:
    """Return why a primary's "ok" may be untrue, as its last report is, and the next step."""
    for node, report in reports.items():
        if report.health.level != "ok":
            return f"on {node}: {report.health.sentence}", _step_of(node, report)
    for node in reports:
        if not view.is_confirmed(node):
            return f"the report of {node} is out of date", Step(command="replctl status", node=node)
    return None


def _summary(
    view: ClusterView, name: str, reports: dict[str, ReplicaReport | None], primaries: list[str]
) -> dict[str, Any]:
    known = {node: each for node, each in reports.items() if each is not None}
    primary = next((node for node in primaries if node in known), None)
    best_node = primary or survivors.best_of(known)
    best = known.get(best_node)
    trouble = next(
        (each.trouble for each in (best, *known.values()) if each and each.trouble), None
    )
    if primary is None and best is not None and best.is_whole and not best.trouble:
        # The other replica's own step would guess what this one holds.
        trouble = trouble if any(each.is_stopped for each in known.values()) else None
    level = "critical"
    why = f"no node with a replica is up: {', '.join(reports)}"
    step: Steps = ""
    if best is not None:
        level = best.health.level if best.health.level in _LEVELS else "critical"
        why = "" if level == "ok" else best.health.sentence
        step = _step_of(best_node, best)
    elif any(map(view.is_up, reports)):
        why = "no node has started it"
    if level == "ok" and (trouble or len(known) < len(reports)):
        missing = [node for node in reports if node not in known]
        level, why = "degraded", f"{', '.join(missing)} does not report it"
    if level == "ok" and (doubt := _doubt(view, known)):
        level, why, step = "degraded", *doubt
    if primary is None and best is not None:
        level, why = "critical", f"no node serves it: {why}".rstrip(": ")
    return {
        "name": name,
        "id": None,
        "size_bytes": best.size_bytes if best else 0,
        "nodes": list(reports),
        "usage": usage.by_node(reports),
        "primary": primary,
        "holder": (best and best.use.holder) or None,
        "second_holder": (best and best.use.second_holder) or None,
        "in_sync": bool(known) and all(each.is_in_sync for each in known.values()),
        "is_redundant": len(known) == len(reports) > 1
        and all(
            each.is_in_sync and not each.has_damage and view.is_confirmed(node)
            for node, each in known.items()
        ),
        "replicas": None,
        "level": level,
        "why": trouble.why if trouble else why,
        **Advice(trouble.advice if trouble else step).to_json(),
        "percent": best.copying.percent if best else None,
        "is_creating": False,
        "recovery": None,
        "move": None,
        "filesystem": "",
        "source": "",
        "pvc": None,
        "owner": "",
        "group": None,
        "settings_from": "",
        "standby": None,
        "settings": {},
    }
