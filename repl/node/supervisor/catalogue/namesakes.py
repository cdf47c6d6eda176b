"""The status and the commands of a node that keeps a former volume whose name another has by now.

A replica knows only that its peer has another volume, and would advise to overwrite one of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from shlex import quote
from typing import Final

from repl.api import commands
from repl.api.declaration import Command
from repl.api.problems import problem_status, with_advice
from repl.api.replicas import other_replicas
from repl.api.schema import (
    PeerStatus,
    ProblemStatus,
    PromotableStatus,
    SnapshotDeviceStatus,
    VolumeStatus,
)
from repl.api.status import holders_of
from repl.api.usage import forcing
from repl.cluster.catalogue.model.entries import Trouble, VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.views import overview
from repl.messages.steps import Advice, Step

CODE: Final = "FORMER_VOLUME"
#: These end the use of the former volume. Every other command means the present one.
_LETTING_GO: Final = (
    commands.BackupProgress,
    commands.Demote,
    commands.HolderSync,
    commands.HolderThaw,
    commands.MetadataDump,
    commands.RestoreFinish,
    commands.ServicesStop,
    commands.Stop,
)


def is_for_former(command: Command, former: VolumeStatus, node: str) -> bool:
    """Return whether a command that names the volume is to run on the former one on `node`."""
    if isinstance(command, commands.Release):
        return command.node == node and any(each["node"] == node for each in holders_of(former))
    return isinstance(command, _LETTING_GO)


def problem_of(
    former: VolumeStatus,
    entry: VolumeEntry | None,
    node: str,
    devices: Sequence[SnapshotDeviceStatus],
    trouble: Trouble | None,
) -> ProblemStatus:
    """Return what the former volume is, and how to let it go.

    entry: the former volume's, unless the catalogue has forgotten it.
    trouble: why the node's last attempt to stop it has failed.
    """
    name = former["name"]
    if entry is None or entry.is_deleted:
        fate, outcome = "was deleted", "moves it into the wastebasket"
    else:
        fate, outcome = f"was renamed to {entry.name}", "renames it"
    why = f"{node} still has the earlier {name}, which {fate}, and another volume has its name"
    steps = _ending_use(former, devices)
    if not steps and trouble is not None:
        steps = trouble.advice
    present = Step(
        f"{node} then {outcome} by itself. For the present volume", f"replctl list {name}"
    )
    return problem_status(CODE, why, Advice(steps.on(node), present), node)


def _ending_use(former: VolumeStatus, devices: Sequence[SnapshotDeviceStatus]) -> Advice:
    name = former["name"]
    steps = Advice()
    if attachment := former.get("attachment"):
        for directory in attachment["mount_points"]:
            steps += Step(command=f"replctl umount {quote(directory)}")
        detach = f"replctl detach {name}"
        steps += Step("if its device is still there", detach)
        steps += forcing(detach, "if that device is frozen, force it")
    elif former["clients"] and (holders := holders_of(former)):
        for holder in holders:
            steps += Step("unmount it, or", f"replctl detach {name}", node=holder["node"])
    elif former["clients"]:
        steps += Step(f"disconnect its NBD clients: {', '.join(former['client_names'][:8])}")
    if former.get("snapshot_clients"):
        for each in devices:
            if each["volume"] == name:
                steps += Step("unmount it, or", f"replctl detach {name}@{each['snapshot']}")
        steps += Step("end the programs that read its snapshots")
    return steps


def as_former(status: VolumeStatus, problem: ProblemStatus) -> VolumeStatus:
    """Return the former volume's status, marked and with no advice but that of `problem`."""
    advice = Advice.from_json(problem)
    status = _with_cause(status, other_replicas(status), problem["why"], advice)
    for peer in refused_peers(status):  # what it has reported is about the present volume
        peer["role"] = peer["disk_state"] = "unknown"
    status["is_former"] = True
    status["namesake"] = problem
    refusal: PromotableStatus = {"ok": False, "reason": problem["why"], "next": "", "code": CODE}
    status["promotable"] = with_advice(refusal, advice)
    if failover := status.get("failover"):
        status["failover"] = failover | {"blockers": [problem]}
    return status


def refused_peers(status: VolumeStatus) -> list[PeerStatus]:
    return [each for each in other_replicas(status) if each["connection_state"] == "refused"]


def beside_former(
    status: VolumeStatus, entry: VolumeEntry, view: ClusterView | None
) -> VolumeStatus:
    """Replace the advice on a refused peer whose replica may be of another volume of this name.

    view: None without current reports.
    """
    for peer in refused_peers(status):
        if view is not None and (found := overview.former_volume_in_use(view, entry)):
            return _with_cause(status, [peer], found["why"], Advice.from_json(found))
        handshake = peer.get("last_handshake")
        replica = entry.replica_on(peer["name"])
        if replica is None or not handshake or handshake["rule"] != "other-volume":
            continue
        if view is not None and view.report_of(entry.name, replica) is not None:
            continue  # both nodes run the same entry, so one of them has the wrong data
        if view is not None and (trouble := view.trouble_of_namesake(entry.name, replica)):
            return _with_cause(status, [peer], trouble.why, trouble.advice.on(peer["name"]))
        why = f"{handshake['sentence']} One of the two may be deleted, which only etcd can tell."
        check = Step("see that the node reaches etcd", "replctl status", where="both nodes")
        return _with_cause(status, [peer], why, Advice(check))
    return status


def _with_cause(
    status: VolumeStatus, peers: Sequence[PeerStatus], why: str, advice: Advice
) -> VolumeStatus:
    """Return a copy in which the volume and its links to `peers` have this advice."""

    def advised(peer: PeerStatus) -> PeerStatus:
        peer = peer.copy()
        if problem := peer.get("link_problem"):
            peer["link_problem"] = with_advice(problem, advice)
        if handshake := peer.get("last_handshake"):
            peer["last_handshake"] = with_advice(handshake, advice)
        return peer

    status = with_advice(status, advice)
    status["why"] = why
    status["peers"] = [advised(each) if each in peers else each for each in status["peers"]]
    if (replicas := status.get("replicas")) and (third := replicas["third"]) and third in peers:
        status["replicas"] = replicas | {"third": advised(third)}
    if not status["promotable"]["ok"]:
        status["promotable"] = with_advice(status["promotable"], advice)
    return status
