"""Snapshots, their schedule, and rollbacks."""

from __future__ import annotations

from typing import Final

from repl.api.schema import (
    MissingSnapshotsStatus,
    RollbackStatus,
    SnapshotsStatus,
    SuspectSnapshotsStatus,
    VolumeStatus,
)
from repl.api.status import is_in_sync, rollback_of
from repl.health.finding import CRITICAL, DEGRADED, Finding, Findings, from_problem
from repl.health.remarks import moment
from repl.messages import units
from repl.messages.plurals import counted
from repl.messages.steps import Advice, Step, Steps


def _snapshots(volume: VolumeStatus) -> Findings:
    rollback = rollback_of(volume)
    found = trouble(volume)
    if rollback and volume["role"] == "primary":
        work = "restored" if rollback["restoring"] else "rolled back"
        if rollback["problem"]:
            yield from_problem(CRITICAL, "rollback", rollback["problem"])
        elif found and not (volume.get("standby") or volume.get("is_creating")):
            what = f"being {work}; clients wait"
            yield Finding(CRITICAL, "rollback", what, found.advice, found.sentence)
    if found:
        yield found
    if problem := volume.get("snapshot_failure"):
        yield from_problem(DEGRADED, "schedule", problem)


RULES: Final = (_snapshots,)


def trouble(volume: VolumeStatus) -> Finding | None:
    """Return the worst that is wrong with the snapshots on this node."""
    if (found := volume.get("snapshots")) is None:
        return None
    listing = f"replctl snapshot list {volume['name']}"
    step: Steps
    if (rollback := found["rollback"]) is not None and (problem := rollback["problem"]):
        what, step = problem["why"], Advice.from_json(problem)
    elif rollback is not None and volume.get("is_creating"):
        what = "it is being created, and admits no client until it has all its data"
        step = f"replctl list {volume['name']}"
    elif rollback is not None and not volume.get("standby"):
        what = "a rollback or a restore has not ended"
        step = "wait; if no node is primary, promote one, which finishes it"
    elif found["damaged"]:
        what = "a snapshot is damaged on this node"
        step = Advice(
            f"replctl verify {volume['name']} --heal", Step("if it stays, delete it", listing)
        )
    elif (loss := found["loss"]) is not None:
        what, step = loss["why"], Advice.from_json(loss)
    elif stay := found.get("not_moved"):
        return from_problem(DEGRADED, "snapshots", stay)
    elif found["low"]:
        used, limit = map(units.format_size, (found["used_bytes"], found["limit_bytes"]))
        what = f"its snapshots take {used} of {limit}, and at the limit the oldest is deleted"
        step = f"delete snapshots, free space in snapshot_dir, or raise snapshot_size:  {listing}"
    elif (suspect := found.get("suspect")) and is_in_sync(volume):
        # Any earlier, the peer may still bring a good copy, and the status has other advice.
        return _is_suspect(volume, suspect[0])
    elif missing := found.get("missing"):
        return _keeps_lacking(volume, missing[0])
    else:
        return None
    return Finding(DEGRADED, "snapshots", what, step)


def _is_suspect(volume: VolumeStatus, suspect: SuspectSnapshotsStatus) -> Finding:
    name = volume["name"]
    node = suspect["node"]
    newest = suspect["newest"]
    which = f"{suspect['count']} snapshots are" if suspect["count"] > 1 else f"{newest} is"
    what = f"{which} suspect on {node}, whose replica has failed or was overwritten"
    step = Advice(
        Step(
            "wait until the nodes have verified each snapshot that two of them hold",
            f"replctl snapshot list {name}",
        ),
        Step(
            "if one stays suspect, copy your files from it",
            f"replctl snapshot mount {name}@{newest} DIR",
            node=node,
        ),
        Step("then delete it", f"replctl snapshot delete {name} {newest}", loses="its data"),
    )
    return Finding(DEGRADED, "snapshots", what, step)


def _keeps_lacking(volume: VolumeStatus, missing: MissingSnapshotsStatus) -> Finding:
    name = volume["name"]
    node = missing["node"]
    copies = "fewer than three copies" if volume.get("replicas") else "only one copy"
    what = f"the snapshot {missing['newest']} has {copies}: {node} has not fetched it"
    if missing["count"] > 1:
        what = f"{missing['count']} snapshots have {copies}: {node} has not fetched them"
    step = Advice(
        Step(f"free space for snapshots on {node}, or repair their disk", node=node),
        Step("then have it try again", f"replctl resync {name} resume", node=node),
        Step(
            "or delete the snapshot",
            f"replctl snapshot delete {name} {missing['newest']}",
            loses="that snapshot",
        ),
    )
    return Finding(DEGRADED, "snapshots", what, step)


def line(volume: VolumeStatus) -> str:
    """Return the number of snapshots, their space, and who lacks any; "" for none."""
    if (found := volume.get("snapshots")) is None or not found["count"]:
        return ""
    parts = [
        _describe_count(found),
        describe_space(found),
    ]
    if found["lacking_here"]:
        fetching = f", fetching {found['fetching']}" if found["fetching"] else ""
        parts.append(f"{found['lacking_here']} not on this node{fetching}")
    if found["lacking_there"]:
        parts.append(f"{found['lacking_there']} not on {volume['peers'][0]['name']}")
    return "; ".join(parts)


def _describe_count(found: SnapshotsStatus) -> str:
    count = found["count"]
    text = counted(count, "snapshot")
    if (when := moment(found["newest_s"])) is None:
        return text
    return f"{text}, taken at {when}" if count == 1 else f"{text}, the newest taken at {when}"


def describe_space(found: SnapshotsStatus) -> str:
    """Return the space that the snapshots take: "1 GiB of 8 GiB used"."""
    used, limit = units.format_size(found["used_bytes"]), units.format_size(found["limit_bytes"])
    return f"{used} of {limit} used"


def rollback_line(volume: VolumeStatus) -> str:
    """Return the state of a rollback; "" without one, and for a restore or a standby's update."""
    found = rollback_of(volume)
    is_update = volume.get("standby") and volume["role"] != "primary"
    return "" if found is None or found["restoring"] or is_update else describe_rollback(found)


def describe_rollback(found: RollbackStatus) -> str:
    """Return the target and the progress of a rollback."""
    target = found["name"] or "the image from before its resync"
    if not found["total_bytes"]:
        return f"to {target}"
    done = units.format_size(found["done_bytes"])
    total = units.format_size(found["total_bytes"])
    return f"to {target}, {done} of {total} ({100 * found['done_bytes'] // found['total_bytes']} %)"
