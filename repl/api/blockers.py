"""The reasons why a failover would not work now: their stable codes, and a volume's list."""

from __future__ import annotations

import json
from shlex import quote
from typing import Final

from repl.api.schema import ProblemStatus, VolumeStatus

CODES: Final[dict[str, str]] = {
    # The configuration, and an operator's orders.
    "MANUAL": "The node has no failover engine. Only `replctl failover status` lists this.",
    "NO_PEER": "The volume has no peer.",
    "PEER_WITHOUT_ARBITER": "The peer has no engine, other voters or another prefix.",
    "PAUSED": "An operator has paused the volume's failover.",
    "DEMOTED": "An operator demoted the node, and no other node has been primary since.",
    # The replicas.
    "VOLUME_NOT_OPEN": "The volume is stopped or not open, or its worker does not respond. Only "
    "`replctl failover status` lists this.",
    "PEER_NOT_IN_SYNC": "The peer is not connected, or a resync has not finished.",
    "NOT_PROMOTABLE": "The secondary's replica may not be promoted.",
    # A node's ailments.
    "DISK_STUCK": "A disk operation on the node has taken longer than `disk_timeout_s`.",
    "DISK_ERRORS": "The node's backing or metadata file has failed its last probe.",
    "DISK_FULL": "No space is left for the node's replica.",
    "DISK_SLOW": "The node's disk keeps taking over a second for an operation.",
    "SUPERVISOR_SILENT": "The main process of the node's daemon does not respond.",
    "OUTAGE_UNPROVEN": "The peer is away, and the node cannot prove that it has every "
    "acknowledged write. The reason says what is unknown.",
    # The volume's record.
    "NOT_ARMED": "The node may not claim the volume until it has asked the arbiter and then heard "
    "from its peer.",
    "ARBITER_UNREACHABLE": "The node cannot read or write the record, or cannot ask Pacemaker.",
    "ARBITER_RESTORED": "etcd was restored from a backup or rebuilt, and may have lost the peer's "
    "claim. The node has not been armed since.",
    "RECORD_MISSING": "The arbiter has no record of the volume, or something else in its place.",
    "RECORD_FOREIGN": "The record names a generation that the node does not have.",
    "RECORD_SHARED": "Another cluster, such as a clone of this one, writes the same record.",
    "PEER_HAS_CLAIM": "The peer has claimed the volume, and may serve it alone.",
    # The voters of etcd.
    "VOTER_DOWN": "A voter does not answer or has no leader, and the loss of one more machine "
    "would leave no majority.",
    "VOTER_BEHIND": "A voter answers but falls behind the others, as when its disk hangs. The loss "
    "of one more machine would leave no majority.",
    "VOTERS_TOO_FEW": "The etcd cluster has fewer than three voting members.",
    "VOTERS_DIFFER": "The members of the etcd cluster are not those in `[failover] endpoints`.",
    "VOTERS_SPLIT": "The endpoints belong to different etcd clusters.",
    "VOTER_ALARM": "etcd has raised an alarm, such as `NOSPACE`, and refuses writes.",
    # Pacemaker.
    "NOT_MANAGED": "Pacemaker has no resource for the volume, or is in maintenance.",
    "FENCING_OFF": "Pacemaker's `stonith-enabled` is false.",
    "NO_FENCE_DEVICE": "Pacemaker has no device with which it could fence a node.",
    "FENCING_PENDING": "A fencing of the peer has begun and not ended.",
    "PEER_NOT_IN_CLUSTER": "Pacemaker has no node with the peer's name.",
    # The services in the volume's `start` list.
    "SERVICE_FAILED": "A service did not start, keep running or stop on the node.",
    "SERVICE_UNAVAILABLE": "A service lacks its directory, unit, program or interface on the node.",
    "SERVICES_MISSING": "Only one of the nodes has a `start` list.",
    "SERVICES_DIFFER": "The `start` lists of the nodes differ.",
    "UNFORMATTED": "The volume holds no filesystem that a `mount:` entry could mount.",
    "MOUNT_STAYS": "The volume is mounted by hand and has no `start` list, so etcd's failover "
    "would not move the mount.",
}


def mount_stays(volume: str, node: str, directory: str, is_in_catalogue: bool) -> ProblemStatus:
    """Return the blocker for a mount on `node` that no `start` list would make on its peer."""
    entry = json.dumps(f"mount:{directory}", ensure_ascii=False)
    advice = (
        f"on both nodes, add  start = [{entry}]  to [volumes.{volume}]; "
        f"on {node}:  replctl umount {quote(directory)}; then on both, {node} last:  "
        f"mkdir -p {quote(directory)} && replctl config reload && "
        f"replctl volume stop {volume} && replctl volume start {volume}"
    )
    if is_in_catalogue:
        advice = f"replctl set {volume} {quote(f'start+=mount:{directory}')}"
    return {
        "code": "MOUNT_STAYS",
        "node": node,
        "why": f"the mount on {directory} will not follow a failover, because {volume} has no "
        "`start` list",
        "next": advice,
    }


def blockers_of(volume: VolumeStatus, node: str) -> list[ProblemStatus]:
    """Return every reason why the volume would not fail over, given its status on `node`."""
    name, failover, problem = volume["name"], volume.get("failover"), volume.get("problem")
    if problem is not None or (failover is None and volume.get("disk_state") == "diskless"):
        # What the worker last said about failover may be out of date.
        why = problem.get("what", "").rstrip(".") if problem else f"{name} is being opened"
        next_step = f"replctl status {name}"
        return [{"code": "VOLUME_NOT_OPEN", "node": node, "why": why, "next": next_step}]
    if failover is None:
        why = f"failover is manual: {node} has no [failover] engine"
        next_step = (
            "if the primary dies, bring it back; or power it off, and on its peer give up any "
            f"write that it acknowledged alone:  replctl promote {name} --peer-dead NODE"
        )
        if volume.get("peers") == []:
            next_step = f"{name} has no peer; add one to [volumes.{name}] peers"
        return [{"code": "MANUAL", "node": node, "why": why, "next": next_step}]
    return failover["blockers"]
